//! Files that are recognized by device and inode, not by their names.
//!
//! Between the check of a name and a rename or a removal, another program can give that name to
//! another file. So a file is first moved to a name that only Aspen uses, and examined there. If it
//! is not the expected file, it is put back.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use nix::fcntl::RenameFlags;
use nix::libc::{EINVAL, ENOSYS};

use super::directory_handle::DirectoryEntry;
use super::durable::{self, DurableError, FILE_MODE, context, crash_point};
use crate::os::seccomp;

/// Device and inode: as long as the file is open, no other file has the same pair.
type Inode = (u64, u64);

/// An open file, and its metadata when it was examined.
#[derive(Debug)]
pub struct ExaminedFile {
    file: File,
    inode: Inode,
    length: u64,
    modified: (i64, i64),
}

impl ExaminedFile {
    /// Keeps `file` open, and records its current metadata.
    pub fn new(file: File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self {
            file,
            inode: (metadata.dev(), metadata.ino()),
            length: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        })
    }

    /// The open file.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Whether `path` is a name of this very file. A symbolic link to it does not count.
    ///
    /// # Errors
    /// When the metadata of `path` cannot be read. A missing `path` is not an error.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        durable::is_name_of(path, &self.file)
    }

    /// Whether the file's length and modification time are the same as when it was examined.
    pub fn is_unchanged(&self) -> io::Result<bool> {
        let metadata = self.file.metadata()?;
        let now = (metadata.len(), (metadata.mtime(), metadata.mtime_nsec()));
        Ok(now == (self.length, self.modified))
    }

    /// Whether both are the same file, under whatever names.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode
    }

    /// The file's number of hard links.
    pub fn link_count(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.nlink())
    }

    /// Creates `to` as a hard link to this file, even if its original name now leads to another
    /// file. Durable after [`durable::fsync_parent`].
    ///
    /// # Errors
    /// When `to` exists, the file system has no hard links, or this user may
    /// not link the file.
    pub fn link(&self, to: &Path) -> Result<(), DurableError> {
        crash_point("link", to);
        let linked = DirectoryEntry::of(to).and_then(|to| to.link_to(&self.file));
        context(linked, "link", to)
    }

    /// Sets the file's mode so that only its owner can use it; `path` is one of its names. Not
    /// durable by itself. Does nothing if the file also has hard links in other directories. Such
    /// links belong to a snapshot of the directory, which another user's backup program may have to
    /// read.
    ///
    /// # Errors
    /// When it belongs to another user, or the directory cannot be read.
    pub fn keep_private(&self, path: &Path) -> Result<(), DurableError> {
        let metadata = context(self.file.metadata(), "read the metadata of", path)?;
        if metadata.mode() & 0o077 == 0 {
            return Ok(());
        }
        let dir = durable::parent(path);
        let names = context(durable::list(dir), "list", dir)?;
        let names_in_dir = names
            .iter()
            .filter(|name| self.is_at(&dir.join(name)).unwrap_or(false));
        if metadata.nlink() > names_in_dir.count() as u64 {
            return Ok(());
        }
        crash_point("set the mode", path);
        let private = Permissions::from_mode(FILE_MODE);
        context(self.file.set_permissions(private), "set the mode of", path)
    }

    /// Renames this file from `from` to `to`, which must not exist. Returns false if `from` leads to
    /// another file, which then keeps that name.
    ///
    /// # Errors
    /// When `from` does not exist, `to` exists, or the file system refuses.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<bool, DurableError> {
        durable::rename_new(from, to)?;
        if context(self.is_at(to), "read the metadata of", to)? {
            return Ok(true);
        }
        durable::rename_new(to, from)?;
        Ok(false)
    }

    /// Replaces this file at `path` with the file `new`. This file then has the name `new`, or no
    /// name if the file system cannot exchange names. False if `path` leads to another file, which
    /// keeps that name.
    pub fn replace(&self, path: &Path, new: &Path) -> Result<bool, DurableError> {
        if !context(self.is_at(path), "read the metadata of", path)? {
            return Ok(false);
        }
        crash_point("rename over", path);
        match exchange(new, path) {
            // File systems that cannot exchange names (NFS, some FUSE): the check above has to be
            // enough.
            Err(error) if matches!(error.raw_os_error(), Some(EINVAL | ENOSYS)) => {
                return durable::rename_over(new, path).map(|()| true);
            }
            exchanged => context(exchanged, "rename over", path)?,
        }
        if context(self.is_at(new), "read the metadata of", new)? {
            return Ok(true);
        }
        context(exchange(new, path), "rename over", path)?;
        Ok(false)
    }

    /// Replaces this file at `path` with the file `new`, and unlinks this file. Durable after
    /// [`durable::fsync_parent`]. False if `path` leads to another file, which keeps that name.
    pub fn replace_and_unlink(&self, path: &Path, new: &Path) -> Result<bool, DurableError> {
        let replaced = self.replace(path, new)?;
        if replaced {
            // `new` is a temporary name: if this call fails, the next start removes the file.
            let _ = durable::remove(new);
        }
        Ok(replaced)
    }

    /// Replaces this file at `path` with a file that holds `bytes`, atomically and durably.
    /// `temporary` is a name in the same directory; an existing file of that name is removed.
    /// `prepare` gets the new file while it is empty, to set its owner and mode. False if another
    /// program has saved the file since it was examined, or has replaced the new file: then the
    /// file at `path` stays.
    ///
    /// # Errors
    /// When any step fails. `path` then has its old content, or the new one if a step after the
    /// rename failed.
    pub(crate) fn replace_content(
        &self,
        path: &Path,
        temporary: &Path,
        bytes: &[u8],
        prepare: impl FnOnce(&File) -> io::Result<()>,
    ) -> Result<bool, DurableError> {
        self.replace_with(path, temporary, |mut file| {
            context(
                prepare(file),
                "copy the owner and the permissions to",
                temporary,
            )?;
            context(file.write_all(bytes), "write", temporary)
        })
    }

    /// Puts the file `original` in the place of this file at `path`, after writing this file's content,
    /// `bytes`, into `original`. Because `original` is overwritten rather than created, it keeps its owner
    /// and its attributes, and `path` leads to a complete file at all times. If `original` has another hard
    /// link, or another program has saved `path` meanwhile, `path` stays and only the name `original` is
    /// removed.
    ///
    /// # Errors
    /// When any step fails. The call can then be repeated.
    pub(crate) fn replace_with_original(
        &self,
        path: &Path,
        original: &Path,
        bytes: &[u8],
    ) -> Result<(), DurableError> {
        let mut file = context(durable::open_to_write(original), "open", original)?;
        if context(file.metadata(), "read the metadata of", original)?.nlink() == 1 {
            crash_point("write", original);
            context(file.write_all(bytes), "write", original)?;
            context(file.set_len(bytes.len() as u64), "write", original)?;
            durable::fsync(&file, original)?;
            if context(self.is_unchanged(), "read the metadata of", path)? {
                self.replace(path, original)?;
            }
        }
        durable::remove(original)?;
        durable::fsync_parent(path)
    }

    /// Replaces the file `path` with a copy, durably, so that later writes do not affect the file's
    /// other hard links. `temporary` is as for [`Self::replace_content`], and `on_progress` as for
    /// [`durable::copy`]. False if another program has changed the file meanwhile.
    ///
    /// # Errors
    /// As [`Self::replace_content`], or when `on_progress` says to stop.
    pub fn break_hard_link(
        path: &Path,
        temporary: &Path,
        on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<bool, DurableError> {
        let examined = durable::open(path).and_then(Self::new);
        let examined = context(examined, "open", path)?;
        examined.replace_with(path, temporary, |file| {
            if let Ok(metadata) = examined.file().metadata() {
                // If root makes the copy, give it to the original's owner: the copy is private, so
                // that user could not read it otherwise. If this process is not root, the call
                // fails or changes nothing.
                let _ = seccomp::fchown(file, metadata.uid(), metadata.gid());
            }
            durable::copy(examined.file(), file, temporary, on_progress).map(|_| ())
        })
    }

    fn replace_with(
        &self,
        path: &Path,
        temporary: &Path,
        fill: impl FnOnce(&File) -> Result<(), DurableError>,
    ) -> Result<bool, DurableError> {
        durable::remove(temporary)?;
        let file = durable::create_new(temporary)?;
        let replaced = (|| {
            fill(&file)?;
            durable::fsync(&file, temporary)?;
            let is_temporary_ours = context(
                durable::is_name_of(temporary, &file),
                "read the metadata of",
                temporary,
            )?;
            let is_unchanged = context(self.is_unchanged(), "read the metadata of", path)?;
            Ok(is_temporary_ours && is_unchanged && self.replace(path, temporary)?)
        })();
        // If both the replacement and the clean-up fail, return the error of the replacement.
        let removed = durable::remove(temporary);
        let replaced = replaced?;
        removed?;
        durable::fsync_parent(path)?;
        Ok(replaced)
    }
}

