//! The queue of operations that wait to be written, in order.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;

use super::file::LogFile;
use super::recent_entries::{Encoded, RecentEntries};
use super::wal::Wal;
use super::{Done, LogError};
use crate::raft_log::work::Work;
use aspen_base::model::entry::Vote;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::panics::assert_invariant;

/// The maximum number of entries in a transaction, unless one operation alone has more: about 20 ms
/// of work, so that later operations do not wait long.
const MAX_ENTRIES: usize = 4096;
/// The maximum bytes in a transaction, unless one operation alone has more. The changed pages
/// should fit into half of redb's cache: beyond that, redb writes pages before the commit.
const MAX_BYTES: u64 = 4 << 20;
/// Shortest time between two saves of the committed position in direct writes to the file, where
/// each save writes an extra page. An outdated position does no harm: a restarted node then
/// learns the current one from its leader.
const COMMITTED_SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// A change to be written.
pub(super) enum LogChange {
    /// No change: the operation only waits for the earlier ones.
    Nothing,
    /// Appends entries from an index on.
    Append { first: u64, entries: Vec<Encoded> },
    /// Removes the entries from an index on.
    Truncate { from: u64 },
    /// Removes the entries up to a position within the log.
    Purge { upto: LogId },
    /// Removes all entries; the log continues after this position.
    Clear { upto: LogId },
    /// Sets a metadata record.
    Meta { name: String, value: Vec<u8> },
}

/// A queued change, and the callback that gets its result.
pub(super) struct Operation {
    pub(super) change: LogChange,
    pub(super) done: Done,
}

/// The state that the handles and the writer share.
pub(super) struct WriteQueue {
    pub(super) file: LogFile,
    state: Mutex<QueuedLog>,
    /// Notified when there is work for the writer.
    changed: Condvar,
    /// The number of the last operation that is durable.
    durable: AtomicU64,
}

/// The log with all queued operations included, and the operations that the writer has not taken.
pub(super) struct QueuedLog {
    pub(super) recent: RecentEntries,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The value of `committed` in the file.
    committed_flushed: Option<LogId>,
    /// When `committed` was last saved in the file; `None` if not since the log was opened.
    committed_at: Option<Instant>,
    queue: VecDeque<Operation>,
    /// How many operations were queued so far. Operations are numbered from 1, so this is also the number
    /// of the newest one.
    count: u64,
    pub(super) flusher_state: FlusherState,
    pub(super) closing: bool,
    /// Why nothing can be written any more.
    pub(super) failed: Option<LogError>,
}

/// Whether the flusher is running a job.
pub(super) enum FlusherState {
    Idle,
    Busy,
    /// The job has ended, and the writer has not taken its result yet.
    Finished(JobResult),
}

/// How the flusher's job ended.
pub(super) enum JobResult {
    WalCreated(io::Result<Wal>),
    /// A flush has ended. If the flush completed a purge, holds the last purged entry.
    Flushed(Result<Option<LogId>, LogError>),
}

impl WriteQueue {
    pub(super) fn new(
        file: LogFile,
        recent: RecentEntries,
        vote: Option<Vote>,
        committed: Option<LogId>,
    ) -> Self {
        // The saved committed position may lie beyond the end of this log: a majority may have had
        // entries that were not yet durable on this node. Such a position is ignored.
        let next = recent.next().unwrap_or(0);
        let state = QueuedLog {
            recent,
            vote,
            committed: committed.filter(|id| id.index < next),
            committed_flushed: committed,
            committed_at: None,
            queue: VecDeque::new(),
            count: 0,
            flusher_state: FlusherState::Idle,
            closing: false,
            failed: None,
        };
        Self {
            file,
            state: Mutex::new(state),
            changed: Condvar::new(),
            durable: AtomicU64::new(0),
        }
    }

    /// How many operations were queued, and how many of them are durable.
    pub(super) fn work(&self) -> Work {
        // `done` is read first, so that it is never larger than `asked`.
        let done = self.durable.load(Ordering::Relaxed);
        let asked = self.state().count;
        Work { asked, done }
    }

    /// Records that the first `count` operations are durable.
    pub(super) fn mark_durable(&self, count: u64) {
        assert_invariant(
            count >= self.durable.load(Ordering::Relaxed),
            "operations become durable in order",
        );
        self.durable.store(count, Ordering::Relaxed);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, QueuedLog> {
        self.state.lock()
    }

    /// Calls `change` to update the state in memory, and queues the returned change for writing. If
    /// `change` fails, or the log accepts no more operations, `done` gets the error at once.
    pub(super) fn enqueue(
        &self,
        done: Done,
        change: impl FnOnce(&mut QueuedLog) -> Result<LogChange, LogError>,
    ) {
        let mut state = self.state();
        let open = match (&state.failed, state.closing) {
            (Some(error), _) => Err(error.clone()),
            (None, true) => Err(LogError::Closed),
            (None, false) => Ok(()),
        };
        match open.and_then(|()| change(&mut state)) {
            Ok(change) => {
                state.count += 1;
                state.queue.push_back(Operation { change, done });
                drop(state);
                self.changed.notify_one();
            }
            Err(error) => {
                // `done` may queue another operation, which takes the lock again.
                drop(state);
                done(Err(error.into()));
            }
        }
    }

    /// Signals the writer to finish the queued operations and close the file.
    pub(super) fn begin_closing(&self) {
        self.state().closing = true;
        self.changed.notify_one();
        self.file.enospc_retry.end();
    }

    /// Waits until the writer has work, and takes the next group. The group is empty if the only
    /// work is the flusher's result, or the next step of a running purge (`purging`). Returns
    /// `None` once the log is closing and all work is done.
    pub(super) fn next_group(&self, purging: bool) -> Option<Group> {
        let mut state = self.state();
        loop {
            if state.has_work(purging) {
                return Some(state.take_group());
            }
            if state.closing && !matches!(state.flusher_state, FlusherState::Busy) {
                return None;
            }
            self.wait(&mut state);
        }
    }

    /// Takes the next group to write, if there is work. Does not wait.
    pub(super) fn try_next_group(&self, purging: bool) -> Option<Group> {
        let mut state = self.state();
        state.has_work(purging).then(|| state.take_group())
    }

    /// Waits until an operation is queued, or the flusher has finished its job.
    pub(super) fn wait(&self, state: &mut MutexGuard<'_, QueuedLog>) {
        self.changed.wait(state);
    }

    /// Wakes the writer.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }
}

impl QueuedLog {
    /// The number of the operation that is being queued.
    pub(super) fn next_operation(&self) -> u64 {
        self.count + 1
    }

