//! Creates, copies, renames, fsyncs and removes files. No code outside `fs` does any of these.
//!
//! Invariants that the migration builds on:
//!
//! - When a function returns `Ok`, its result survives a power cut, unless its documentation says
//!   otherwise.
//! - A file that others may read is replaced only by `rename`. So its name always leads to either
//!   the old content or the complete new content.
//! - A path is resolved through an open handle of its directory, and a symbolic link as its last
//!   part is not followed (see the module `directory_handle`).
//! - Operations pass *crash points*. A test can choose one, by its number or by its operation and
//!   file. At that point, a debug build can be told to kill itself (`ASPEN_TEST_CRASH_AT`), to get
//!   SIGTERM (`ASPEN_TEST_STOP_AT`), to pause until SIGCONT (`ASPEN_TEST_PAUSE_AT`), or to panic
//!   (`ASPEN_TEST_PANIC_AT`). So `crash_matrix.rs`, `interruptions.rs` and `actors.rs` in
//!   `tests/migration` show that a start may be killed, stopped or disturbed anywhere.

mod copy;
mod direct;
mod open_and_inspect;
mod positioned_file;
mod reflink;
pub mod system_files;
mod write_behind;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, RenameFlags};
use nix::libc;
use nix::sys::stat::futimens;
use nix::sys::time::TimeSpec;

pub use self::positioned_file::PositionedFile;
pub use self::reflink::reflink;
pub use self::write_behind::WriteBehind;
use super::directory_handle::{self, DirectoryEntry};
pub use super::names::parent;
use super::names::with_suffix;
use crate::os::blocking_pool::assert_may_wait;
use crate::os::exit::Exit;
use crate::os::system_resources::Exhausted;

pub use self::copy::drop_cached_range_of;
pub use self::copy::{COPY_CHUNK, Copied, copy, start_writeback};
pub use self::copy::{
    advise_random, advise_sequential, drop_cached_range, drop_page_cache, has_data, read_ahead,
    reload_page_cache, write_back_and_wait,
};
pub use self::open_and_inspect::has_node_data;
pub use self::open_and_inspect::{
    exists, follow, is_dir, is_name_of, is_same_dir, list, metadata, open_text_log, open_to_append,
    read_file_or_pipe, read_regular_following_links, require_dir, require_file,
    require_plain_companions, resolved_dir,
};
pub use self::open_and_inspect::{open, open_to_write};

/// Mode of the files that Aspen makes: only their owner may use them.
pub const FILE_MODE: u32 = 0o600;
/// Mode of the directories that Aspen makes.
pub(crate) const DIR_MODE: u32 = 0o750;

