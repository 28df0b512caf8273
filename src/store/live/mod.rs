//! The state machine of a live migration: it serves from `layers` over the redb source until the
//! SQLite copy has caught up, and from that copy afterwards.
//!
//! 1. The copy gets the entries since the source's last one from the Raft log, by the ordinary
//!    `apply`. Nothing is taken from the layers, so the two sides check each other.
//! 2. Between two batches, the copy gets the last entries. If both sides have the same `AppliedCounts`, the
//!    copy takes over: the switch.
//!
//! Invariants: until the switch, `persist` returns nothing, so the log keeps every entry. Locks are
//! taken in the order of the fields.

mod catch_up;
mod layers;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use self::catch_up::{AppliedCounts, WriteThrottle};
use self::layers::Layers;
use super::compaction::{Follower, ReadLog};
use super::disk_reserve::PageGauge;
use super::{
    Applied, Checkpoint, Effect, Query, QueryResult, Range, Scrub, Sizes, StateDigests,
    StateMachine, StorageError,
};
use crate::fs::names::DataDir;
use crate::migration::Prepared;
use crate::migration::live::LiveSource;
use crate::model::entry::Entry;
use crate::model::expiry::Expiries;
use crate::model::idempotency::Recollection;
use crate::model::raft_metadata::LogId;
use crate::redb::check::CommitChoice;

/// Writes wait for the copy once it lacks no more [work](AppliedCounts::work) than this: about 100 puts.
const SWITCH_WORK: u64 = 1 << 20;
/// Bytes of entries in one transaction of the copy. Each small put can add a page or two to its
/// write-ahead log.
const BATCH_BYTES: u64 = 128 << 10;

/// A state machine that serves while it is migrated.
pub struct LiveEngine {
    /// The copy before the switch. After a failure, the next catch-up continues with it.
    copy: Mutex<Option<Successor>>,
    /// Held for a batch, and for the switch.
    applying: Mutex<()>,
    /// `None` after the switch, and once closed.
    layers: RwLock<Option<Layers>>,
    served: Mutex<AppliedCounts>,
    write_throttle: Mutex<WriteThrottle>,
    /// The copy after the switch.
    switched: Arc<OnceLock<Arc<dyn StateMachine>>>,
    source_bytes: u64,
    /// The commit of the source that is served, and so must be copied.
    pub source_commit: CommitChoice,
    pool_size: u32,
}

struct Successor {
    backend: Arc<dyn StateMachine>,
    counts: AppliedCounts,
}

/// What a catch-up needs.
#[derive(Clone, Copy)]
pub struct CatchUp<'a> {
    /// The node's Raft log.
    pub log: ReadLog<'a>,
    /// Ends it with [`StorageError::Closed`].
    pub stop: &'a AtomicBool,
    /// Receives the part of the writes so far that the copy has, from 0 to 1.
    pub progress: &'a dyn Fn(f64),
}

impl LiveEngine {
    /// Serves `source`. The copy will have at most `pool_size` read connections.
    ///
    /// # Errors
    /// When the source is corrupt, or the scratch file cannot be made.
    pub fn open(source: LiveSource, dir: &DataDir, pool_size: u32) -> Result<Self, StorageError> {
        Ok(Self {
            served: Mutex::new(AppliedCounts::new(Applied::from(
                &source.source.metadata()?,
            ))),
            source_bytes: source.source.identity().length,
            source_commit: source.source.commit(),
            layers: RwLock::new(Some(Layers::create(source, dir.changes_path())?)),
            copy: Mutex::default(),
            applying: Mutex::default(),
            write_throttle: Mutex::default(),
            switched: Arc::default(),
            pool_size,
        })
    }

    /// Lets the `prepared` copy of the source catch up, switches to it, and makes it durable.
    ///
    /// # Errors
    /// When the copy or the log fails, or the copy differs. The backend serves on, and the call may
    /// be repeated.
    pub fn switch_to(&self, prepared: &Prepared, how: CatchUp<'_>) -> Result<(), StorageError> {
        if self.is_migrating() {
            let switched = self.catch_up_and_switch(prepared, how);
            *self.write_throttle.lock() = WriteThrottle::default();
            switched?;
        }
        self.persist()?;
        self.discard_layers();
        Ok(())
    }

    /// The [work](AppliedCounts::work) of all writes since the migration began.
    pub(crate) fn work_served(&self) -> u64 {
        self.served.lock().work
    }

    fn catch_up_and_switch(
        &self,
        prepared: &Prepared,
        how: CatchUp<'_>,
    ) -> Result<(), StorageError> {
        let mut slot = self.copy.lock();
        let copy = match &mut *slot {
            _ if self.layers.read().is_none() => return Err(StorageError::Closed),
            Some(copy) => copy,
            None => {
                let backend = super::open(prepared, self.pool_size)?;
                let counts = AppliedCounts::new(backend.applied());
                slot.insert(Successor { backend, counts })
            }
        };
        let began = (Instant::now(), copy.counts.work);
        while self.follow(copy, how, began, false)? > SWITCH_WORK {}
        let _between_batches = self.applying.lock();
        self.follow(copy, how, began, true)?;
        let served = self.served.lock().clone();
        // Reported once. Like a restart, the next attempt trusts the verified copy and the log.
        if std::mem::replace(&mut copy.counts, served) != copy.counts {
            return Err(StorageError::Diverged);
        }
        self.switched.get_or_init(|| Arc::clone(&copy.backend));
        *slot = None;
        Ok(())
    }

