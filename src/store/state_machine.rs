//! The state machine that a node serves from, whatever its backend.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::backend::{BackendFile, BackendWal, StorageBackend};
use super::disk_reserve::PageGauge;
use super::live::{Layers, LiveState};
use super::{
    Applied, Checkpoint, Effect, PairPage, Query, QueryResult, Range, ReadLog, Scrub, Sizes,
    StateDigests, StorageError, full_scan, snapshot_file,
};
use crate::config::values::Backend;
use crate::model::checksum::Coverage;
use crate::model::entry::Entry;
use crate::model::expiry::Expiries;
use crate::model::idempotency::Recollection;
use crate::model::raft_metadata::LogId;

/// A state machine. Its methods may block on the disk, unless they say otherwise. Many threads may
/// call them at once, but only one thread at a time may call `apply_entries` or `install_snapshot`.
pub struct StateMachine {
    /// Set from the start, or else by the switch of the live migration.
    pub(super) backend: Arc<OnceLock<Arc<dyn StorageBackend>>>,
    /// Serves for as long as `backend` is not set.
    pub(super) live: Option<LiveState>,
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
    pub(super) fn migrating(&self) -> Option<&LiveState> {
        self.live.as_ref().filter(|_| self.is_migrating())
    }

    fn file(&self) -> Option<&dyn BackendFile> {
        self.serving().ok()?.file()
    }

    fn wal(&self) -> Option<&dyn BackendWal> {
        self.file()?.wal()
    }

    /// Asks the layers of a live migration, or else the backend. A read of the layers may outlast the
    /// switch. It is still linearizable, because it began before every write that it misses.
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

