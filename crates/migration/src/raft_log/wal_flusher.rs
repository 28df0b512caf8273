//! Background jobs of the writer: creating the WAL, and flushing one segment of it. They run in
//! parallel with the writer, so that an append normally waits only for the fdatasync of the WAL.
//! The writer waits for a running flush when the other segment is full too, and before it writes
//! directly into the log's file.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use redb::ReadableTable as _;

use super::LogError;
use super::disk_interface::Disk;
use super::file::{LONG_BYTES, Tables, save_committed, save_position};
use super::queue::{FlusherState, JobResult, LogChange, WriteQueue};
use super::wal::{self, MARK, Mark, Wal};
use aspen_base::model::entry::{Entry, LAST_PURGED};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::panics::{self, assert_invariant};
use aspen_base::os::threads;

/// Entries that are purged in one transaction: under a millisecond of work.
const PURGE_STEP: usize = 4096;
/// A step also ends after so many bytes, because redb reads the entries that it removes.
const PURGE_STEP_BYTES: usize = 8 << 20;

/// A job for the flusher.
pub(super) enum FlusherJob {
    CreateWal,
    Flush(FlushBatch),
}

/// The changes that go into the file in one transaction.
pub(super) struct FlushBatch {
    pub(super) changes: Vec<LogChange>,
    /// The number of the last operation that the file holds afterwards.
    pub(super) last_operation: u64,
    /// The committed position, if it is to be saved.
    pub(super) committed: Option<Option<LogId>>,
    /// The last entry that the running purge has to remove.
    pub(super) purge: Option<LogId>,
    /// The mark that the file has afterwards; `None` if the log then has no WAL.
    pub(super) mark: Option<Mark>,
}

impl FlushBatch {
    /// Writes the batch to the file. If this completes the running purge, returns the last purged
    /// entry.
    pub(super) fn write(&self, queue: &WriteQueue) -> Result<Option<LogId>, LogError> {
        let file = &queue.file;
        let corrupt_up_to = *file.corrupt_up_to.lock();
        let ends_corruption = |upto: &LogId| corrupt_up_to.is_some_and(|last| last <= upto.index);
        let is_long = queue.state().recent.exceeds(LONG_BYTES);
        let is_within = |bytes| !queue.state().recent.exceeds(bytes);
        let purge_by_copy = self
            .purge
            .filter(|upto| ends_corruption(upto) || file.copy_pays_up_to().is_some_and(is_within));
        let purge_in_place = self.purge.filter(|_| purge_by_copy.is_none());
        let may_delete = purge_in_place.is_some_and(|upto| file.is_intact_after(upto));
        let written = file.write(is_long, |tables| {
            for change in &self.changes {
                apply(tables, change)?;
            }
            if let Some(committed) = self.committed {
                save_committed(&mut tables.meta, committed)?;
            }
            match self.mark {
                Some(mark) => drop(tables.meta.insert(MARK, &*mark.encode())?),
                None => wal::retire(&mut tables.meta)?,
            }
            match purge_in_place {
                Some(upto) if may_delete => Ok(purge_step(tables, upto)?.then_some(upto)),
                // The corrupt page stays for a scrub to report, and a later purge deletes the entries.
                Some(upto) => {
                    save_position(&mut tables.meta, LAST_PURGED, upto)?;
                    Ok(Some(upto))
                }
                None => Ok(None),
            }
        });
        let mut purged = written.map_err(|error| LogError::of("write to", &file.path, error))?;
        if let Some(upto) = purge_by_copy {
            // If the copy cannot be made, later flushes purge in steps, as usual.
            purged = file.replace_with_entries_after(upto)?.then_some(upto);
            file.corrupt_up_to
                .lock()
                .take_if(|last| *last <= upto.index);
        }
        queue
            .state()
            .mark_flushed(self.last_operation, self.committed);
        Ok(purged)
    }
}

/// Runs jobs, one at a time.
pub(super) struct WalFlusher {
    queue: Arc<WriteQueue>,
    pub(super) disk: Arc<dyn Disk>,
    thread: Option<(Sender<FlusherJob>, JoinHandle<()>)>,
    /// The pending job, if the flusher has no thread.
    job: Option<FlusherJob>,
}

impl WalFlusher {
    pub(super) fn new(queue: Arc<WriteQueue>, disk: Arc<dyn Disk>) -> Self {
        Self {
            queue,
            disk,
            thread: None,
            job: None,
        }
    }

    /// Starts the thread that runs all later jobs.
    pub(super) fn start_thread(&mut self) -> io::Result<()> {
        let (jobs, receiver) = channel::<FlusherJob>();
        let (queue, disk) = (Arc::clone(&self.queue), Arc::clone(&self.disk));
        let work = move || {
            queue.file.enospc_retry.register_thread();
            for job in receiver {
                let result = job.run(&queue, disk.as_ref());
                queue.state().flusher_state = FlusherState::Finished(result);
                queue.wake();
            }
        };
        self.thread = Some((jobs, threads::start("raft-log-file", work)?));
        Ok(())
    }