/// Exchanges the names of two files atomically.
fn exchange(a: &Path, b: &Path) -> io::Result<()> {
    DirectoryEntry::of(a)?.rename(&DirectoryEntry::of(b)?, RenameFlags::RENAME_EXCHANGE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{read, write};
    use std::path::PathBuf;

    use super::*;

    /// Returns an open examined file, its former path (which now leads to another file), and an
    /// unused path.
    fn replaced(dir: &Path) -> (ExaminedFile, PathBuf, PathBuf) {
        let (path, free) = (dir.join("name"), dir.join("free"));
        write(&path, "examined").unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        write(dir.join("newer"), "newer").unwrap();
        std::fs::rename(dir.join("newer"), &path).unwrap();
        (examined, path, free)
    }

    #[test]
    fn another_file_under_the_name_is_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let (examined, path, free) = replaced(dir.path());
        assert!(!examined.rename(&path, &free).unwrap());
        assert_eq!(read(&path).unwrap(), b"newer");
        assert!(!free.exists());
    }

    #[test]
    fn another_file_under_the_name_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (examined, path, new) = replaced(dir.path());
        write(&new, "converted").unwrap();
        assert!(!examined.replace(&path, &new).unwrap());
        assert_eq!(read(&path).unwrap(), b"newer");
        assert_eq!(read(&new).unwrap(), b"converted");
    }

    #[test]
    fn the_file_itself_is_moved_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("name"), dir.path().join("other"));
        write(&path, "examined").unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(examined.rename(&path, &other).unwrap());
        assert!(!path.exists() && examined.is_at(&other).unwrap());
        write(&path, "converted").unwrap();
        assert!(examined.replace(&other, &path).unwrap());
        assert_eq!(read(&other).unwrap(), b"converted");
        assert_eq!(read(&path).unwrap(), b"examined");
    }

    #[test]
    fn a_symbolic_link_is_no_name_of_the_file_and_a_hard_link_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("name"), dir.path().join("link"));
        write(&path, "examined").unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(!examined.is_at(&link).unwrap());
        std::fs::remove_file(&link).unwrap();
        examined.link(&link).unwrap();
        assert!(examined.is_at(&link).unwrap());
        assert_eq!(examined.link_count().unwrap(), 2);
    }

    #[test]
    fn a_concurrent_save_is_kept_when_a_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, saved] = ["name", "temporary", "saved"].map(|n| dir.path().join(n));
        // Editors save in two ways: they rename a new file, or overwrite the old one.
        for by_rename in [true, false] {
            write(&path, "examined").unwrap();
            let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
            let save = |_: &File| {
                if by_rename {
                    write(&saved, "newer").and_then(|()| std::fs::rename(&saved, &path))
                } else {
                    write(&path, "newer")
                }
            };
            assert!(
                !examined
                    .replace_content(&path, &temporary, b"edited", save)
                    .unwrap()
            );
            assert_eq!(read(&path).unwrap(), b"newer");
            assert!(!temporary.exists());
        }
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(
            examined
                .replace_content(&path, &temporary, b"edited", |_| Ok(()))
                .unwrap()
        );
        assert_eq!(read(&path).unwrap(), b"edited");
        assert!(!temporary.exists());
    }

    #[test]
    fn a_file_planted_at_the_temporary_name_is_not_published() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, moved] = ["name", "temporary", "moved"].map(|n| dir.path().join(n));
        write(&path, "examined").unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        let plant = |_: &File| {
            std::fs::rename(&temporary, &moved)?;
            std::os::unix::fs::symlink("/nonexistent", &temporary)
        };
        let replaced = examined.replace_content(&path, &temporary, b"edited", plant);
        assert!(!replaced.unwrap());
        assert_eq!(read(&path).unwrap(), b"examined");
        assert!(!path.is_symlink() && !temporary.is_symlink());
    }

    #[test]
    fn a_file_with_a_name_in_another_directory_keeps_its_mode() {
        let (dir, snapshots) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [path, backup] = ["name", "backup"].map(|name| dir.path().join(name));
        write(&path, "examined").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        examined.link(&backup).unwrap();
        let snapshot = snapshots.path().join("name");
        std::fs::hard_link(&path, &snapshot).unwrap();
        let mode = || path.metadata().unwrap().mode() & 0o777;
        examined.keep_private(&path).unwrap();
        assert_eq!(mode(), 0o640);
        std::fs::remove_file(&snapshot).unwrap();
        examined.keep_private(&path).unwrap();
        assert_eq!(mode(), 0o600);
    }

    #[test]
    fn a_write_to_an_examined_file_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        write(&path, "examined").unwrap();
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        let examined = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(examined.is_unchanged().unwrap());
        write(&path, "written!").unwrap();
        assert!(!examined.is_unchanged().unwrap());
    }

    #[test]
    fn a_private_file_that_is_read_only_stays_so() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o400)).unwrap();
        let examined = ExaminedFile::new(File::open(&file).unwrap()).unwrap();
        examined.keep_private(file.path()).unwrap();
        assert_eq!(file.path().metadata().unwrap().mode() & 0o777, 0o400);
    }
}
