//! The writer, which makes queued operations durable.
//!
//! The writer takes a group of queued operations, makes them durable with one fdatasync, and calls their
//! `done`. Meanwhile the next group accumulates. A small group that only appends is written to the WAL,
//! if there is one, and is flushed later. Any other group goes into the log's file in one transaction,
//! after the entries that are not yet flushed.
//!
//! A long purge is done in pieces, so that no other operation has to wait for all of it. Each piece
//! is part of a flush, and records how far the purge got. Later operations may become durable
//! before the purge is complete. That does no harm: a purge removes entries at the other end of the
//! log. The exception is a purge beyond the end of the log (`Clear`). It is written in the order of
//! the queue, because entries that overtook it would follow a gap, and such a log does not open.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::disk_interface::Disk;
use super::queue::{Combined, Group, JobResult, LogChange, Operation, WriteQueue};
use super::wal::Wal;
use super::wal_flusher::{FlushBatch, FlusherJob, WalFlusher};
use super::{Done, LogError};
use aspen_base::fs::{durable, names};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::panics::{self, assert_invariant};
use aspen_base::telemetry::{Chain, counters};

/// Pause before the next try, after a WAL could not be made.
const WAL_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The state of the WAL.
enum WalState {
    /// There is no WAL. After a failed attempt to create one, holds the time of the next attempt.
    Absent(Option<Instant>),
    Creating,
    /// The WAL exists, but its mark is not yet in the log's file.
    Created(Wal),
    /// The log's file has the mark, so entries can be written to the WAL.
    Active(Wal),
}

/// Makes the queued operations durable.
pub(super) struct QueueWriter {
    queue: Arc<WriteQueue>,
    flusher: WalFlusher,
    wal_state: WalState,
    /// Changes that are in the WAL and whose flush has not started yet.
    unflushed: Vec<LogChange>,
    /// The number of the last operation that is in the WAL or in the file.
    last_operation: u64,
    /// The committed position when that operation was taken from the queue.
    committed: Option<LogId>,
    /// How many groups were written.
    groups: u64,
    /// The last entry that the running purge has to remove.
    purging: Option<LogId>,
    /// The callbacks that wait for the running purge.
    purge_waiters: Vec<Done>,
    /// The callbacks of the current group's purges, until they join `purge_waiters`. They are in a
    /// field, not in a local variable, so that `fail` can still call them after a panic.
    group_purge_waiters: Vec<Done>,
    /// The callbacks of the current group's other operations; in a field for the same reason.
    group_waiters: VecDeque<Done>,
    closed: bool,
}

impl QueueWriter {
    pub(super) fn new(queue: Arc<WriteQueue>, disk: Arc<dyn Disk>) -> Self {
        Self {
            flusher: WalFlusher::new(Arc::clone(&queue), disk),
            queue,
            wal_state: WalState::Absent(None),
            unflushed: Vec::new(),
            last_operation: 0,
            committed: None,
            groups: 0,
            purging: None,
            purge_waiters: Vec::new(),
            group_purge_waiters: Vec::new(),
            group_waiters: VecDeque::new(),
            closed: false,
        }
    }

    /// Writes until the log is closed. A panic ends the log as an error does: otherwise the callers
    /// that wait for this thread would wait forever.
    pub(super) fn run(mut self) -> Result<(), LogError> {
        panics::contained(|| self.write_until_closed()).unwrap_or_else(|reason| {
            let path = self.queue.file.path.clone();
            let error = LogError::Panic { path, reason };
            self.fail(&error);
            Err(error)
        })
    }

    fn write_until_closed(&mut self) -> Result<(), LogError> {
        self.queue.file.enospc_retry.register_thread();
        if let Err(error) = self.flusher.start_thread() {
            let path = &self.queue.file.path;
            let error = LogError::of("start a thread for", path, error.into());
            self.fail(&error);
        }
        while let Some(group) = self.queue.next_group(self.purging.is_some()) {
            self.commit_group(group);
        }
        self.close()
    }

    /// Writes one group of queued operations. If there is none, runs the flusher's pending job.
    /// Returns whether there was anything to do.
    pub(super) fn write_group(&mut self) -> bool {
        match self.queue.try_next_group(self.purging.is_some()) {
            Some(group) => self.commit_group(group),
            None => return self.flusher.run_pending_job(),
        }
        true
    }