    /// Like [`get`](Self::get) or [`scan`](Self::scan), with the position and the ttls of that view.
    pub fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        self.either(|layers| layers.read(query), |backend| backend.read(query))
    }

    /// A page for a caller that needs only its keys. The values may be empty, and the ttls missing.
    pub(crate) fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        self.either(
            |layers| layers.read(Query::Page(range)),
            |backend| backend.read_keys(range),
        )
    }

    /// All keys with a ttl.
    pub(crate) fn expiries(&self) -> Result<Expiries, StorageError> {
        self.either(Layers::expiries, |backend| backend.expiries())
    }

    /// The record of the idempotency key `key`, and the records after the index `after`, in one view.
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

    /// Applies entries in their order, in one transaction that also updates `last_applied`. Reads
    /// that begin afterwards see the changes. Returns the outcome of each entry, with the keys that it has changed.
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

    /// Does the work that can wait until the clients of an [`apply_entries`](Self::apply_entries) have their
    /// responses. Call it before the next `apply_entries`.
    pub(crate) fn finish_apply(&self) {
        if let Some(live) = self.migrating() {
            live.layers.read().iter().for_each(Layers::shorten_wal);
        } else if let Some(wal) = self.wal() {
            wal.finish_apply();
        }
    }

    /// Checks that no other program has overwritten the file. The redb and memory backends do not
    /// implement this check.
    ///
    /// # Errors
    /// [`StorageError::Overwritten`].
    pub(crate) fn require_own_content(&self) -> Result<(), StorageError> {
        self.either(Layers::require_own_source, |_| {
            self.wal().map_or(Ok(()), BackendWal::require_own_content)
        })
    }

    /// How long to wait before the next [`apply_entries`](Self::apply_entries), so that a write-ahead log that
    /// cannot be emptied at the moment does not grow without bound. Does not access the disk.
    pub(crate) fn pause(&self) -> Duration {
        match self.migrating() {
            Some(live) => live.pause(),
            None => self.wal().map_or(Duration::ZERO, BackendWal::pause),
        }
    }

    /// Makes the entries that were applied before the call durable, and returns the last entry that
    /// is certainly durable. Applying continues meanwhile. Returns `None` if no entry is known to
    /// be durable; the memory backend always does.
    ///
    /// # Errors
    /// When the disk fails or is full.
    pub(crate) fn persist(&self) -> Result<Option<LogId>, StorageError> {
        self.file().map_or(Ok(None), BackendFile::persist)
    }

    /// Whether applied entries are durable in the Raft log alone, whatever
    /// [`persist`](Self::persist) does. Does not access the disk.
    pub(crate) fn relies_on_log(&self) -> bool {
        self.file().is_none()
    }

    /// Whether a live migration has not switched yet. Until then, all that concerns the whole data
    /// fails with [`StorageError::Migrating`]. Does not access the disk.
    pub(crate) fn is_migrating(&self) -> bool {
        self.backend.get().is_none()
    }

    /// Writes the live data into the empty file at `to`, as a closed SQLite database, whatever the
    /// backend. Reading and applying continue meanwhile. The file is not fsynced. Returns the
    /// applied state of the snapshot.
    ///
    /// # Errors
    /// When the disk fails or is full; the caller must then remove the file.
    pub(crate) fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        self.serving()?.write_snapshot(to)
    }

    /// Computes the digests of one consistent view, in bounded memory, and holds that view only as
    /// long as it takes to read all of it once. Reading and applying continue meanwhile.
    /// `on_view_taken` is called as soon as the view is taken: entries that are applied after that
    /// do not change the digests.
    ///
    /// # Errors
    /// When the file cannot be read; [`StorageError::Closed`] once `stop` is true or the state
    /// machine is closed.
    pub fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        full_scan::digest(self.serving()?, stop, on_view_taken)
    }

    /// Whether the file has a checksum of all its rows. If not, it needs a [`scrub`](Self::scrub).
    /// True during a live migration, because the migration stores a checksum in its copy.
    pub(crate) fn has_checksum(&self) -> Result<bool, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.is_none_or(|it| it.checksum().coverage == Coverage::Whole))
    }

    /// Whether each page of the SQLite database has a checksum; `None` for another backend. If not,
    /// [`compact`](Self::compact) adds them. Does not access the disk.
    pub(crate) fn has_page_checksums(&self) -> Option<bool> {
        self.file()?.has_page_checksums()
    }

    /// The index of the last applied entry when an operator last accepted the rows, here or on the
    /// node whose copy this is. The entries up to it may lead to other rows.
    pub(crate) fn accepted_at(&self) -> Result<Option<u64>, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.and_then(|it| it.accepted_at()))
    }

    /// Like [`digest`](Self::digest), but reads the disk, also checks the structure of the file, and gives it a
    /// checksum if it has none. Only one thread at a time may call it.
    ///
    /// # Errors
    /// As `digest`, and when the checksum cannot be written.
    pub fn scrub(&self, scrub: Scrub<'_>) -> Result<StateDigests, StorageError> {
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

    /// Like [`install_snapshot`](Self::install_snapshot), for a file whose structure and rows the
    /// caller has just verified. They need not be read again.
    ///
    /// # Errors
    /// As `install_snapshot`.
    pub(crate) fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.serving()?.install_verified_snapshot(from)
    }

    /// Moves the write-ahead log into the database and truncates it; `None` for
    /// a backend that has none.
    ///
    /// # Errors
    /// When the disk fails, or readers use the write-ahead log for too long.
    pub(crate) fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        self.serving()?;
        self.wal().map(BackendWal::checkpoint).transpose()
    }

    /// Returns once no checkpoint is due, or one has been tried. For a caller that applies faster
    /// than checkpoints can follow.
    ///
    /// # Errors
    /// When the disk fails or is full.
    pub(crate) fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        self.wal().map_or(Ok(()), BackendWal::checkpoint_if_due)
    }

    /// Replaces its file with one that holds the live data only, made in the empty file at `to`.
    /// Reading and applying continue meanwhile, apart from a moment at the end. The Raft log must not
    /// be purged during the call. Returns false for a backend without a file. Afterwards, `to` may
    /// name the former file.
    ///
    /// # Errors
    /// When the disk fails or has no room for the copy, or another program has the file open. The
    /// content stays the same in any case, and the caller must remove the file at `to`.
    pub(crate) fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<bool, StorageError> {
        let compacted = self.serving()?.file().map(|file| file.compact(to, log));
        Ok(compacted.transpose()?.is_some())
    }

    /// The current sizes of its files.
    pub(crate) fn sizes(&self) -> Sizes {
        match self.migrating() {
            Some(live) => Sizes {
                database: live.source_bytes,
                wal: None,
            },
            None => self.file().map(BackendFile::sizes).unwrap_or_default(),
        }
    }

    /// The bytes in its file that hold nothing, and that [`compact`](Self::compact) gives back;
    /// `None` if that is not known.
    pub(crate) fn reclaimable(&self) -> Option<u64> {
        self.file()?.reclaimable()
    }

    /// Tells `disk_reserve` by how much its files can still grow.
    pub(crate) fn page_gauge(&self) -> PageGauge {
        if let Some(file) = self.file() {
            return file.page_gauge();
        }
        // A live migration gets its file at the switch.
        let backend = Arc::downgrade(&self.backend);
        let pages = move || Some(backend.upgrade()?.get()?.file()?.page_gauge()());
        Box::new(move || pages().unwrap_or_default())
    }

    /// Moves the write-ahead log, if there is one, into the database, and closes the file. Reads
    /// fail afterwards. The memory backend saves nothing, and still answers `get` and `scan`.
    ///
    /// # Errors
    /// When the file cannot be written; nothing durable is lost by it.
    pub fn close(&self) -> Result<(), StorageError> {
        self.live.as_ref().map_or(Ok(()), LiveState::close)?;
        self.serving().map_or(Ok(()), StorageBackend::close)
    }
}