    fn has_work(&self, purging: bool) -> bool {
        let purge_step_is_due = purging && matches!(self.flusher_state, FlusherState::Idle);
        purge_step_is_due
            || matches!(self.flusher_state, FlusherState::Finished(_))
            || !self.queue.is_empty()
    }

    /// Whether the committed position has changed since it was last saved in the file.
    pub(super) fn is_committed_unflushed(&self) -> bool {
        self.committed != self.committed_flushed
    }

    /// Records that the file holds the first `count` operations, so that their entries may be evicted
    /// from memory. `committed` is the committed position that was saved with them; the outer `None`
    /// means that no position was saved.
    pub(super) fn mark_flushed(&mut self, count: u64, committed: Option<Option<LogId>>) {
        assert_invariant(
            count <= self.count - self.queue.len() as u64,
            "the file holds no operation that is still queued",
        );
        if let Some(committed) = committed {
            self.committed_flushed = committed;
            self.committed_at = Some(Instant::now());
        }
        self.recent.evict(count);
    }

    /// Ends all writing. Returns the `done` of every operation that was still queued.
    pub(super) fn fail(&mut self, error: LogError) -> Vec<Done> {
        self.failed.get_or_insert(error);
        // No operation after the failed one can become durable either.
        self.queue
            .drain(..)
            .map(|operation| operation.done)
            .collect()
    }

    /// Takes as much of the queue as one transaction may hold.
    pub(super) fn take_group(&mut self) -> Group {
        let is_recent = |at: Instant| at.elapsed() < COMMITTED_SAVE_INTERVAL;
        let due = !self.committed_at.is_some_and(is_recent);
        let mut group = Group {
            operations: Vec::new(),
            upto: self.count - self.queue.len() as u64,
            committed: self.committed,
            save_committed: due && self.is_committed_unflushed(),
        };
        let (mut entries, mut bytes) = (0, 0);
        while let Some(next) = self.queue.front() {
            let (more_entries, more_bytes) = next.change.size();
            entries += more_entries;
            bytes += more_bytes;
            let fits = entries <= MAX_ENTRIES && bytes <= MAX_BYTES;
            if !fits && !group.operations.is_empty() {
                break;
            }
            group.operations.extend(self.queue.pop_front());
        }
        group.upto += group.operations.len() as u64;
        group
    }
}

/// The combined effect of a group's changes, which decides whether the group can go into the WAL.
pub(super) enum Combined<'a> {
    Nothing,
    /// The changes only append these `entries`, the first of which has the index `first`.
    Appends {
        first: u64,
        entries: Vec<&'a Encoded>,
    },
    /// At least one change is not an append.
    Mixed,
}

impl LogChange {
    /// Combines the `changes` of a group. Only appends can go into the WAL.
    pub(super) fn combined(changes: &[Self]) -> Combined<'_> {
        let mut combined = Combined::Nothing;
        for change in changes {
            match (change, &mut combined) {
                (Self::Nothing, _) => {}
                (
                    Self::Append { first, entries },
                    Combined::Appends {
                        first: start,
                        entries: all,
                    },
                ) => {
                    assert_invariant(*start + all.len() as u64 == *first, "a record has no gap");
                    all.extend(entries);
                }
                (Self::Append { first, entries }, _) => {
                    combined = Combined::Appends {
                        first: *first,
                        entries: entries.iter().collect(),
                    };
                }
                _ => return Combined::Mixed,
            }
        }
        combined
    }

    /// The number of entries that this change appends, and their bytes.
    fn size(&self) -> (usize, u64) {
        match self {
            Self::Append { entries, .. } => {
                let bytes = entries.iter().map(|entry| entry.len() as u64);
                (entries.len(), bytes.sum())
            }
            _ => (0, 0),
        }
    }
}

/// Operations that are written together.
pub(super) struct Group {
    pub(super) operations: Vec<Operation>,
    /// The number of the last operation.
    pub(super) upto: u64,
    /// The committed position when the group was taken from the queue.
    pub(super) committed: Option<LogId>,
    /// Whether a direct write to the file also saves `committed`.
    pub(super) save_committed: bool,
}