    /// Gives the copy what the layers have now. Returns the work that they have got meanwhile.
    fn follow(
        &self,
        copy: &mut Successor,
        how: CatchUp<'_>,
        (began, work_before): (Instant, u64),
        is_last: bool,
    ) -> Result<u64, StorageError> {
        let goal = self.served.lock().clone();
        let mut follower = Follower {
            applied: copy.backend.applied(),
            log: &|range, _| (how.log)(range, BATCH_BYTES),
            stop: how.stop,
        };
        follower.catch_up(goal.applied.last_applied, |entries, _| {
            copy.counts
                .add(entries, &copy.backend.apply_entries(entries)?);
            copy.backend.finish_apply();
            // In the last round, clients wait.
            if !is_last {
                copy.backend.checkpoint_if_due()?;
            }
            let (done, all) = (copy.counts.work, self.served.lock().work);
            self.write_throttle
                .lock()
                .measure(done - work_before, began.elapsed());
            (how.progress)(done as f64 / all.max(1) as f64);
            Ok(())
        })?;
        Ok(self.served.lock().work - goal.work)
    }

    fn discard_layers(&self) {
        let layers = self.layers.write().take();
        layers.into_iter().for_each(Layers::discard);
    }

    /// Asks the side that serves. A read of the layers may outlast the switch: it began before every
    /// write that it misses.
    fn either<T>(
        &self,
        before: impl FnOnce(&Layers) -> Result<T, StorageError>,
        after: impl FnOnce(&dyn StateMachine) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.is_migrating()
            && let Some(layers) = &*self.layers.read()
        {
            return before(layers);
        }
        after(self.sqlite().map_err(|_| StorageError::Closed)?)
    }

    fn sqlite(&self) -> Result<&dyn StateMachine, StorageError> {
        let switched = self.switched.get().map(Arc::as_ref);
        switched.ok_or(StorageError::Migrating)
    }
}

impl StateMachine for LiveEngine {
    fn backend(&self) -> &'static str {
        self.sqlite().map_or("redb", StateMachine::backend)
    }

    fn is_migrating(&self) -> bool {
        self.switched.get().is_none()
    }

    fn relies_on_log(&self) -> bool {
        self.is_migrating()
    }

    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        self.either(|layers| layers.read(query), |sqlite| sqlite.read(query))
    }

    fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        self.either(
            |layers| layers.read(Query::Page(range)),
            |sqlite| sqlite.read_keys(range),
        )
    }

    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        self.either(
            |layers| layers.recall(key, after),
            |sqlite| sqlite.recall(key, after),
        )
    }

    fn expiries(&self) -> Result<Expiries, StorageError> {
        self.either(Layers::expiries, |sqlite| sqlite.expiries())
    }

    fn applied(&self) -> Applied {
        let of_layers = |_| self.served.lock().applied.clone();
        self.sqlite().map_or_else(of_layers, StateMachine::applied)
    }

    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        let _applying = self.applying.lock();
        let on_layers = |layers: &Layers| {
            let outcomes = layers.apply(entries)?;
            let work = self.served.lock().add(entries, &outcomes);
            self.write_throttle.lock().charge(work, Instant::now());
            Ok(outcomes)
        };
        self.either(on_layers, |sqlite| sqlite.apply_entries(entries))
    }

    fn finish_apply(&self) {
        match self.sqlite() {
            Ok(sqlite) => sqlite.finish_apply(),
            Err(_) => self.layers.read().iter().for_each(Layers::shorten_wal),
        }
    }

    fn require_own_content(&self) -> Result<(), StorageError> {
        self.either(Layers::require_own_source, |sqlite| {
            sqlite.require_own_content()
        })
    }

    fn pause(&self) -> Duration {
        let for_catch_up = |_| self.write_throttle.lock().pause(Instant::now());
        self.sqlite().map_or_else(for_catch_up, StateMachine::pause)
    }

    fn persist(&self) -> Result<Option<LogId>, StorageError> {
        self.sqlite().map_or(Ok(None), StateMachine::persist)
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        self.sqlite()?.write_snapshot(to)
    }

    fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        self.sqlite()?.digest(stop, on_view_taken)
    }

    /// The migration gives its copy one.
    fn has_checksum(&self) -> Result<bool, StorageError> {
        self.sqlite().map_or(Ok(true), StateMachine::has_checksum)
    }

    fn has_page_checksums(&self) -> Option<bool> {
        self.sqlite().ok()?.has_page_checksums()
    }

    fn accepted_at(&self) -> Result<Option<u64>, StorageError> {
        self.sqlite().map_or(Ok(None), StateMachine::accepted_at)
    }

    fn scrub(&self, scrub: Scrub<'_>) -> Result<StateDigests, StorageError> {
        self.sqlite()?.scrub(scrub)
    }

    fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        self.sqlite()
            .map_or(Ok(()), StateMachine::checkpoint_if_due)
    }

    fn install_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.sqlite()?.install_snapshot(from)
    }

    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.sqlite()?.install_verified_snapshot(from)
    }

    fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        self.sqlite()?.checkpoint()
    }

    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<bool, StorageError> {
        self.sqlite()?.compact(to, log)
    }

    fn sizes(&self) -> Sizes {
        let (database, wal) = (self.source_bytes, None);
        self.sqlite()
            .map_or(Sizes { database, wal }, StateMachine::sizes)
    }

    fn reclaimable(&self) -> Option<u64> {
        self.sqlite().ok()?.reclaimable()
    }

    fn page_gauge(&self) -> PageGauge {
        let switched = Arc::downgrade(&self.switched);
        let pages = move || Some(switched.upgrade()?.get()?.page_gauge()());
        Box::new(move || pages().unwrap_or_default())
    }

    fn close(&self) -> Result<(), StorageError> {
        let mut copy = self.copy.lock();
        self.discard_layers();
        copy.take().map_or(Ok(()), |copy| copy.backend.close())?;
        self.sqlite().map_or(Ok(()), StateMachine::close)
    }
}
