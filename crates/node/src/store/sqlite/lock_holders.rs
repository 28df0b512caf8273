//! Finds the other processes that have a database open, or hold locks on it.
//!
//! In write-ahead-log mode a lock is one byte of the `-shm` file
//! (<https://www.sqlite.org/walformat.html>, section 2.3). The kernel lists who holds which
//! byte. For a database that the node has open, this module opens only `/proc`: closing a file of the
//! database would drop this process's own locks on it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_UNLCK, F_WRLCK};
use procfs::process::{FDInfo, FDTarget, Process, all_processes};

use crate::store::StorageError;
use aspen_base::fs::{durable, lock, names, shell_quote};

/// The bytes of the database that a connection locks from its first read until it is closed.
const SHARED: (i64, i64) = (0x4000_0002, 510);
/// The byte that a writer locks.
const WRITE: u64 = 120;
/// The bytes that readers of the write-ahead log lock.
const READ: std::ops::RangeInclusive<u64> = 123..=127;

/// Fails if another process has the database of a stopped node open.
pub fn require_unused(path: &Path) -> Result<(), StorageError> {
    durable::open(path).map_or(Ok(()), |file| require_no_other_user(path, &file))
}

/// Fails if another process has the database `file` open, even without a transaction. A sandbox may hide
/// that process in `/proc`, but the process's lock is still visible. A hidden process that has not read
/// yet holds no lock. Only the check in `SharedDatabase::exchange`, which takes a file lease, notices
/// such a process.
pub(super) fn require_no_other_user(path: &Path, file: &File) -> Result<(), StorageError> {
    let mut processes = with_descriptor_of(path, file);
    let locker = locker_of(file);
    if processes.is_empty() && locker.is_none() {
        return Ok(());
    }
    // A process in another PID namespace has the ID 0 here.
    processes.extend(
        locker
            .and_then(|id| u32::try_from(id).ok())
            .filter(|id| *id > 0),
    );
    Err(in_use(path, processes))
}

/// The error for a database that `processes` have open. The set is empty if the processes are unknown.
pub(super) fn in_use(path: &Path, processes: BTreeSet<u32>) -> StorageError {
    StorageError::InUse {
        path: path.to_owned(),
        holder: describe(path, processes),
    }
}

/// The ID of another process whose connection has read the database `file`.
fn locker_of(file: &File) -> Option<i32> {
    let mut lock = lock::range(F_WRLCK, SHARED).ok()?;
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).ok()?;
    (i32::from(lock.l_type) != F_UNLCK).then_some(lock.l_pid)
}

/// The other processes that have `file` open, among the processes that this one may inspect.
#[allow(clippy::disallowed_methods)] // the kernel makes these links
fn with_descriptor_of(path: &Path, file: &File) -> BTreeSet<u32> {
    let identity = |it: std::fs::Metadata| (it.dev(), it.ino());
    let (Ok(own), Ok(processes)) = (file.metadata().map(identity), all_processes()) else {
        return BTreeSet::new();
    };
    let users = processes.flatten().filter(|process| {
        let is_database = |open: FDInfo| {
            // Compare the name first, because a `stat` of an unrelated file might hang on a dead mount.
            let link = format!("/proc/{}/fd/{}", process.pid, open.fd);
            matches!(open.target, FDTarget::Path(it) if it.file_name() == path.file_name())
                && std::fs::metadata(link).is_ok_and(|it| identity(it) == own)
        };
        process.fd().is_ok_and(|all| all.flatten().any(is_database))
    });
    let ids = users.map(|process| process.pid.cast_unsigned());
    // `/proc` may belong to another PID namespace, in which this process has another ID.
    let myself = Process::myself().map(|it| it.pid.cast_unsigned());
    myself.map_or_else(
        |_| BTreeSet::new(),
        |myself| ids.filter(|id| *id != myself).collect(),
    )
}

/// Names the other process that holds the write lock of the database at `path`.
pub(super) fn writer(path: &Path) -> String {
    other_holders(path, |first, last| (first..=last).contains(&WRITE))
}

/// Names the other processes that can block a checkpoint of the database at `path`: those that hold
/// any lock from [`WRITE`] to the end of [`READ`].
pub(super) fn readers(path: &Path) -> String {
    other_holders(path, |first, last| first <= *READ.end() && last >= WRITE)
}

