//! The state machine that a node serves from, whatever its backend.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::backend::{BackendBuffer, BackendFile, BackendWal, StorageBackend};
use super::disk_reserve::PageGauge;
use super::live::{CatchUp, Layers, LiveState};
use super::{
    Applied, Checkpoint, Effect, PairPage, Query, QueryResult, Range, ReadLog, Scrub, Sizes,
    StateDigests, StorageError, full_scan, snapshot_file,
};
use crate::store::eviction::Recollection;
use aspen_base::config::values::Backend;
use aspen_base::fs::names::DataDir;
use aspen_base::model::checksum::Coverage;
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::migration::Prepared;
use aspen_migration::migration::live::LiveSource;
use aspen_migration::redb::check::CommitChoice;

/// A state machine. Its methods may block on the disk, unless they say otherwise. Many threads may
/// call them at once, but only one thread at a time may apply or buffer entries, or install a snapshot.
pub struct StateMachine {
    /// Set when the state machine is opened. During a live migration it is empty until the switch.
    backend: Arc<OnceLock<Arc<dyn StorageBackend>>>,
    /// The live migration, which serves while `backend` is empty. `None` if the state machine was not
    /// opened for a live migration.
    live: Option<LiveState>,
}

impl StateMachine {
    pub(super) fn new(backend: Arc<dyn StorageBackend>) -> Self {
        Self {
            backend: Arc::new(backend.into()),
            live: None,
        }
    }

    /// The backend, or [`StorageError::Migrating`] before the switch of a live migration.
    fn serving(&self) -> Result<&dyn StorageBackend, StorageError> {
        self.backend
            .get()
            .map(Arc::as_ref)
            .ok_or(StorageError::Migrating)
    }

    /// The live migration, before its switch.
    fn migrating(&self) -> Option<&LiveState> {
        self.live.as_ref().filter(|_| self.is_migrating())
    }

    fn file(&self) -> Option<&dyn BackendFile> {
        self.serving().ok()?.file()
    }

    fn wal(&self) -> Option<&dyn BackendWal> {
        self.serving().ok()?.wal()
    }

    fn buffer(&self) -> Option<&dyn BackendBuffer> {
        self.serving().ok()?.buffer()
    }

    /// Calls `on_layers` before the switch of a live migration, and `on_backend` otherwise. A read of the
    /// layers may still be running after the switch. That read is linearizable, because it began before
    /// every write that it misses.
    fn either<T>(
        &self,
        on_layers: impl FnOnce(&Layers) -> Result<T, StorageError>,
        on_backend: impl FnOnce(&dyn StorageBackend) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if let Some(live) = self.migrating()
            && let Some(layers) = &*live.layers.read()
        {
            return on_layers(layers);
        }
        on_backend(self.serving().map_err(|_| StorageError::Closed)?)
    }

    /// The backend that serves. During a live migration that is redb, until the switch.
    pub fn backend(&self) -> Backend {
        self.serving().map_or(Backend::Redb, StorageBackend::kind)
    }

    /// The values of keys, in one consistent view, in the order of the keys. The list ends once the
    /// values total 1 MiB: the caller asks again for the other keys.
    pub fn get(&self, keys: &[String]) -> Result<Vec<Option<String>>, StorageError> {
        Ok(self.read(Query::Keys(keys))?.values)
    }

    /// A page of pairs, all read at the same moment.
    pub fn scan(&self, range: &Range) -> Result<PairPage, StorageError> {
        Ok(self.read(Query::Page(range))?.page)
    }