    /// Starts a job, or stores it for `run_pending_job` if the flusher has no thread. The result of
    /// the previous job must have been taken.
    pub(super) fn submit(&mut self, job: FlusherJob) {
        assert_invariant(self.is_idle(), "at most two epochs are unflushed");
        self.queue.state().flusher_state = FlusherState::Busy;
        self.job = match &self.thread {
            Some((jobs, _)) => jobs.send(job).err().map(|unsent| unsent.0),
            None => Some(job),
        };
    }

    /// Runs the pending job on the caller's thread. Returns whether there was one.
    pub(super) fn run_pending_job(&mut self) -> bool {
        let Some(job) = self.job.take() else {
            return false;
        };
        let result = job.run(&self.queue, self.disk.as_ref());
        self.queue.state().flusher_state = FlusherState::Finished(result);
        true
    }

    /// Waits for the running job and ends the thread.
    pub(super) fn stop_thread(&mut self) {
        if let Some((jobs, thread)) = self.thread.take() {
            drop(jobs);
            // The result of `join` is not needed: the thread reports its results in
            // `flusher_state`.
            let _ = thread.join();
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.queue.state().flusher_state, FlusherState::Idle)
    }

    /// Takes the result of the last job; `None` if no result is waiting. With `wait`, first waits
    /// for a running job.
    pub(super) fn take_result(&mut self, wait: bool) -> Option<JobResult> {
        if wait {
            self.run_pending_job();
        }
        let mut state = self.queue.state();
        while wait && matches!(state.flusher_state, FlusherState::Busy) {
            self.queue.wait(&mut state);
        }
        match std::mem::replace(&mut state.flusher_state, FlusherState::Idle) {
            FlusherState::Finished(result) => Some(result),
            idle_or_busy => {
                state.flusher_state = idle_or_busy;
                None
            }
        }
    }
}

impl FlusherJob {
    fn run(self, queue: &WriteQueue, disk: &dyn Disk) -> JobResult {
        panics::contained(|| self.execute(queue, disk)).unwrap_or_else(|reason| {
            let path = queue.file.path.clone();
            JobResult::Flushed(Err(LogError::Panic { path, reason }))
        })
    }

    fn execute(self, queue: &WriteQueue, disk: &dyn Disk) -> JobResult {
        match self {
            Self::CreateWal => {
                let syncs = Arc::clone(&queue.file.syncs);
                JobResult::WalCreated(Wal::create(&queue.file.path, disk, syncs))
            }
            Self::Flush(batch) => JobResult::Flushed(batch.write(queue)),
        }
    }
}

fn apply(tables: &mut Tables<'_>, change: &LogChange) -> Result<(), redb::Error> {
    match change {
        LogChange::Nothing | LogChange::Purge { .. } => {}
        LogChange::Append { first, entries } => {
            for (index, entry) in (*first..).zip(entries) {
                tables.entries.insert(index, &**entry)?;
            }
        }
        LogChange::Truncate { from } => tables.entries.retain_in(*from.., |_, _| false)?,
        LogChange::Clear { upto } => {
            tables.entries.retain(|_, _| false)?;
            save_position(&mut tables.meta, LAST_PURGED, *upto)?;
        }
        LogChange::Meta { name, value } => {
            tables.meta.insert(name.as_str(), value.as_slice())?;
        }
    }
    Ok(())
}

/// Removes the oldest [`PURGE_STEP`] entries, but none after `upto`, and saves the purged position.
/// Returns whether the purge has reached `upto`.
fn purge_step(tables: &mut Tables<'_>, upto: LogId) -> Result<bool, redb::Error> {
    let mut last = None;
    let mut bytes = 0;
    for entry in tables.entries.range(..=upto.index)?.take(PURGE_STEP) {
        let (index, entry) = entry?;
        (last, bytes) = (Some(index.value()), bytes + entry.value().len());
        if bytes >= PURGE_STEP_BYTES {
            break;
        }
    }
    // To save the purged position, this step needs the log id of the last entry that it removes. If
    // that entry cannot be read, the step removes everything up to `upto`, whose id is known.
    let mut position = upto;
    if let Some(last) = last.filter(|last| *last < upto.index)
        && let Some(bytes) = tables.entries.get(last)?
        && let Ok(entry) = Entry::decode(bytes.value())
        && entry.log_id.index == last
    {
        position = entry.log_id;
    }
    tables.entries.retain_in(..=position.index, |_, _| false)?;
    save_position(&mut tables.meta, LAST_PURGED, position)?;
    Ok(position.index >= upto.index)
}
