//! The node's storage: the Raft log ([`log`]) and the state machine behind it, which is SQLite,
//! legacy redb, or memory; or a [`LiveEngine`], which goes from redb to SQLite while it serves.
//!
//! [`open`] accepts only the result of [`migration::prepare`](crate::migration::prepare), so that
//! data which should have been migrated cannot be opened by mistake.
//!
//! Guarantees:
//!
//! - The log is durable before an entry counts as appended. The state machine on disk may lag
//!   behind, but is never torn: rows and `last_applied` change in one transaction. Changes that a
//!   crash undoes are applied again from the log.
//! - So the log may be purged only up to the entry that [`StateMachine::persist`] has returned.
//! - Applying never fails because of a request's content: limits were enforced before the request
//!   entered the log. Applying fails only because of the disk, a corrupt file or another process,
//!   and then no part of the batch is visible.
//! - A file has a running checksum, which changes in the same transaction. No snapshot, digest or
//!   compaction of rows that do not match it succeeds.

pub mod disk_reserve;

mod adapter;
mod apply;
mod backend;
mod compaction;
mod digest;
mod error;
mod fault;
mod live;
mod memory;
mod pagination;
mod redb;
mod running_checksum;
mod snapshot_file;
mod sqlite;
#[cfg(test)]
mod tests;
mod view;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub use self::apply::Effect;
pub(crate) use self::compaction::Follower;
pub use self::compaction::ReadLog;
pub use self::digest::Scrub;
pub(crate) use self::digest::digest_file;
use self::disk_reserve::PageGauge;
pub use self::error::StorageError;
pub(crate) use self::fault::Fault;
pub use self::live::{CatchUp, LiveEngine};
pub use self::snapshot_file::inspect_snapshot;
pub(crate) use self::snapshot_file::verify_snapshot;
pub(crate) use self::snapshot_file::write as write_snapshot;
pub(crate) use self::sqlite::failed_pages::without_row_check;
pub(crate) use self::sqlite::lock_holders::require_unused;
pub use self::view::{Query, QueryResult};
use crate::fs::durable::{self, DurableError};
use crate::fs::{attributes_and_quota, names};
use crate::migration::{Prepared, StorageLocation};
use crate::model::digest::RowsDigest;
use crate::model::entry::{Entry, Outcome};
use crate::model::expiry::Expiries;
use crate::model::idempotency::Recollection;
use crate::model::raft_metadata::{LogId, StoredMembership};

/// How far a state machine has applied the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last applied entry; `None` before the first.
    pub last_applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// The cluster's id, once it has agreed on one.
    pub cluster: Option<String>,
    /// The cluster's [feature level](crate::model::compatibility).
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
    /// Keys and values.
    pub pairs: RowsDigest,
    /// Idempotent writes that are remembered.
    pub idempotency: RowsDigest,
    /// The ttls; `None` if no key has one.
    pub expiry: Option<RowsDigest>,
}

/// Pairs in the byte order of their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PairPage {
    /// Keys and values.
    pub pairs: Vec<(String, String)>,
    /// Whether there are more after the last pair.
    pub more: bool,
}

/// What a checkpoint of SQLite's write-ahead log did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Bytes of the write-ahead log before the checkpoint.
    pub wal_bytes_before: u64,
    /// Bytes of the write-ahead log after the checkpoint.
    pub wal_bytes_after: u64,
    /// Pages that the write-ahead log held.
    pub wal_pages: u64,
    /// How many of these pages were copied into the database.
    pub checkpointed_pages: u64,
    /// Bytes of the database before the checkpoint.
    pub database_bytes_before: u64,
    /// Bytes of the database after the checkpoint.
    pub database_bytes_after: u64,
}

/// The sizes of a state machine's files, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The database; 0 for memory.
    pub database: u64,
    /// The write-ahead log; `None` for a backend that has none.
    pub wal: Option<u64>,
}


