//! A simulated disk for the Raft log. Writes take time, and a power cut loses unsynced data: each
//! write since the last sync survives completely, partly or not at all.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aspen::internal::raft_log::{Disk, DiskFile, ManualWriter};
use aspen::internal::redb::LockedFile;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use redb::{BackendError, StorageBackend};
use tokio::runtime::Handle;
use tokio::time::sleep;

/// What a disk writes as a whole.
const SECTOR: usize = 512;

/// Milliseconds from a request to write until it is durable, mostly.
pub(crate) const QUICK: Range<u64> = 0..4;

/// How often a blocked write checks whether the disk still hangs.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A disk completes nothing for `length` at the start of each `period`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stalls {
    pub(crate) length: Duration,
    pub(crate) period: Duration,
}

impl Stalls {
    fn is_stalled(self) -> bool {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        now.as_millis() % self.period.as_millis() < self.length.as_millis()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SimulatedDisk(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    rng: StdRng,
    /// Milliseconds that a write takes.
    latency: Range<u64>,
    /// Reports a sync as done without doing it.
    lies: bool,
    /// Does not answer.
    hangs: bool,
    stalls: Option<Stalls>,
    /// Counts the starts of its machine. Files that an earlier start opened no longer work.
    generation: u64,
    on: bool,
    /// The log and its write-ahead log.
    files: Vec<Arc<LockedFile>>,
    /// Whether a writer task is running.
    writing: bool,
    /// Since the last sync, in order.
    unsynced: Vec<Write>,
}

#[derive(Debug)]
struct Write {
    file: Arc<LockedFile>,
    offset: u64,
    before: Vec<u8>,
    after: Vec<u8>,
}

/// The backend that redb uses. It fails after a kill or a power cut.
#[derive(Debug)]
struct Attached {
    disk: SimulatedDisk,
    file: Arc<LockedFile>,
    generation: u64,
}

impl SimulatedDisk {
    pub(crate) fn new(seed: u64, lies: bool) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: StdRng::seed_from_u64(seed),
            latency: QUICK,
            lies,
            hangs: false,
            stalls: None,
            generation: 0,
            on: true,
            files: Vec::new(),
            writing: false,
            unsynced: Vec::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// How long a write takes from now on, in milliseconds.
    pub(crate) fn set_latency(&self, milliseconds: Range<u64>) {
        self.state().latency = milliseconds;
    }

    /// Makes the disk hang, or ends the hang.
    pub(crate) fn set_hung(&self, hangs: bool) {
        self.state().hangs = hangs;
    }

    /// Makes the disk erratic from now on.
    pub(crate) fn set_stalls(&self, stalls: Stalls) {
        self.state().stalls = Some(stalls);
    }

    fn is_blocked(&self) -> bool {
        let state = self.state();
        state.hangs || state.stalls.is_some_and(Stalls::is_stalled)
    }

    /// The machine's process is killed: nothing more is written.
    pub(crate) fn kill(&self) {
        let mut state = self.state();
        state.on = false;
        state.files.clear();
    }

    /// The machine's power is cut.
    pub(crate) fn cut_power(&self) {
        let mut state = self.state();
        state.on = false;
        if std::mem::take(&mut state.files).is_empty() {
            return;
        }
        let writes = std::mem::take(&mut state.unsynced);
        for write in writes.iter().rev() {
            write.file.write(write.offset, &write.before).unwrap();
        }
        for write in &writes {
            let sectors = write.after.len().div_ceil(SECTOR);
            let written = match state.rng.random_range(0..3) {
                0 => 0..0,
                1 => 0..sectors,
                _ => {
                    let first = state.rng.random_range(0..=sectors);
                    first..state.rng.random_range(first..=sectors)
                }
            };
            let (from, to) = (written.start * SECTOR, written.end * SECTOR);
            let part = &write.after[from.min(write.after.len())..to.min(write.after.len())];
            let at = write.offset + from as u64;
            write.file.write(at, part).unwrap();
        }
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn replace(&self) {
        self.state().unsynced.clear();
    }

    async fn write_with(self, writer: ManualWriter, generation: u64) {
        loop {
            let pause = {
                let mut state = self.state();
                let latency = state.latency.clone();
                Duration::from_millis(state.rng.random_range(latency))
            };
            sleep(pause).await;
            while self.is_blocked() {
                sleep(POLL_INTERVAL).await;
            }
            let there = writer.write();
            let mut state = self.state();
            if state.generation != generation {
                return;
            }
            if !there {
                state.writing = false;
                return;
            }
        }
    }
}

impl Disk for SimulatedDisk {
    fn attach(&self, part: DiskFile, file: LockedFile) -> Box<dyn StorageBackend> {
        let file = Arc::new(file);
        let mut state = self.state();
        if part == DiskFile::Log {
            state.generation += 1;
            (state.on, state.writing) = (true, false);
            state.files.clear();
        }
        // Unsynced writes of the previous process stay: they are in the page cache.
        state.files.push(Arc::clone(&file));
        Box::new(Attached {
            disk: self.clone(),
            file,
            generation: state.generation,
        })
    }

    fn on_queued(&self, writer: ManualWriter) {
        let mut state = self.state();
        // A node that is being killed may ask for more outside of its runtime.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        if state.on && !state.writing {
            state.writing = true;
            runtime.spawn(self.clone().write_with(writer, state.generation));
        }
    }
}

impl Attached {
    /// Fails once the power is gone.
    fn powered(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        match state.on && state.generation == self.generation {
            true => Ok(state),
            false => Err(io::Error::other("there is no power")),
        }
    }
}

impl StorageBackend for Attached {
    fn len(&self) -> Result<u64, BackendError> {
        drop(self.powered()?);
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        drop(self.powered()?);
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        drop(self.powered()?);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.powered()?;
        if !state.lies {
            let others = |write: &Write| !Arc::ptr_eq(&write.file, &self.file);
            state.unsynced.retain(others);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.powered()?;
        let mut before = vec![0; data.len()];
        self.file.read(offset, &mut before)?;
        self.file.write(offset, data)?;
        state.unsynced.push(Write {
            file: Arc::clone(&self.file),
            offset,
            before,
            after: data.to_vec(),
        });
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }
}
