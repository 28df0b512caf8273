//! Opens, reads and inspects files. Nothing here syncs, not even the functions that create a
//! missing file.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::libc;

use super::parent;
use crate::fs::directory_handle::{self, DirectoryEntry};
use crate::fs::names;

/// Opens a regular file for reading. A symbolic link is refused.
///
/// # Errors
/// When it is missing, inaccessible, or not a regular file.
pub fn open(path: &Path) -> io::Result<File> {
    DirectoryEntry::of(path)?.open(OFlag::O_RDONLY)
}

/// Opens an existing regular file for reading and writing.
///
/// # Errors
/// As [`open`]. If the process runs as root, also when the file has several hard links and does not
/// belong to the directory's owner.
pub fn open_to_write(path: &Path) -> io::Result<File> {
    DirectoryEntry::of(path)?.open(OFlag::O_RDWR)
}

/// Opens a regular file for appending. Creates it with `mode` if it does not exist.
///
/// # Errors
/// As [`open_to_write`], or when it cannot be made.
pub fn open_to_append(path: &Path, mode: u32) -> io::Result<File> {
    DirectoryEntry::of(path)?.open_or_create(OFlag::O_WRONLY | OFlag::O_APPEND, mode)
}

/// Metadata of the directory entry `path`. A symbolic link is not followed.
pub fn metadata(path: &Path) -> io::Result<Metadata> {
    DirectoryEntry::of(path)?.metadata()
}

/// Fails unless `path` is a regular file. For a link, the error names its target. Call this before
/// a library opens the file: the library's error would say less.
pub fn require_file(path: &Path) -> io::Result<Metadata> {
    DirectoryEntry::of(path)?.require_file()
}

