//! What a backend has to provide. [`StateMachine`](super::StateMachine) calls it, and documents the
//! methods that have the same name in both.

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
use crate::config::values::Backend;
use crate::model::entry::Entry;
use crate::model::expiry::Expiries;
use crate::model::idempotency::Recollection;
use crate::model::raft_metadata::LogId;
use crate::rows::metadata::Metadata;

/// Work that reads all data in one read transaction.
pub(super) type FullScan<'a> =
    &'a mut dyn FnMut(&dyn ReadView) -> Result<StateDigests, StorageError>;

/// SQLite, redb or memory.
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
    /// `None` if the data is in memory.
    fn file(&self) -> Option<&dyn BackendFile>;
    /// True once the backend is being closed.
    fn closing(&self) -> &Arc<AtomicBool>;
    fn close(&self) -> Result<(), StorageError>;
}

/// The file of a backend.
pub(super) trait BackendFile {
    fn path(&self) -> &Path;
    fn persist(&self) -> Result<Option<LogId>, StorageError>;
    /// Without the ttls.
    fn metadata(&self) -> Result<Metadata, StorageError>;
    fn has_page_checksums(&self) -> Option<bool>;
    /// See [`correct`](super::running_checksum::correct).
    fn correct_checksum(&self, correction: Correction) -> Result<(), StorageError>;
    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError>;
    fn sizes(&self) -> Sizes;
    fn reclaimable(&self) -> Option<u64>;
    fn page_gauge(&self) -> PageGauge;
    fn wal(&self) -> Option<&dyn BackendWal>;
}

/// The write-ahead log of a backend.
pub(super) trait BackendWal {
    fn finish_apply(&self);
    fn require_own_content(&self) -> Result<(), StorageError>;
    fn pause(&self) -> Duration;
    fn checkpoint(&self) -> Result<Checkpoint, StorageError>;
    fn checkpoint_if_due(&self) -> Result<(), StorageError>;
}

/// All data at one moment.
pub(super) trait ReadView {
    /// With the ttls.
    fn metadata(&self) -> Result<Metadata, StorageError>;
    /// See [`drop_stale`](crate::fs::page_cache::drop_stale).
    fn drop_stale_cache(&self, stopped: &dyn Fn() -> bool) -> bool;
    /// How often [`check_structure`](Self::check_structure) and [`scan`](Self::scan) together pass
    /// a pair.
    fn steps(&self) -> Result<u64, StorageError>;
    /// Checks what a scan does not read. Calls `step` for each pair, and ends if that returns true.
    fn check_structure(&self, step: &dyn Fn() -> bool) -> Result<(), StorageError>;
    /// Corrects the checksums of the pages that were read. Call it only if the rows are intact or accepted.
    fn renew_page_checksums(&self, metadata: &Metadata) -> Result<(), StorageError>;
    /// Passes all pairs in key order, then all idempotent writes.
    fn scan(&self, digesting: &mut Digesting<'_>) -> Result<(), StorageError>;
}