    /// Like [`get`](Self::get) or [`scan`](Self::scan), but also returns the last applied index and the
    /// TTLs, all from one view.
    pub fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        self.either(|layers| layers.read(query), |backend| backend.read(query))
    }

    /// A page for a caller that needs only the keys. The values may be empty, and the TTLs missing.
    pub(crate) fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        self.either(
            |layers| layers.read(Query::Page(range)),
            |backend| backend.read_keys(range),
        )
    }

    /// All keys that have a TTL.
    pub(crate) fn expiries(&self) -> Result<Expiries, StorageError> {
        self.either(Layers::expiries, |backend| backend.expiries())
    }

    /// Reads three records of idempotent writes in one view: the record of the idempotency key `key`, the
    /// oldest record after the log index `after`, and the newest record.
    pub(crate) fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        self.either(
            |layers| layers.recall(key, after),
            |backend| backend.recall(key, after),
        )
    }

    /// How far the state machine has applied the log. Does not access the disk.
    pub fn applied(&self) -> Applied {
        match self.migrating() {
            Some(live) => live.applied(),
            None => self
                .serving()
                .map(StorageBackend::applied)
                .unwrap_or_default(),
        }
    }

    /// Flushes, and applies entries in their order, in one transaction that also updates `last_applied`.
    /// Reads that begin afterwards see the changes. Returns the [`Effect`] of each entry.
    ///
    /// # Errors
    /// When the disk fails, is full ([`StorageError::is_full`]) or another process holds a lock
    /// ([`StorageError::locked`]); nothing was applied.
    pub(crate) fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        let Some(live) = self.migrating() else {
            return self.serving()?.apply_entries(entries);
        };
        let _excludes_the_switch = live.applying.lock();
        self.either(
            |layers| live.apply(layers, entries),
            |backend| backend.apply_entries(entries),
        )
    }

    /// Like [`apply_entries`](Self::apply_entries), but may leave the changes in a write buffer. Reads see
    /// them there, and the file gets them with the next [`flush`](Self::flush). If the buffer is full, or
    /// its last flush has failed, this call flushes first.
    pub(crate) fn buffer_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        match self.buffer() {
            Some(buffer) => buffer.buffer_entries(entries),
            None => self.apply_entries(entries),
        }
    }

    /// Like [`buffer_entries`](Self::buffer_entries), but does nothing and returns `None` unless that is
    /// quick. Does not access the disk.
    pub(crate) fn buffer_at_once(&self, entries: &[Entry]) -> Option<Vec<Effect>> {
        self.buffer()?.buffer_at_once(entries)
    }

    /// Whether applied entries wait for a [`flush`](Self::flush). Does not access the disk.
    pub(crate) fn has_buffered(&self) -> bool {
        self.buffer().is_some_and(BackendBuffer::has_buffered)
    }

    /// Writes the entries that were buffered before the call to the file, in one transaction. Applying
    /// continues meanwhile.
    ///
    /// # Errors
    /// As [`apply_entries`](Self::apply_entries). The entries stay in the buffer.
    pub(crate) fn flush(&self) -> Result<(), StorageError> {
        self.buffer().map_or(Ok(()), BackendBuffer::flush)
    }

    /// Flushes for an operation that says which entry it has reached, and that must also work on a file
    /// which takes no write. The node's own flush reports the error.
    fn try_to_flush(&self) {
        let _ = self.flush();
    }

    /// Does the work that can wait until the clients of a batch have their responses. Call it before the
    /// next batch.
    pub(crate) fn finish_apply(&self) {
        if let Some(live) = self.migrating() {
            live.layers.read().iter().for_each(Layers::shorten_wal);
        }
    }

    /// Checks that no other program has overwritten the SQLite database, or the source of a live
    /// migration. The redb and memory backends do not implement this check.
    ///
    /// # Errors
    /// [`StorageError::Overwritten`].
    pub(crate) fn require_own_content(&self) -> Result<(), StorageError> {
        self.either(Layers::require_own_source, |_| {
            self.wal().map_or(Ok(()), BackendWal::require_own_content)
        })
    }

    /// How long to wait before the next [`apply_entries`](Self::apply_entries). The pause limits the
    /// growth of the write-ahead log while a snapshot or a digest pins it, and lets the copy of a live
    /// migration catch up. Does not access the disk.
    pub(crate) fn pause(&self) -> Duration {
        match self.migrating() {
            Some(live) => live.pause(),
            None => self.wal().map_or(Duration::ZERO, BackendWal::pause),
        }
    }

    /// Makes the entries that were applied before the call durable, unless they cannot be flushed, and
    /// returns the last entry that is certainly durable. Applying continues meanwhile. Returns `None` if
    /// no entry is known to be durable, which is always so for the memory backend and before the switch
    /// of a live migration.
    pub(crate) fn persist(&self) -> Result<Option<LogId>, StorageError> {
        self.try_to_flush();
        self.file().map_or(Ok(None), BackendFile::persist)
    }

    /// Whether only the Raft log keeps applied entries durable, even after [`persist`](Self::persist).
    /// True for the memory backend, and before the switch of a live migration. Does not access the disk.
    pub(crate) fn relies_on_log(&self) -> bool {
        self.file().is_none()
    }

    /// Whether a live migration has not switched yet. Until the switch, snapshots, digests, scrubs,
    /// manual checkpoints and compactions fail with [`StorageError::Migrating`]. Does not access the
    /// disk.
    pub(crate) fn is_migrating(&self) -> bool {
        self.backend.get().is_none()
    }

    /// Writes the live data into the empty file at `to`, as a closed SQLite database, whatever the
    /// backend. Reading and applying continue meanwhile. The file is not fsynced. Returns the
    /// applied state of the snapshot.
    ///
    /// # Errors
    /// When the disk fails or is full, or the flush fails; the caller must then remove the file.
    pub(crate) fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        self.flush()?;
        self.serving()?.write_snapshot(to)
    }

    /// Computes the digests of one consistent view, in bounded memory, and holds that view only as
    /// long as it takes to read all of it once. Reading and applying continue meanwhile.
    /// `on_view_taken` is called as soon as the view is taken: entries that are applied after that
    /// do not change the digests.
    ///
    /// # Errors
    /// When the flush fails or the file cannot be read; [`StorageError::Closed`] once `stop` is true or the state
    /// machine is closed.
    pub fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        self.flush()?;
        full_scan::digest(self.serving()?, stop, on_view_taken)
    }

    /// Whether the file's row checksum covers all rows. If not, the file needs a [`scrub`](Self::scrub).
    /// True for the memory backend, and during a live migration, because the migration stores a row
    /// checksum in its copy.
    pub(crate) fn has_checksum(&self) -> Result<bool, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.is_none_or(|it| it.checksum().coverage == Coverage::Whole))
    }

    /// Whether each page of the SQLite database has a checksum; `None` for another backend.
    /// [`compact`](Self::compact) adds page checksums to a database without them. Does not access the
    /// disk.
    pub(crate) fn has_page_checksums(&self) -> Option<bool> {
        self.file()?.has_page_checksums()
    }

    /// The last applied index at the time when an operator last accepted the rows as they were, on this
    /// node or on the node that this file was copied from. Replaying the Raft log up to that index may
    /// produce different rows. `None` if the rows were never accepted.
    pub(crate) fn accepted_at(&self) -> Result<Option<u64>, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.and_then(|it| it.accepted_at()))
    }

    /// Like [`digest`](Self::digest), but checks what is on the disk, not only what is in the page cache.
    /// Also checks the structure of the file, and stores a row checksum if the file has none. Only one
    /// thread at a time may scrub.
    ///
    /// # Errors
    /// As `digest`, and when the row checksum cannot be written.
    pub fn scrub(&self, scrub: Scrub<'_>) -> Result<StateDigests, StorageError> {
        self.try_to_flush();
        full_scan::scrub(self.serving()?, scrub, &|| self.pause())
    }

    /// Replaces the content of the state machine with the snapshot at `from`. Afterwards that file
    /// is gone, and the new content is durable. A crash leaves the old content or the new one. The
    /// SQLite backend keeps its own records of migrations.
    ///
    /// # Errors
    /// When `from` is no state machine, or the disk fails. The old content stays, unless the disk
    /// fails after the rename.
    pub(crate) fn install_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        snapshot_file::check(from, self.serving()?.closing())?;
        self.install_verified_snapshot(from)
    }

    /// Like [`install_snapshot`](Self::install_snapshot), but skips the check of the file's structure and
    /// rows, because the caller has just verified them.
    pub(crate) fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.serving()?.install_verified_snapshot(from)
    }

    /// Flushes, moves the write-ahead log into the database and truncates it; `None` for a backend that
    /// has none.
    ///
    /// # Errors
    /// When the disk fails, or readers use the write-ahead log for too long.
    pub(crate) fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        self.serving()?;
        // The checkpoint runs in any case, because it may free the space that the flush needs.
        let flushed = self.flush();
        let checkpoint = self.wal().map(BackendWal::checkpoint).transpose()?;
        flushed.map(|()| checkpoint)
    }

    /// Runs a checkpoint on the caller's thread, if one is due. For a caller that applies entries faster
    /// than the checkpointing thread can follow.
    pub(crate) fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        self.wal().map_or(Ok(()), BackendWal::checkpoint_if_due)
    }

    /// Copies the live data into the empty file at `to`, and replaces the state machine's file with that
    /// copy. Reading and applying continue meanwhile, apart from a moment at the end. The Raft log must
    /// not be purged during the call. Returns false for a backend without a file. Afterwards, `to` may
    /// name the old file.
    ///
    /// # Errors
    /// When the disk fails or has no room for the copy, or another program has the file open. The
    /// content stays the same in any case, and the caller must remove the file at `to`.
    pub(crate) fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<bool, StorageError> {
        let compacted = self.serving()?.file().map(|file| file.compact(to, log));
        Ok(compacted.transpose()?.is_some())
    }

    /// The current sizes of the state machine's files.
    pub(crate) fn sizes(&self) -> Sizes {
        match self.migrating() {
            Some(live) => Sizes {
                database: live.source_bytes,
                wal: None,
            },
            None => self.file().map(BackendFile::sizes).unwrap_or_default(),
        }
    }

    /// The unused bytes in the file, which [`compact`](Self::compact) would free; `None` if unknown.
    pub(crate) fn reclaimable(&self) -> Option<u64> {
        self.file()?.reclaimable()
    }

    /// A function from which `disk_reserve` learns by how much the state machine's files can still grow.
    pub(crate) fn page_gauge(&self) -> PageGauge {
        if let Some(file) = self.file() {
            return file.page_gauge();
        }
        // A live migration has no backend file before the switch, so the gauge looks for one on each
        // call.
        let backend = Arc::downgrade(&self.backend);
        let pages = move || Some(backend.upgrade()?.get()?.file()?.page_gauge()());
        Box::new(move || pages().unwrap_or_default())
    }

    /// Flushes, moves the write-ahead log, if there is one, into the database, and closes the file. Reads
    /// fail afterwards. The memory backend saves nothing, and still answers `get` and `scan`.
    ///
    /// # Errors
    /// When the file cannot be written; nothing durable is lost by it.
    pub fn close(&self) -> Result<(), StorageError> {
        self.live.as_ref().map_or(Ok(()), LiveState::close)?;
        self.serving().map_or(Ok(()), StorageBackend::close)
    }
}

