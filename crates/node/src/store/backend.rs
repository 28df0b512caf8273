//! The traits that a backend implements. [`StateMachine`](super::StateMachine) delegates to them. A
//! method without a comment here is documented at the `StateMachine` method of the same name.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::compaction::ReadLog;
use super::digest::Digesting;
use super::disk_reserve::PageGauge;
use super::running_checksum::Correction;
use super::{
    Applied, Checkpoint, Effect, Query, QueryResult, Range, Sizes, StateDigests, StorageError,
};
use crate::store::eviction::Recollection;
use aspen_base::config::values::Backend;
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::rows::metadata::Metadata;

/// Work that reads all data in one read transaction.
pub(super) type FullScan<'a> =
    &'a mut dyn FnMut(&dyn ReadView) -> Result<StateDigests, StorageError>;

/// What every backend provides: SQLite, redb and memory.
pub(super) trait StorageBackend: Send + Sync {
    fn kind(&self) -> Backend;
    fn applied(&self) -> Applied;
    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError>;
    fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        self.read(Query::Page(range))
    }
    fn expiries(&self) -> Result<Expiries, StorageError>;
    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError>;
    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError>;
    /// Runs `work` on the data as it is now. The file is not replaced meanwhile.
    fn with_view(&self, work: FullScan<'_>) -> Result<StateDigests, StorageError>;
    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError>;
    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError>;
    /// The operations on the backend's file; `None` for the memory backend.
    fn file(&self) -> Option<&dyn BackendFile>;
    /// `None` for a backend without a write-ahead log.
    fn wal(&self) -> Option<&dyn BackendWal> {
        None
    }
    /// `None` for a backend without a write buffer.
    fn buffer(&self) -> Option<&dyn BackendBuffer> {
        None
    }
    /// A flag that is set when the backend begins to close. Long operations watch it, and end early.
    fn closing(&self) -> &Arc<AtomicBool>;
    fn close(&self) -> Result<(), StorageError>;
}

/// The operations of a backend that keeps its data in a file: SQLite and redb.
pub(super) trait BackendFile {
    fn path(&self) -> &Path;
    fn persist(&self) -> Result<Option<LogId>, StorageError>;
    /// Reads the metadata records. The TTLs in the result are left empty.
    fn metadata(&self) -> Result<Metadata, StorageError>;
    fn has_page_checksums(&self) -> Option<bool>;
    /// Corrects the stored row checksum: see [`correct`](super::running_checksum::correct).
    fn correct_checksum(&self, correction: Correction) -> Result<(), StorageError>;
    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError>;
    fn sizes(&self) -> Sizes;
    fn reclaimable(&self) -> Option<u64>;
    fn page_gauge(&self) -> PageGauge;
}

/// The operations of a backend that has a write-ahead log, which only SQLite has.
pub(super) trait BackendWal {
    fn require_own_content(&self) -> Result<(), StorageError>;
    fn pause(&self) -> Duration;
    fn checkpoint(&self) -> Result<Checkpoint, StorageError>;
    fn checkpoint_if_due(&self) -> Result<(), StorageError>;
}

/// The operations of a backend that has a write buffer, which only SQLite has. The backend's reads see the
/// buffer. Its views, snapshots and [`BackendFile`] do not.
pub(super) trait BackendBuffer {
    fn buffer_at_once(&self, entries: &[Entry]) -> Option<Vec<Effect>>;
    fn buffer_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError>;
    fn has_buffered(&self) -> bool;
    fn flush(&self) -> Result<(), StorageError>;
}

/// A read transaction over all data: every method sees the same commit.
pub(super) trait ReadView {
    /// Reads the metadata records and the TTLs.
    fn metadata(&self) -> Result<Metadata, StorageError>;
    /// Drops the parts of the file from the page cache that differ from the disk, and returns whether
    /// there were any: see [`drop_stale`](aspen_base::fs::page_cache::drop_stale).
    fn drop_stale_cache(&self, stopped: &dyn Fn() -> bool) -> bool;
    /// The total for a scrub's progress: the number of pairs, times how often
    /// [`check_structure`](Self::check_structure) and [`scan`](Self::scan) together visit each pair.
    fn steps(&self) -> Result<u64, StorageError>;
    /// Checks the parts of the file that a scan does not read. Calls `step` on each visit of a pair, and
    /// ends early if `step` returns true.
    fn check_structure(&self, step: &dyn Fn() -> bool) -> Result<(), StorageError>;
    /// Corrects the wrong page checksums that this view has met. Call it only if the rows are intact, or
    /// an operator has accepted them.
    fn renew_page_checksums(&self, metadata: &Metadata) -> Result<(), StorageError>;
    /// Passes all pairs to `digesting` in key order, then all idempotent writes.
    fn scan(&self, digesting: &mut Digesting<'_>) -> Result<(), StorageError>;
}
