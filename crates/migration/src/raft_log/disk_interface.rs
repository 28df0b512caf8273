//! The disk that a log is written to. In production it is the file system. In tests it may be a
//! simulated disk, which also decides when the queued operations are written.

use std::fmt::Debug;
use std::sync::Weak;

use redb::StorageBackend;

use super::OpenLog;
use crate::redb::locked_file::LockedFile;

/// Decides where a log is written, and when.
pub trait Disk: Debug + Send + Sync {
    /// Returns the backend through which the log reads and writes `file`. Only this log has `file`
    /// open.
    fn attach(&self, part: DiskFile, file: LockedFile) -> Box<dyn StorageBackend>;

    /// Signals that an operation is queued. The disk must call `writer.write()` until that
    /// returns false, at a moment of its choice, but not from within this call.
    fn on_queued(&self, writer: ManualWriter);

    /// The size of a WAL segment, in bytes. A flush covers one segment; a start after a kill
    /// flushes up to two. The default is small, so that short tests fill segments too.
    fn segment(&self) -> u64 {
        64 << 10
    }

    /// How many groups of operations are written directly into the log's file before a WAL is
    /// created.
    fn groups_without_wal(&self) -> u64 {
        0
    }
}

/// The files of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFile {
    /// The log's redb file. It is attached when the log is opened, before the WAL.
    Log,
    /// Its WAL.
    Wal,
}

/// The real file system; the log's own threads do the writing.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileSystem;

impl Disk for FileSystem {
    fn attach(&self, _: DiskFile, file: LockedFile) -> Box<dyn StorageBackend> {
        Box::new(file)
    }

    fn on_queued(&self, _: ManualWriter) {}

    fn segment(&self) -> u64 {
        4 << 20
    }

    /// A node that writes little needs no WAL, so the WAL is created only after this many groups.
    fn groups_without_wal(&self) -> u64 {
        64
    }
}

/// The handle with which a simulated disk writes the queued operations, at a moment of its choice.
#[derive(Clone)]
pub struct ManualWriter(pub(super) Weak<OpenLog>);

impl ManualWriter {
    /// Writes as many queued operations as fit into one transaction, and calls their `done`. If
    /// there is nothing to write, runs the flusher's pending job. Returns whether there was
    /// anything to do.
    #[must_use]
    pub fn write(&self) -> bool {
        self.0.upgrade().is_some_and(|log| log.write_group())
    }
}