/// The steps of a live migration.
impl StateMachine {
    /// Serves the redb `source` while it is migrated. The copy will have at most `pool_size` read
    /// connections.
    ///
    /// # Errors
    /// When the source is corrupt, or the scratch file cannot be made.
    pub fn open_live(
        source: LiveSource,
        dir: &DataDir,
        pool_size: u32,
    ) -> Result<Self, StorageError> {
        let live = LiveState::open(source, dir, pool_size)?;
        Ok(Self {
            backend: Arc::default(),
            live: Some(live),
        })
    }

    /// The commit of the source that a live migration serves, and so must copy. `None` if this state
    /// machine was not opened for a live migration.
    #[must_use]
    pub fn source_commit(&self) -> Option<CommitChoice> {
        self.live.as_ref().map(|live| live.source_commit)
    }

    /// Lets the `prepared` copy of the source catch up, switches to the copy, and makes the copy durable.
    ///
    /// # Errors
    /// When the copy or the log fails, or the copy differs. The node goes on serving, and the call may
    /// be repeated.
    pub fn switch_to(&self, prepared: &Prepared, how: CatchUp<'_>) -> Result<(), StorageError> {
        if let Some(live) = self.migrating() {
            live.switch_to(prepared, how, &self.backend)?;
        }
        self.persist()?;
        self.live.iter().for_each(LiveState::discard_layers);
        Ok(())
    }

    /// The work of all writes since the live migration began.
    pub(crate) fn work_served(&self) -> u64 {
        self.live.as_ref().map_or(0, LiveState::work_served)
    }
}
