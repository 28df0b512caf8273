//! The state machine during a live migration, which keeps the node serving while its redb file (the
//! *source*) is copied to SQLite.
//!
//! The source does not change. New writes go into a scratch file, and reads merge the two *layers*. Once
//! the SQLite copy of the source is ready, it takes over in two steps:
//!
//! 1. The copy replays the entries after the source's last entry from the Raft log, through the ordinary
//!    `apply`. It takes nothing from the layers, so the layers and the copy check each other.
//! 2. Writes wait while the copy replays the last entries. If the layers and the copy then have the same
//!    `AppliedCounts`, the copy becomes the backend. This is the *switch*.
//!
//! Submodules:
//!
//! - `layers`: the source and the scratch file, read and written as one state machine.
//! - `catch_up`: compares the two sides, and slows down writes so that the copy can catch up.
//!
//! Invariants:
//!
//! - Until the switch, `persist` returns `None`, so the Raft log keeps every entry that the source lacks.
//! - The locks of `LiveState` are taken in the order of its fields.

mod catch_up;
mod layers;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{FairMutex, Mutex, RwLock};

use self::catch_up::{AppliedCounts, WriteThrottle};
pub(super) use self::layers::Layers;
use super::backend::StorageBackend;
use super::compaction::{ReadLog, Replayer};
use super::{Applied, Effect, StorageError};
use aspen_base::fs::names::DataDir;
use aspen_base::model::entry::Entry;
use aspen_migration::migration::Prepared;
use aspen_migration::migration::live::LiveSource;
use aspen_migration::redb::check::CommitChoice;

/// The last round, during which writes wait, begins once the copy is no more than this much
/// [work](AppliedCounts::work) behind: about 100 puts.
const SWITCH_WORK: u64 = 1 << 20;
/// Bytes of entries in one transaction of the copy. Batches are small, because each small put can add a
/// page or two to the copy's write-ahead log.
const BATCH_BYTES: u64 = 128 << 10;

/// The state of a live migration, which serves in place of a backend until the switch.
pub(super) struct LiveState {
    /// The SQLite copy, from the first catch-up until the switch. After a failure, the next catch-up
    /// continues with the same copy.
    copy: Mutex<Option<Successor>>,
    /// Held while a batch is applied, and during the switch, so that the switch falls between two
    /// batches.
    pub(super) applying: FairMutex<()>,
    /// `None` after the switch, and once closed.
    pub(super) layers: RwLock<Option<Layers>>,
    /// What the layers have applied.
    served: Mutex<AppliedCounts>,
    write_throttle: Mutex<WriteThrottle>,
    /// The length of the redb file.
    pub(super) source_bytes: u64,
    /// The commit of the source that is served, and so must be copied.
    pub(super) source_commit: CommitChoice,
    pool_size: u32,
}

/// The SQLite copy, while it catches up.
struct Successor {
    backend: Arc<dyn StorageBackend>,
    counts: AppliedCounts,
}

/// What a catch-up needs.
#[derive(Clone, Copy)]
pub struct CatchUp<'a> {
    /// The node's Raft log.
    pub log: ReadLog<'a>,
    /// Ends the catch-up with [`StorageError::Closed`] once it is true.
    pub stop: &'a AtomicBool,
    /// Receives the fraction of the writes so far that the copy has applied, from 0 to 1.
    pub progress: &'a dyn Fn(f64),
}

impl LiveState {
    pub(super) fn open(
        source: LiveSource,
        dir: &DataDir,
        pool_size: u32,
    ) -> Result<Self, StorageError> {
        let applied = Applied::from(&source.source.metadata()?);
        Ok(Self {
            served: Mutex::new(AppliedCounts::new(applied)),
            source_bytes: source.source.identity().length,
            source_commit: source.source.commit(),
            layers: RwLock::new(Some(Layers::create(source, dir.changes_path())?)),
            copy: Mutex::default(),
            applying: FairMutex::default(),
            write_throttle: Mutex::default(),
            pool_size,
        })
    }