    /// Flushes what is left, and closes the file.
    pub(super) fn close(&mut self) -> Result<(), LogError> {
        if std::mem::replace(&mut self.closed, true) {
            return Ok(());
        }
        self.take_flusher_result(true);
        self.flusher.stop_thread();
        let flushed = self.check_not_failed().and_then(|()| self.flush_the_rest());
        let file = &self.queue.file;
        let closed = file.close();
        let closed = closed.map_err(|error| LogError::of("close", &file.path, error));
        if flushed.is_ok() {
            assert_invariant(self.unflushed.is_empty(), "the file holds the whole log");
            // The file has no mark now, so the WAL is not needed. If the removal fails, the next
            // start removes the WAL.
            let _ = durable::remove_spare(&names::raft_log_wal(&file.path));
        }
        flushed.and(closed)
    }

    fn flush_the_rest(&mut self) -> Result<(), LogError> {
        let committed = self.unflushed_committed();
        let wal_state = std::mem::replace(&mut self.wal_state, WalState::Absent(None));
        if committed.is_some() || matches!(wal_state, WalState::Active(_)) {
            self.write_to_file(Vec::new(), self.last_operation, committed)?;
        }
        Ok(())
    }

    fn commit_group(&mut self, group: Group) {
        assert_invariant(
            self.group_waiters.is_empty() && self.group_purge_waiters.is_empty(),
            "each callback of the last group was called, or waits for the purge",
        );
        assert_invariant(
            self.purging.is_some() || self.purge_waiters.is_empty(),
            "no callback waits for a purge that has ended",
        );
        self.take_flusher_result(false);
        let (mut changes, mut purge) = (Vec::new(), None);
        for Operation { change, done } in group.operations {
            match change {
                LogChange::Purge { upto } => {
                    purge = Some(upto);
                    self.group_purge_waiters.push(done);
                    continue;
                }
                LogChange::Clear { .. } => {
                    (self.purging, purge) = (None, None);
                    self.purge_waiters.append(&mut self.group_purge_waiters);
                    self.group_waiters.extend(self.purge_waiters.drain(..));
                }
                _ => {}
            }
            changes.push(change);
            self.group_waiters.push_back(done);
        }
        let began = Instant::now();
        let for_file = self
            .check_not_failed()
            .and_then(|()| self.write_to_wal(changes, group.committed));
        // Set `purging` only after `write_to_wal`. That call may start a flush that contains only
        // earlier groups. The purge must not be part of that flush, because it may cover entries of
        // this group.
        self.purging = purge.or(self.purging);
        self.purge_waiters.append(&mut self.group_purge_waiters);
        let written = for_file.and_then(|changes| match changes {
            Some(changes) => {
                let committed = group.save_committed.then_some(group.committed);
                self.write_to_file(changes, group.upto, committed)
            }
            None => Ok(()),
        });
        if !self.group_waiters.is_empty() {
            counters::LOG_WRITES.observe(began.elapsed());
        }
        match written {
            Ok(()) => {
                (self.last_operation, self.committed) = (group.upto, group.committed);
                self.queue.mark_durable(group.upto);
                self.groups += 1;
                while let Some(done) = self.group_waiters.pop_front() {
                    done(Ok(()));
                }
                self.schedule_flusher_job();
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Writes `changes` to the WAL, and returns `None` once they are durable. If the WAL cannot
    /// take them, returns all of them: they must then go directly into the log's file.
    fn write_to_wal(
        &mut self,
        changes: Vec<LogChange>,
        committed: Option<LogId>,
    ) -> Result<Option<Vec<LogChange>>, LogError> {
        let WalState::Active(wal) = &mut self.wal_state else {
            return Ok(Some(changes));
        };
        let (first, entries) = match LogChange::combined(&changes) {
            Combined::Nothing => return Ok(None),
            Combined::Appends { first, entries } => (first, entries),
            Combined::Mixed => return Ok(Some(changes)),
        };
        if !wal.accepts(&entries) {
            return Ok(Some(changes));
        }
        if !wal.has_room(&entries) {
            self.rotate()?;
        }
        let WalState::Active(wal) = &mut self.wal_state else {
            return Ok(Some(changes));
        };
        match wal.write(first, &entries, committed) {
            Ok(true) => {
                self.unflushed.extend(changes);
                Ok(None)
            }
            // The disk is full. Write to the log's file instead: that write waits for space.
            Ok(false) => Ok(Some(changes)),
            Err(error) => {
                let path = &self.queue.file.path;
                Err(LogError::of(
                    "write to the write-ahead log of",
                    path,
                    error.into(),
                ))
            }
        }
    }

    /// Writes all unflushed changes into the file, followed by `changes`.
    fn write_to_file(
        &mut self,
        changes: Vec<LogChange>,
        last_operation: u64,
        committed: Option<Option<LogId>>,
    ) -> Result<(), LogError> {
        if matches!(self.wal_state, WalState::Active(_)) {
            self.take_flusher_result(true);
            self.check_not_failed()?;
            assert_invariant(self.flusher.is_idle(), "the other segment is flushed");
        }
        let mark = match &self.wal_state {
            WalState::Created(wal) => Some(wal.mark()),
            WalState::Active(wal) => Some(wal.next_mark()),
            WalState::Absent(_) | WalState::Creating => None,
        };
        let mut all = std::mem::take(&mut self.unflushed);
        all.extend(changes);
        let batch = FlushBatch {
            changes: all,
            last_operation,
            committed,
            purge: self.purging,
            mark,
        };
        let purged = batch.write(&self.queue)?;
        self.wal_state = match std::mem::replace(&mut self.wal_state, WalState::Creating) {
            WalState::Created(wal) => WalState::Active(wal),
            WalState::Active(mut wal) => {
                wal.rotate();
                WalState::Active(wal)
            }
            wal_state => wal_state,
        };
        self.finish_purge(purged);
        Ok(())
    }

    /// Starts the flush of the WAL's current segment, and continues in the other segment.
    fn rotate(&mut self) -> Result<(), LogError> {
        self.take_flusher_result(true);
        self.check_not_failed()?;
        if let WalState::Active(wal) = &mut self.wal_state {
            let batch = FlushBatch {
                changes: std::mem::take(&mut self.unflushed),
                last_operation: self.last_operation,
                // The committed position of the last written group. The current position may refer
                // to an entry that is not part of this flush.
                committed: Some(self.committed),
                purge: self.purging,
                mark: Some(wal.next_mark()),
            };
            wal.rotate();
            self.flusher.submit(FlusherJob::Flush(batch));
        }
        Ok(())
    }

    /// Gives the flusher a job, if one is due.
    fn schedule_flusher_job(&mut self) {
        match &self.wal_state {
            WalState::Absent(until)
                if self.groups >= self.flusher.disk.groups_without_wal()
                    && until.is_none_or(|until| until <= Instant::now()) =>
            {
                self.wal_state = WalState::Creating;
                self.flusher.submit(FlusherJob::CreateWal);
            }
            WalState::Active(_) if self.purging.is_some() && self.flusher.is_idle() => {
                if let Err(error) = self.rotate() {
                    self.fail(&error);
                }
            }
            _ => {}
        }
    }

    /// Takes the flusher's result, if there is one. With `wait`, first waits for a running job.
    fn take_flusher_result(&mut self, wait: bool) {
        match self.flusher.take_result(wait) {
            None => {}
            Some(JobResult::WalCreated(Ok(wal))) => self.wal_state = WalState::Created(wal),
            Some(JobResult::WalCreated(Err(error))) => {
                tracing::debug!(
                    target: "aspen::raft_log",
                    "The Raft log {} cannot create its write-ahead log, and writes more slowly \
                     without it: {}",
                    self.queue.file.path.display(),
                    Chain(&error)
                );
                self.wal_state = WalState::Absent(Some(Instant::now() + WAL_RETRY_INTERVAL));
            }
            Some(JobResult::Flushed(Ok(purged))) => self.finish_purge(purged),
            Some(JobResult::Flushed(Err(error))) => self.fail(&error),
        }
    }

    /// Completes the running purge if `upto` is its last entry.
    fn finish_purge(&mut self, upto: Option<LogId>) {
        if upto.is_some() && upto == self.purging {
            self.purging = None;
            for done in self.purge_waiters.drain(..) {
                done(Ok(()));
            }
        }
    }

    /// The committed position, if it has changed since it was last saved in the file.
    fn unflushed_committed(&self) -> Option<Option<LogId>> {
        let state = self.queue.state();
        state.is_committed_unflushed().then_some(state.committed)
    }

    fn check_not_failed(&self) -> Result<(), LogError> {
        let failed = self.queue.state().failed.clone();
        failed.map_or(Ok(()), Err)
    }

    /// Marks the log as failed. All waiting operations, and all later ones, get the error.
    fn fail(&mut self, error: &LogError) {
        self.purging = None;
        let mut waiting = std::mem::take(&mut self.group_waiters);
        waiting.extend(self.purge_waiters.drain(..));
        waiting.extend(self.group_purge_waiters.drain(..));
        waiting.extend(self.queue.state().fail(error.clone()));
        for done in waiting {
            done(Err(error.clone().into()));
        }
    }
}
