//! The disk below a log: the file system, or in tests a simulated one, which also decides when
//! something is written.

use std::fmt::Debug;
use std::sync::Weak;

use redb::StorageBackend;
use redb::backends::FileBackend;

use super::Handle;

/// What a log is written to, and when.
pub trait Disk: Debug + Send + Sync {
    /// Returns what is read and written in place of `file`, which only this log has open.
    fn attach(&self, part: DiskFile, file: FileBackend) -> Box<dyn StorageBackend>;

    /// Something waits to be written: `hand.write()` is to be called until it returns false, at a
    /// moment of this disk's choice, but not from within this call.
    fn asked(&self, hand: Hand);

    /// Bytes of a segment of the WAL. One segment is flushed at once; a start after a kill flushes
    /// up to two. The default is small, so that short tests fill segments too.
    fn segment(&self) -> u64 {
        64 << 10
    }

    /// How many groups of operations are written before a WAL is made.
    fn groups_without_wal(&self) -> u64 {
        0
    }
}

/// The files of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFile {
    /// The log itself. Attached when the log is opened, before all else.
    Log,
    /// Its WAL.
    Wal,
}

/// The file system, and threads.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileSystem;

impl Disk for FileSystem {
    fn attach(&self, _: DiskFile, file: FileBackend) -> Box<dyn StorageBackend> {
        Box::new(file)
    }

    fn asked(&self, _: Hand) {}

    fn segment(&self) -> u64 {
        4 << 20
    }

    /// A node that writes little needs no WAL.
    fn groups_without_wal(&self) -> u64 {
        64
    }
}

/// Writes to a log whenever its disk chooses to.
#[derive(Clone)]
pub struct Hand(pub(super) Weak<Handle>);

impl Hand {
    /// Writes what waits, or as much of it as fits into one transaction, and calls `done` for it.
    /// Returns whether there was anything to do.
    #[must_use]
    pub fn write(&self) -> bool {
        self.0.upgrade().is_some_and(|log| log.write_group())
    }
}