fn other_holders(path: &Path, is_wanted: impl Fn(u64, u64) -> bool) -> String {
    let [_, index, _] = names::sqlite_companions(path);
    let inode = durable::metadata(&index).map_or(0, |metadata| metadata.ino());
    // A service in a sandbox may not see this file.
    let locks = read_proc_file("/proc/locks").unwrap_or_default();
    describe(path, holders(&locks, std::process::id(), inode, is_wanted))
}

fn describe(path: &Path, processes: BTreeSet<u32>) -> String {
    let named: Vec<_> = processes.into_iter().map(describe_process).collect();
    if named.is_empty() {
        format!(
            "another process (fuser -v {} names it)",
            shell_quote::path(path)
        )
    } else {
        named.join(" and ")
    }
}

/// The processes other than `own` that hold a wanted lock on the file with this inode. `locks` is
/// the text of `/proc/locks`. `is_wanted` gets the first and the last byte of a lock.
///
/// An inode number is unique only within one device, so the device must match, too. On some file
/// systems, `stat` and `/proc/locks` report different devices. So the device is taken from a lock
/// of the process `own`: each of its connections holds a lock on this file.
fn holders(
    locks: &str,
    own: u32,
    inode: u64,
    is_wanted: impl Fn(u64, u64) -> bool,
) -> BTreeSet<u32> {
    let locks = locks.lines().filter_map(parse);
    let (ours, others): (Vec<_>, Vec<_>) = locks
        .filter(|lock| lock.inode == inode)
        .partition(|lock| lock.process == own);
    let is_same_file = |lock: &PosixLock<'_>| ours.iter().any(|our| our.device == lock.device);
    let others = others.iter();
    let wanted = others.filter(|lock| is_same_file(lock) && is_wanted(lock.first, lock.last));
    wanted.map(|lock| lock.process).collect()
}

fn describe_process(process: u32) -> String {
    match read_proc_file(&format!("/proc/{process}/comm")) {
        Ok(program) => format!("process {process} ({})", program.trim_end()),
        Err(_) => format!("process {process}"),
    }
}

#[allow(clippy::disallowed_methods)] // the kernel makes these files
fn read_proc_file(path: &str) -> std::io::Result<String> {
    // A large buffer keeps the number of reads low. If a lock is released between two reads, the
    // kernel skips a line.
    let mut text = String::with_capacity(64 << 10);
    std::fs::File::open(path)?.read_to_string(&mut text)?;
    Ok(text)
}

/// A POSIX lock on some bytes of a file.
#[derive(Debug, PartialEq, Eq)]
struct PosixLock<'a> {
    process: u32,
    device: &'a str,
    inode: u64,
    first: u64,
    last: u64,
}

/// Reads a line such as `1: POSIX  ADVISORY  WRITE 4711 08:01:131 120 120`. Skips the line of a
/// process that waits for a lock: it has an arrow after the number.
fn parse(line: &str) -> Option<PosixLock<'_>> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    if fields.next()? != "POSIX" {
        return None;
    }
    let process = fields.nth(2)?.parse().ok()?;
    let (device, inode) = fields.next()?.rsplit_once(':')?;
    let inode = inode.parse().ok()?;
    let first = fields.next()?.parse().ok()?;
    let last = fields.next()?.parse().unwrap_or(u64::MAX);
    Some(PosixLock {
        process,
        device,
        inode,
        first,
        last,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_on_the_same_inode_of_another_file_system_is_not_blamed() {
        let locks = "1: POSIX  ADVISORY  READ 1 08:01:131 128 128\n\
                     2: POSIX  ADVISORY  WRITE 2 08:01:131 120 120\n\
                     3: POSIX  ADVISORY  WRITE 3 fe:00:131 120 120\n\
                     4: POSIX  ADVISORY  WRITE 4 08:01:132 120 120\n";
        assert_eq!(holders(locks, 1, 131, |_, _| true), [2].into());
    }

    #[test]
    fn a_lock_is_read_as_the_kernel_lists_it() {
        let lock = PosixLock {
            process: 4711,
            device: "08:01",
            inode: 131,
            first: 120,
            last: 120,
        };
        let line = "1: POSIX  ADVISORY  WRITE 4711 08:01:131 120 120";
        assert_eq!(parse(line), Some(lock));
        let to_the_end = parse("2: POSIX  ADVISORY  READ 7 fe:00:9 0 EOF");
        assert_eq!(to_the_end.map(|lock| lock.last), Some(u64::MAX));
        for other in [
            "3: FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF",
            "1: -> POSIX  ADVISORY  WRITE 4711 08:01:131 120 120",
            "",
        ] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