/// A state machine. Its methods may block on the disk, unless they say otherwise. Many threads may
/// call them at once, but only one thread at a time may call `apply` or `install_snapshot`.
pub trait StateMachine: Send + Sync {
    /// The backend's name, as in the configuration.
    fn backend(&self) -> &'static str;

    /// The values of keys, in one consistent view, in the order of the keys. The list ends once the
    /// values total 1 MiB: the caller asks again for the other keys.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn get(&self, keys: &[String]) -> Result<Vec<Option<String>>, StorageError> {
        Ok(self.read(Query::Keys(keys))?.values)
    }

    /// A page of pairs, all read at the same moment.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn scan(&self, range: &Range) -> Result<PairPage, StorageError> {
        Ok(self.read(Query::Page(range))?.page)
    }

    /// Like [`get`](Self::get) or [`scan`](Self::scan), with the position and the ttls of that view.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError>;

    /// A page for a caller that needs only its keys. The values may be empty, and the ttls missing.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError>;

    /// All keys with a ttl.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn expiries(&self) -> Result<Expiries, StorageError>;

    /// The record of the idempotency key `key`, and the records after the index `after`, in one view.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError>;

    /// How far the state machine has applied the log. Does not access the disk.
    fn applied(&self) -> Applied;

    /// Applies entries in their order, in one transaction that also updates `last_applied`. Reads
    /// that begin afterwards see the changes.
    ///
    /// # Errors
    /// When the disk fails, is full ([`StorageError::is_full`]) or another process holds a lock
    /// ([`StorageError::locked`]); nothing was applied.
    fn apply(&self, entries: &[Entry]) -> Result<Vec<Outcome>, StorageError> {
        let effects = self.apply_entries(entries)?.into_iter();
        Ok(effects.map(|effect| effect.outcome).collect())
    }

    /// Like [`apply`](Self::apply), and also tells which keys have changed.
    ///
    /// # Errors
    /// As `apply`.
    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError>;

    /// Does the work that can wait until the clients of an [`apply`](Self::apply) have their
    /// responses. Call it before the next `apply`.
    fn finish_apply(&self);

    /// Checks that no other program has overwritten the file. The redb and memory backends do not
    /// implement this check.
    ///
    /// # Errors
    /// [`StorageError::Overwritten`].
    fn require_own_content(&self) -> Result<(), StorageError>;

    /// How long to wait before the next [`apply`](Self::apply), so that a write-ahead log that
    /// cannot be emptied at the moment does not grow without bound. Does not access the disk.
    fn pause(&self) -> Duration;

    /// Makes the entries that were applied before the call durable, and returns the last entry that
    /// is certainly durable. Applying continues meanwhile. Returns `None` if no entry is known to
    /// be durable; the memory backend always does.
    ///
    /// # Errors
    /// When the disk fails or is full.
    fn persist(&self) -> Result<Option<LogId>, StorageError>;

    /// Whether applied entries are durable in the Raft log alone, whatever
    /// [`persist`](Self::persist) does. Does not access the disk.
    fn relies_on_log(&self) -> bool;

    /// Whether a live migration has not switched yet. Until then, all that concerns the whole data
    /// fails with [`StorageError::Migrating`]. Does not access the disk.
    fn is_migrating(&self) -> bool {
        false
    }

    /// Writes the live data into the empty file at `to`, as a closed SQLite database, whatever the
    /// backend. Reading and applying continue meanwhile. The file is not fsynced. Returns the
    /// applied state of the snapshot.
    ///
    /// # Errors
    /// When the disk fails or is full; the caller must then remove the file.
    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError>;

    /// Computes the digests of one consistent view, in bounded memory, and holds that view only as
    /// long as it takes to read all of it once. Reading and applying continue meanwhile.
    /// `on_view_taken` is called as soon as the view is taken: entries that are applied after that
    /// do not change the digests.
    ///
    /// # Errors
    /// When the file cannot be read; [`StorageError::Closed`] once `stop` is true or the state
    /// machine is closed.
    fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError>;

    /// Whether the file has a checksum of all its rows. If not, it needs a [`scrub`](Self::scrub).
    ///
    /// # Errors
    /// When the file cannot be read.
    fn has_checksum(&self) -> Result<bool, StorageError>;

    /// Whether each page of the SQLite database has a checksum; `None` for another backend. If not,
    /// [`compact`](Self::compact) adds them. Does not access the disk.
    fn has_page_checksums(&self) -> Option<bool>;

    /// The index of the last applied entry when an operator last accepted the rows, here or on the
    /// node whose copy this is. The entries up to it may lead to other rows.
    ///
    /// # Errors
    /// When the file cannot be read.
    fn accepted_at(&self) -> Result<Option<u64>, StorageError>;

    /// Like [`digest`](Self::digest), but reads the disk, also checks the structure of the file, and gives it a
    /// checksum if it has none. Only one thread at a time may call it.
    ///
    /// # Errors
    /// As `digest`, and when the checksum cannot be written.
    fn scrub(&self, scrub: Scrub<'_>) -> Result<StateDigests, StorageError>;

    /// Replaces the content of the state machine with the snapshot at `from`. Afterwards that file
    /// is gone, and the new content is durable. A crash leaves the old content or the new one. The
    /// SQLite backend keeps its own records of migrations.
    ///
    /// # Errors
    /// When `from` is no state machine, or the disk fails. The old content stays, unless the disk
    /// fails after the rename.
    fn install_snapshot(&self, from: &Path) -> Result<Applied, StorageError>;

    /// Like [`install_snapshot`](Self::install_snapshot), for a file whose structure and rows the
    /// caller has just verified. They need not be read again.
    ///
    /// # Errors
    /// As `install_snapshot`.
    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError>;

    /// Moves the write-ahead log into the database and truncates it; `None` for
    /// a backend that has none.
    ///
    /// # Errors
    /// When the disk fails, or readers use the write-ahead log for too long.
    fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError>;

    /// Returns once no checkpoint is due, or one has been tried. For a caller that applies faster
    /// than checkpoints can follow.
    ///
    /// # Errors
    /// When the disk fails or is full.
    fn checkpoint_if_due(&self) -> Result<(), StorageError>;

    /// Replaces its file with one that holds the live data only, made in the empty file at `to`.
    /// Reading and applying continue meanwhile, apart from a moment at the end. The Raft log must not
    /// be purged during the call. Returns false for a backend without a file. Afterwards, `to` may
    /// name the former file.
    ///
    /// # Errors
    /// When the disk fails or has no room for the copy, or another program has the file open. The
    /// content stays the same in any case, and the caller must remove the file at `to`.
    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<bool, StorageError>;

    /// The current sizes of its files.
    fn sizes(&self) -> Sizes;

    /// The bytes in its file that hold nothing, and that [`compact`](Self::compact) gives back;
    /// `None` if that is not known.
    fn reclaimable(&self) -> Option<u64>;

    /// Tells [`disk_reserve`] by how much its files can still grow.
    fn page_gauge(&self) -> PageGauge;

    /// Moves the write-ahead log, if there is one, into the database, and closes the file. Reads
    /// fail afterwards. The memory backend saves nothing, and still answers `get` and `scan`.
    ///
    /// # Errors
    /// When the file cannot be written; nothing durable is lost by it.
    fn close(&self) -> Result<(), StorageError>;
}

/// Opens the state machine. The SQLite backend keeps at most `pool_size` read connections.
///
/// # Errors
/// When the file cannot be opened, is no state machine, or is itself a mount point.
pub fn open(prepared: &Prepared, pool_size: u32) -> Result<Arc<dyn StateMachine>, StorageError> {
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

/// Removes a snapshot that is not needed, and the files that SQLite may have left beside it: SQLite
/// would replay them into the next snapshot of this name.
///
/// # Errors
/// When a file cannot be removed.
pub fn discard_snapshot(snapshot: &Path) -> Result<(), DurableError> {
    names::with_companions(snapshot)
        .iter()
        .try_for_each(|path| durable::remove(path).map(|_| ()))
}