    /// The [work](AppliedCounts::work) of all writes since the migration began.
    pub(super) fn work_served(&self) -> u64 {
        self.served.lock().work
    }

    /// Lets the `prepared` copy catch up, and puts its backend into `serving`. Whether that succeeds or
    /// fails, writes are no longer throttled afterwards.
    pub(super) fn switch_to(
        &self,
        prepared: &Prepared,
        how: CatchUp<'_>,
        serving: &OnceLock<Arc<dyn StorageBackend>>,
    ) -> Result<(), StorageError> {
        let switched = self.catch_up_and_switch(prepared, how, serving);
        *self.write_throttle.lock() = WriteThrottle::default();
        switched
    }

    /// Replays the Raft log into the copy, compares the copy with the layers, and switches by putting the
    /// copy's backend into `serving`.
    fn catch_up_and_switch(
        &self,
        prepared: &Prepared,
        how: CatchUp<'_>,
        serving: &OnceLock<Arc<dyn StorageBackend>>,
    ) -> Result<(), StorageError> {
        let mut slot = self.copy.lock();
        let copy = match &mut *slot {
            _ if self.layers.read().is_none() => return Err(StorageError::Closed),
            Some(copy) => copy,
            None => {
                let backend = super::open_backend(prepared, self.pool_size)?;
                slot.insert(Successor {
                    counts: AppliedCounts::new(backend.applied()),
                    backend,
                })
            }
        };
        let began = (Instant::now(), copy.counts.work);
        while self.follow(copy, how, began, false)? > SWITCH_WORK {}
        let _between_batches = self.applying.lock();
        self.follow(copy, how, began, true)?;
        let served = self.served.lock().clone();
        let diverged = copy.counts != served;
        // Report a divergence only once. The next attempt trusts the verified copy and the Raft log, as a
        // restart would.
        copy.counts = served;
        if diverged {
            return Err(StorageError::Diverged);
        }
        serving.get_or_init(|| Arc::clone(&copy.backend));
        *slot = None;
        Ok(())
    }

    /// One round of the catch-up: replays the entries that the layers have applied so far into the copy.
    /// Returns the work that the layers have applied during the round.
    fn follow(
        &self,
        copy: &mut Successor,
        how: CatchUp<'_>,
        (began, work_before): (Instant, u64),
        is_last: bool,
    ) -> Result<u64, StorageError> {
        let goal = self.served.lock().clone();
        let mut replayer = Replayer {
            applied: copy.backend.applied(),
            log: &|range, _| (how.log)(range, BATCH_BYTES),
            stop: how.stop,
        };
        replayer.catch_up(goal.applied.last_applied, |entries, _| {
            copy.counts
                .add(entries, &copy.backend.apply_entries(entries)?);
            // Clients wait during the last round, so it runs no checkpoint.
            if let Some(wal) = copy.backend.wal().filter(|_| !is_last) {
                wal.checkpoint_if_due()?;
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

    pub(super) fn discard_layers(&self) {
        let layers = self.layers.write().take();
        layers.into_iter().for_each(Layers::discard);
    }

    /// How far the layers have applied the log.
    pub(super) fn applied(&self) -> Applied {
        self.served.lock().applied.clone()
    }

    /// Applies a batch to the `layers`, and adds the batch to `served` and to the write throttle. The
    /// caller holds `applying`.
    pub(super) fn apply(
        &self,
        layers: &Layers,
        entries: &[Entry],
    ) -> Result<Vec<Effect>, StorageError> {
        let effects = layers.apply(entries)?;
        let work = self.served.lock().add(entries, &effects);
        self.write_throttle.lock().charge(work, Instant::now());
        Ok(effects)
    }

    /// How long the next batch must wait, so that the copy can catch up.
    pub(super) fn pause(&self) -> Duration {
        self.write_throttle.lock().pause(Instant::now())
    }

    /// Closes the layers, and a copy that has not taken over.
    pub(super) fn close(&self) -> Result<(), StorageError> {
        let mut copy = self.copy.lock();
        self.discard_layers();
        copy.take().map_or(Ok(()), |copy| copy.backend.close())
    }
}