/// A file operation that failed, with its path.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {}", path.display())]
pub struct DurableError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl DurableError {
    pub fn new(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self {
            operation,
            path: path.to_owned(),
            source: explained(source, path),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The operating system's reason.
    #[must_use]
    pub fn io(&self) -> &io::Error {
        &self.source
    }

    /// The operating system's reason, without the operation and the path.
    #[must_use]
    pub fn into_io(self) -> io::Error {
        self.source
    }

    /// The exit code that fits the reason.
    #[must_use]
    pub fn exit(&self) -> Exit {
        Exit::of_io(&self.source)
    }
}

type Result<T> = std::result::Result<T, DurableError>;

pub(super) fn context<T>(result: io::Result<T>, operation: &'static str, path: &Path) -> Result<T> {
    result.map_err(|source| DurableError::new(operation, path, source))
}

/// The error of an operation on `path`. The system also reports a full disk if only the inodes are
/// exhausted; this function names the real cause.
pub(super) fn explained(error: io::Error, path: &Path) -> io::Error {
    let is_full = error.kind() == io::ErrorKind::StorageFull;
    if is_full && free_inodes(parent(path)) == Some(0) {
        io::Error::new(error.kind(), Exhausted::Inodes)
    } else {
        error
    }
}

/// A crash point: kills, stops or pauses the process, or panics, if a test has chosen this point.
/// Only debug builds have crash points.
#[cfg(debug_assertions)]
#[allow(clippy::disallowed_methods)] // the trace is a test's own file
pub(super) fn crash_point(operation: &str, path: &Path) {
    use nix::sys::signal::{Signal, kill, raise};
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    /// Long enough for the process to notice SIGTERM before the operation begins.
    const SIGNAL_DELAY: std::time::Duration = std::time::Duration::from_millis(50);
    static PASSED: AtomicU64 = AtomicU64::new(0);
    static PAUSED: AtomicBool = AtomicBool::new(false);
    test_pause_point(operation, path);
    let n = PASSED.fetch_add(1, Ordering::SeqCst) + 1;
    if let Some(trace) = std::env::var_os("ASPEN_TEST_CRASH_TRACE")
        && let Ok(mut file) = File::options().append(true).create(true).open(trace)
    {
        // A single write: several threads reach this point.
        let line = format!("{n} {operation} {}\n", path.display());
        let _ = file.write_all(line.as_bytes());
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let what = format!("{operation} {name}");
    // The variable holds a number (`3`), an operation and a file (`rename state-machine.db`), or a
    // prefix that ends in `-` and matches any time stamp (`link state-machine.redb.backup-`).
    let is_chosen = |variable| {
        std::env::var(variable).is_ok_and(|chosen| {
            let begins = chosen.ends_with('-') && what.starts_with(&chosen);
            chosen.parse() == Ok(n) || chosen == what || begins
        })
    };
    if is_chosen("ASPEN_TEST_CRASH_AT") {
        let _ = kill(nix::unistd::getpid(), Signal::SIGKILL);
    }
    assert!(!is_chosen("ASPEN_TEST_PANIC_AT"), "a test asked for this");
    if is_chosen("ASPEN_TEST_PAUSE_AT") && !PAUSED.swap(true, Ordering::SeqCst) {
        // Continues on SIGCONT. The signal goes to this thread, so the thread stops before the
        // operation.
        let _ = raise(Signal::SIGSTOP);
    }
    if is_chosen("ASPEN_TEST_STOP_AT") {
        let _ = kill(nix::unistd::getpid(), Signal::SIGTERM);
        std::thread::sleep(SIGNAL_DELAY);
    }
}

#[cfg(not(debug_assertions))]
pub(super) fn crash_point(_operation: &str, _path: &Path) {}

/// A pause point for tests. In a debug build, the calling thread waits here for as long as the file
/// `ASPEN_TEST_HOLD_FILE` contains this point's name, which is the operation and the file name. The other
/// threads keep running. To show the test that the point is reached, the thread creates a file with the
/// point's name in the same directory.
#[allow(clippy::disallowed_methods)] // a test's own files
pub fn test_pause_point(operation: &str, path: &Path) {
    if cfg!(debug_assertions)
        && let Some(file) = std::env::var_os("ASPEN_TEST_HOLD_FILE")
    {
        let what = format!(
            "{operation} {}",
            path.file_name().unwrap_or_default().display()
        );
        while std::fs::read_to_string(&file).is_ok_and(|held| held == what) {
            let _ = std::fs::write(Path::new(&file).with_file_name(&what), "");
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
}

/// Creates a file that must not exist yet, readable by its owner alone. The
/// name is not durable before `fsync_parent`.
///
/// # Errors
/// When it exists or cannot be created.
pub fn create_new(path: &Path) -> Result<File> {
    crash_point("create", path);
    context(create(path), "create", path)
}

fn create(path: &Path) -> io::Result<File> {
    DirectoryEntry::of(path)?.create(OFlag::O_RDWR, FILE_MODE)
}

/// Opens or creates a file that holds none of the node's data, and whose loss does no harm. So this
/// function has no crash point. The name is not durable before [`fsync_parent`].
pub fn open_or_create(path: &Path) -> io::Result<File> {
    DirectoryEntry::of(path)?.open_or_create(OFlag::O_RDWR, FILE_MODE)
}

/// Makes the content of a file from [`open_or_create`] durable.
pub fn fdatasync(file: &File) -> io::Result<()> {
    assert_may_wait();
    file.sync_data()
}

/// Makes a file in `dir` that has no name. It is gone once it is closed, however the process ends.
///
/// # Errors
/// When the file system has no such files (some FUSE and network file systems), or this one cannot
/// be made.
pub fn create_unnamed(dir: &Path) -> Result<File> {
    context(
        directory_handle::create_unnamed(dir, FILE_MODE),
        "create a file in",
        dir,
    )
}

/// Watches the name of a file that is in use: [`LockedDir::check`](super::lock::LockedDir::check)
/// fails once `path` leads to another file or to none, unless an operation of this module changed
/// it. Does nothing if the directory is not locked or the name does not exist.
pub fn watch(path: &Path) -> Result<()> {
    context(directory_handle::watch(path), "read the metadata of", path)
}

/// Fails unless the name still leads to the file that was examined.
fn require_name_of(path: &Path, examined: &File) -> io::Result<()> {
    if is_name_of(path, examined)? {
        Ok(())
    } else {
        Err(io::Error::other(
            "another program replaced or removed the file after it was examined; stop that program, \
             then try again",
        ))
    }
}

/// Renames `from`, which must still be the name of the file `examined`, to an unused name. Durable
/// after [`fsync_parent`].
///
/// # Errors
/// When something else has the name `from`, which then stays, `to` exists, or
/// the file system refuses.
pub fn rename_examined(from: &Path, to: &Path, examined: &File) -> Result<()> {
    context(require_name_of(from, examined), "rename", from)?;
    rename_new(from, to)
}

/// Creates a file, readable by its owner alone, in place of any that has its name. The name is
/// durable. This is for a file that is ignored until another file refers to it, such as the Raft
/// log's write-ahead log. A crash in this function does no harm, so it has no crash point.
pub fn create_spare(path: &Path) -> Result<File> {
    remove_spare(path)?;
    let file = context(create(path), "create", path)?;
    sync_directory(parent(path))?;
    watch(path)?;
    Ok(file)
}

/// Removes a file that `create_spare` or `open_or_create` made, if it exists. Not durable before
/// [`fsync_parent`].
pub fn remove_spare(path: &Path) -> Result<()> {
    context(unlink(path), "remove", path).map(|_| ())
}

/// Removes `path`, and returns whether it existed.
fn unlink(path: &Path) -> io::Result<bool> {
    match DirectoryEntry::of(path).and_then(|entry| entry.unlink()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a directory, its missing parents too, for the owner and its group.
pub fn create_dir(path: &Path) -> Result<()> {
    if is_dir(path) {
        return Ok(());
    }
    create_dir(parent(path))?;
    crash_point("create directory", path);
    let created = DirectoryEntry::of(path).and_then(|entry| entry.create_dir(DIR_MODE));
    context(created, "create directory", path)?;
    fsync_parent(path)
}

/// Makes a file's content and length durable.
///
/// # Errors
/// When the device reports an error; the content is then unknown.
pub fn fsync(file: &File, path: &Path) -> Result<()> {
    assert_may_wait();
    crash_point("fsync", path);
    context(file.sync_all(), "fsync", path)
}

/// Blocks for as long as the disk of `file` hangs, or its file system is frozen. Call this before
/// writing to a memory mapping of a file.
///
/// Without this call, the thread would block in the write to the mapping instead. On kernels before
/// 6.7, the process cannot map any other memory during that time. So all its threads would soon
/// block, including the event loop.
pub fn wait_for_disk(file: &File) {
    assert_may_wait();
    // This call only serves to wait: the kernel waits for the disk before it updates the timestamp.
    let _ = futimens(file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_OMIT);
}

/// Makes the names in the directory that holds `path` durable.
pub fn fsync_parent(path: &Path) -> Result<()> {
    let dir = parent(path);
    crash_point("fsync directory", dir);
    sync_directory(dir)
}

fn sync_directory(dir: &Path) -> Result<()> {
    let synced = directory_handle::open_to_read(dir).and_then(|dir| match dir.sync_all() {
        // Some remote file systems (CIFS, shared folders) cannot sync a directory: their server
        // decides when names are durable.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        synced => synced,
    });
    context(synced, "fsync directory", dir)
}

/// `path`, or if that exists, the first unused name with a number appended: files that were set
/// aside earlier are kept.
#[must_use]
pub fn unused_name(path: PathBuf) -> PathBuf {
    let others = (2_u32..).map(|n| with_suffix(&path, &format!("-{n}")));
    let mut names = std::iter::once(path.clone()).chain(others);
    let free = names.find(|name| !exists(name));
    free.unwrap_or(path)
}

/// Renames `from` to `to`, and never replaces a file. Durable after [`fsync_parent`].
///
/// # Errors
/// When `to` exists or the file system refuses.
pub fn rename_new(from: &Path, to: &Path) -> Result<()> {
    crash_point("rename", to);
    let renamed = (|| {
        let (from, to) = (DirectoryEntry::of(from)?, DirectoryEntry::of(to)?);
        let renamed = from.rename(&to, RenameFlags::RENAME_NOREPLACE);
        let lacks_flag =
            |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS));
        match renamed {
            // Some file systems lack the flag (NFS, some FUSE), so check first and then rename. The
            // data-directory lock is held, so no other Aspen process can create `to` in between.
            Err(error) if lacks_flag(&error) && to.metadata().is_err() => {
                from.rename(&to, RenameFlags::empty())
            }
            other => other,
        }
    })();
    context(renamed, "rename into place", to)
}

/// Renames `from` to `to`, and replaces the file at `to`. The caller must have checked which file
/// that is. Durable after [`fsync_parent`].
pub(super) fn rename_over(from: &Path, to: &Path) -> Result<()> {
    crash_point("rename over", to);
    let renamed = DirectoryEntry::of(from)
        .and_then(|from| from.rename(&DirectoryEntry::of(to)?, RenameFlags::empty()));
    context(renamed, "rename over", to)
}

/// Removes a file. A missing file is not an error: the result is then `false`. Not durable before
/// [`fsync_parent`].
pub fn remove(path: &Path) -> Result<bool> {
    crash_point("remove", path);
    context(unlink(path), "remove", path)
}

/// Appends `bytes` to a file and makes them durable. Creates the file if it does not exist.
///
/// # Errors
/// When it cannot be opened, written or synced. After a failed write, the file is cut back to its
/// old length, if that is possible.
pub fn append(path: &Path, bytes: &[u8]) -> Result<()> {
    crash_point("append", path);
    let mut file = context(open_to_append(path, FILE_MODE), "open", path)?;
    let old_length = context(file.metadata(), "read the metadata of", path)?.len();
    let written = context(file.write_all(bytes), "append to", path);
    if written.is_err() {
        // Removes the part that was written before the error.
        let _ = file.set_len(old_length);
    }
    written?;
    fsync(&file, path)?;
    fsync_parent(path)
}

/// Whether the error means a lack of space: a full disk, an exhausted quota or a file size limit.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    Exhausted::of(error).is_some_and(Exhausted::is_space)
}

/// Bytes free for this process on the file system that holds `dir`; `None` if the file system does
/// not know its size (some FUSE and network file systems).
pub fn free_space(dir: &Path) -> Result<Option<u64>> {
    let stat = nix::sys::statvfs::statvfs(dir).map_err(io::Error::from);
    let stat = context(stat, "ask for the free space of", dir)?;
    let known = stat.blocks() > 0;
    Ok(known.then(|| stat.blocks_available() * stat.fragment_size()))
}

/// Free inodes on the file system that holds `dir`; `None` if only its space limits the number of
/// files, if it has no free space, or if it cannot be queried.
#[must_use]
pub fn free_inodes(dir: &Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(dir).ok()?;
    let free = (stat.blocks_available(), stat.files_available());
    limited_inodes(stat.files(), free)
}

/// The inodes that are left, given the total number of inodes and the numbers of free blocks and inodes.
/// `None` if inodes are not what limits the number of files.
fn limited_inodes(all: u64, (blocks, inodes): (u64, u64)) -> Option<u64> {
    // btrfs has no limit on inodes, and reports a total of 0. XFS makes inodes from free blocks: if
    // no block is free, the real problem is space, not inodes.
    (all > 0 && blocks > 0).then_some(inodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inodes_are_missing_only_where_there_is_space_and_a_limit() {
        assert_eq!(limited_inodes(1000, (1, 0)), Some(0));
        assert_eq!(limited_inodes(1000, (0, 0)), None, "a full XFS");
        assert_eq!(limited_inodes(0, (1, 0)), None, "btrfs");
    }
}