/// Fails if a file that SQLite keeps beside `database` is not a regular file, or is a hard link
/// that [`open_to_write`] would refuse. SQLite's own error would blame the database. A missing
/// companion is no error.
///
/// # Errors
/// The path of the first such file, and what is wrong with it.
pub fn require_plain_companions(database: &Path) -> Result<(), (PathBuf, io::Error)> {
    for companion in names::sqlite_companions(database) {
        let entry = DirectoryEntry::of(&companion);
        match entry.and_then(|entry| entry.refuse_foreign_hard_link(&entry.require_file()?)) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err((companion, error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Fails unless `path` leads to a directory. Symbolic links are followed, for example to another
/// disk. (Links to data files are refused.)
pub fn require_dir(path: &Path) -> io::Result<()> {
    directory_handle::open_directory(path).map(drop)
}

/// Whether `path` leads to a directory.
#[must_use]
pub fn is_dir(path: &Path) -> bool {
    require_dir(path).is_ok()
}

/// Whether two paths lead to the same directory.
#[must_use]
pub fn is_same_dir(a: &Path, b: &Path) -> bool {
    let inode = |path| {
        let metadata = directory_handle::open_directory(path).and_then(|dir| dir.metadata());
        metadata
            .map(|metadata| (metadata.dev(), metadata.ino()))
            .ok()
    };
    inode(a).is_some_and(|a| inode(b) == Some(a))
}

/// The path of the directory `dir`, absolute and without links.
#[allow(clippy::disallowed_methods)] // the path of a directory may contain links
pub fn resolved_dir(dir: &Path) -> io::Result<PathBuf> {
    dir.canonicalize()
}

/// Follows symbolic links in the last part of `path`. A process that runs as root follows only
/// links that belong to root: another user could have made a link so that root reads or changes a
/// different file. Links among the path's directories are not checked. The file need not exist, but
/// its directory must.
///
/// # Errors
/// When root meets another user's link, there are too many links, or a directory cannot be opened.
pub fn follow(path: &Path) -> io::Result<PathBuf> {
    const MAX_LINKS: u32 = 40;
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let entry = DirectoryEntry::of(&path)?;
        let metadata = match entry.metadata() {
            Ok(metadata) if metadata.is_symlink() => metadata,
            _ => return Ok(path),
        };
        if nix::unistd::geteuid().is_root() && metadata.uid() != 0 {
            return Err(entry.foreign_link_error(metadata.uid()));
        }
        if is_descriptor(&path) {
            return Ok(path);
        }
        path = parent(&path).join(entry.target()?);
    }
    Err(io::Error::from_raw_os_error(libc::ELOOP))
}

/// Whether `path` may name an open descriptor. Only the kernel can follow such a link.
fn is_descriptor(path: &Path) -> bool {
    path.starts_with("/proc") || path.starts_with("/dev/fd")
}

/// Reads at most `max_bytes` bytes of a file, after following links as [`follow`] does. The path
/// may also name an inherited descriptor, such as the shell's `<(...)`, or a named pipe. Reading a
/// pipe blocks until its writer is done.
///
/// # Errors
/// As [`follow`], or when it cannot be read.
#[allow(clippy::disallowed_methods)] // only the kernel can open a descriptor by name
pub fn read_file_or_pipe(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let path = follow(path)?;
    if is_descriptor(&path) {
        return read(File::open(&path)?, max_bytes);
    }
    let entry = DirectoryEntry::of(&path)?;
    if entry.metadata()?.file_type().is_fifo() {
        read(open_pipe(&path)?, max_bytes)
    } else {
        read(entry.open_any(OFlag::O_RDONLY)?, max_bytes)
    }
}

/// Opens a named pipe for reading, and blocks until it has a writer. A symbolic link is refused:
/// another user may have replaced the pipe since it was checked.
#[allow(clippy::disallowed_methods)] // `DirectoryEntry` never waits for a pipe
fn open_pipe(path: &Path) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NOCTTY;
    File::options().read(true).custom_flags(flags).open(path)
}

/// Reads at most `max_bytes` bytes of a regular file. The symbolic links of all users are followed,
/// even as root, because tools that renew certificates make such links.
///
/// Only a regular file is opened. The node's user may be able to edit the configuration, and could
/// otherwise make root open a device. Merely opening a device can have side effects.
///
/// # Errors
/// When it is something else, is missing, or cannot be read.
#[allow(clippy::disallowed_methods)] // the links are followed on purpose
pub fn read_regular_following_links(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let path = path.canonicalize()?;
    let entry = DirectoryEntry::of(&path)?;
    if !entry.metadata()?.is_file() {
        let what = "it is not a regular file";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    read(entry.open(OFlag::O_RDONLY)?, max_bytes)
}

fn read(file: File, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(max_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens the file of the text log for appending. Creates it with `mode` if it does not exist. It
/// may be a device or a named pipe, but not a link to a descriptor, such as `/dev/stderr`. It is
/// opened with `O_NONBLOCK`, so a pipe never blocks the caller.
///
/// # Errors
/// As [`follow`], or when it can neither be opened nor made.
pub fn open_text_log(path: &Path, mode: u32) -> io::Result<File> {
    let path = follow(path)?;
    let access = OFlag::O_WRONLY | OFlag::O_APPEND;
    match DirectoryEntry::of(&path)?.open_any(access) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => open_to_append(&path, mode),
        opened => opened,
    }
}

/// Whether `path` exists. A dangling link counts, too. False if the metadata cannot be read.
#[must_use]
pub fn exists(path: &Path) -> bool {
    metadata(path).is_ok()
}

/// Whether the directory `dir` has a state machine or a Raft log.
pub fn has_node_data(dir: &Path) -> bool {
    let files = names::DataDir::new(dir).data_files();
    files.iter().any(|file| exists(file))
}

/// The names in the directory `dir`, in no order.
pub fn list(dir: &Path) -> io::Result<Vec<OsString>> {
    directory_handle::list(dir)
}

/// Whether the name `path` still leads to this open file, by device and inode.
///
/// # Errors
/// When the metadata of either cannot be read. A missing `path` is not an error.
pub fn is_name_of(path: &Path, file: &File) -> io::Result<bool> {
    let file = file.metadata()?;
    match metadata(path) {
        Ok(there) => Ok((there.dev(), there.ino()) == (file.dev(), file.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    /// Regression: root opened the target of a link that replaced the pipe after it was checked.
    #[test]
    fn a_link_in_the_place_of_a_named_pipe_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [pipe, secret] = ["pipe", "secret"].map(|name| dir.path().join(name));
        std::fs::write(&secret, "secret").unwrap();
        std::os::unix::fs::symlink(&secret, &pipe).unwrap();
        let error = open_pipe(&pipe).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
    }

    #[test]
    fn a_named_pipe_and_an_inherited_descriptor_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| std::fs::write(&pipe, "named").unwrap());
            assert_eq!(read_file_or_pipe(&pipe, 9).unwrap(), b"named");
        });
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"shell").unwrap();
        drop(writer);
        let descriptor = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!(read_file_or_pipe(&descriptor, 9).unwrap(), b"shell");
    }
}
