//! The state machine: the keys and values that result from applying the Raft log.
//!
//! The rest of the node uses one type, [`StateMachine`]. Behind it is a backend: SQLite, legacy redb, or
//! memory. What a request does is written once, and a backend only supplies rows and transactions, so all
//! backends reach the same state from the same entries. During a live migration, the state machine serves
//! from the redb file plus the changes since, and then switches to SQLite.
//!
//! - `state_machine`: the interface that the node calls.
//! - `backend`: the traits that a backend implements.
//! - `sqlite`, `redb`, `memory`: the three backends.
//! - `live`: serves during a live migration, and switches to the SQLite copy.
//! - `apply`: what each request does to the rows.
//! - `eviction`: how long the record of an idempotent write is kept.
//! - `query`, `pagination`: reads, and the limits on their size.
//! - `running_checksum`: updates the row checksum in each transaction.
//! - `digest`, `full_scan`: read all rows, for a digest or a scrub.
//! - `snapshot_file`: builds and verifies snapshots.
//! - `compaction`: lets a copy of the state machine catch up from the Raft log.
//! - `disk_reserve`: decides whether the disk has space for a write.
//! - `error`, `fault`: the errors, and which of them mean corruption or a full disk.
//!
//! Three kinds of checksum appear here. A *page checksum* covers one page of a file. The *row checksum*
//! is a sum over all rows in any order, so a transaction can update it. A *digest* hashes the rows in key
//! order, and is used to compare nodes.
//!
//! Invariants:
//!
//! - [`open`] accepts only the result of [`migration::prepare`](aspen_migration::migration::prepare), so that data
//!   which should have been migrated cannot be opened by mistake.
//! - SQLite has a write buffer. Reads see the buffered entries, and whatever reads or syncs the whole file
//!   flushes them first.
//! - The state machine on disk may lag behind the Raft log, but is never torn: rows and `last_applied`
//!   change in one transaction. Changes that a crash undoes are applied again from the log.
//! - So the log may be purged only up to the entry that [`StateMachine::persist`] has returned.
//! - Applying never fails because of a request's content: limits were enforced before the request entered
//!   the log. Applying fails only because of the disk, a corrupt file or another process, and then no
//!   part of the batch is visible.
//! - A file's row checksum changes in the same transaction as its rows. If the rows do not match the row
//!   checksum, snapshots, digests and compactions fail.

pub mod disk_reserve;
pub mod eviction;

mod apply;
mod backend;
mod compaction;
mod digest;
mod error;
mod fault;
mod full_scan;
mod live;
mod memory;
mod pagination;
mod query;
mod redb;
mod running_checksum;
mod snapshot_file;
mod sqlite;
mod state_machine;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

pub(crate) use self::apply::Effect;
use self::backend::StorageBackend;
pub(crate) use self::compaction::ReadLog;
pub(crate) use self::compaction::Replayer;
pub(crate) use self::digest::Scrub;
pub use self::digest::digest_file;
pub(crate) use self::error::StorageError;
pub(crate) use self::fault::Fault;
pub use self::live::CatchUp;
pub(crate) use self::snapshot_file::inspect_snapshot;
pub(crate) use self::snapshot_file::verify_snapshot;
pub(crate) use self::snapshot_file::write as write_snapshot;
pub(crate) use self::sqlite::failed_pages::without_row_check;
pub use self::sqlite::lock_holders::require_unused;
pub use self::state_machine::StateMachine;
pub(crate) use crate::store::query::{Query, QueryResult};
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::{attributes_and_quota, names};
use aspen_base::model::digest::RowsDigest;
use aspen_base::model::raft_metadata::{LogId, StoredMembership};
use aspen_migration::migration::{Prepared, StorageLocation};

/// How far a state machine has applied the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last applied entry; `None` before the first.
    pub last_applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// The cluster's ID, once its members have agreed on one.
    pub cluster: Option<String>,
    /// The cluster's [feature level](aspen_base::model::compatibility).
    pub feature_level: u32,
}

/// Selects the pairs of a page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// The prefix of the keys; empty for all keys.
    pub prefix: String,
    /// The key after which the page begins, exclusive; it need not exist.
    pub after: Option<String>,
    /// The maximum number of pairs. A page may have more if it would otherwise end with a key that
    /// is too long for a client to send as `after`.
    pub limit: usize,
    /// The maximum bytes of keys and values together. A page may have more for the same reason as
    /// with `limit`, or if its first pair alone is larger.
    pub max_bytes: usize,
}

/// The digests of a state machine at one moment. Nodes that have applied the same entries have the
/// same digests, whatever their backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateDigests {
    /// The last applied entry; `None` before the first.
    pub last_applied: Option<LogId>,
    /// The digest of the keys and values.
    pub pairs: RowsDigest,
    /// The digest of the records of idempotent writes.
    pub idempotency: RowsDigest,
    /// The digest of the TTLs; `None` if no key has a TTL.
    pub expiry: Option<RowsDigest>,
}

/// Pairs in the byte order of their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PairPage {
    /// Keys and values.
    pub pairs: Vec<(String, String)>,
    /// Whether the range has more pairs after the last pair of this page.
    pub more: bool,
}

/// What a checkpoint of SQLite's write-ahead log did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// Bytes of the write-ahead log before the checkpoint.
    pub(crate) wal_bytes_before: u64,
    /// Bytes of the write-ahead log after the checkpoint.
    pub(crate) wal_bytes_after: u64,
    /// Pages that the write-ahead log held.
    pub(crate) wal_pages: u64,
    /// How many of these pages were copied into the database.
    pub(crate) checkpointed_pages: u64,
    /// Bytes of the database before the checkpoint.
    pub(crate) database_bytes_before: u64,
    /// Bytes of the database after the checkpoint.
    pub(crate) database_bytes_after: u64,
}

/// The sizes of a state machine's files, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// The database; 0 for memory.
    pub database: u64,
    /// The write-ahead log; `None` for a backend that has none.
    pub(crate) wal: Option<u64>,
}

/// Opens the state machine. The SQLite backend keeps at most `pool_size` read connections.
///
/// # Errors
/// When the file cannot be opened, is no state machine, or is itself a mount point.
pub fn open(prepared: &Prepared, pool_size: u32) -> Result<Arc<StateMachine>, StorageError> {
    Ok(Arc::new(StateMachine::new(open_backend(
        prepared, pool_size,
    )?)))
}

fn open_backend(
    prepared: &Prepared,
    pool_size: u32,
) -> Result<Arc<dyn StorageBackend>, StorageError> {
    let (StorageLocation::Sqlite(path)
    | StorageLocation::Redb(path)
    | StorageLocation::Memory(path)) = prepared.storage();
    if attributes_and_quota::is_mount(path) {
        return Err(StorageError::Mounted(path.to_path_buf()));
    }
    Ok(match prepared.storage() {
        StorageLocation::Sqlite(path) => Arc::new(sqlite::SqliteBackend::open(path, pool_size)?),
        StorageLocation::Redb(path) => Arc::new(redb::RedbBackend::open(path)?),
        StorageLocation::Memory(snapshot) => Arc::new(memory::Memory::open(snapshot)?),
    })
}

/// Removes a snapshot that is not needed, and the journal files that SQLite may have left beside it.
/// SQLite would otherwise replay those files into the next snapshot of the same name.
pub(crate) fn discard_snapshot(snapshot: &Path) -> Result<(), DurableError> {
    names::with_companions(snapshot)
        .iter()
        .try_for_each(|path| durable::remove(path).map(|_| ()))
}
