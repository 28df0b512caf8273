//! How long a node has waited for work to complete. `liveness::disk_stall` measures it.

use std::time::Duration;

use crate::raft::timing::{SLOWEST_SYNC, TOO_SLOW};
use aspen_migration::raft_log::work::Work;

/// [`Wait::longest`] remembers a wait for one to two of these periods, so that a slow disk does not look
/// fast between two syncs.
const PERIOD: Duration = Duration::from_secs(5);

/// [`Wait::usual`] remembers a wait for one to two times this many polls in which work has completed. It
/// counts work and not time, because an idle disk shows nothing about its speed.
const SAMPLES: u32 = 25;

/// This node's waits, one for each kind of work.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Waits {
    /// The wait for an operation of the Raft log.
    pub(crate) log: Wait,
    /// Like `log`, but each sync counts as progress, because some operations of the log take two syncs.
    pub(crate) sync: Wait,
    /// The wait for the state machine to apply a batch of entries.
    pub(crate) apply: Wait,
    /// A leader's wait until it applies its next entry. This is what a client waits for, whatever the cause.
    pub(crate) writes: Wait,
    /// A leader's wait for the next commit.
    pub(crate) commit: Wait,
    /// A leader's wait until all entries of `awaited` are committed. This is longer than `commit` if a
    /// backlog is committed only a few entries at a time.
    pub(crate) latency: Wait,
    /// The backlog that `latency` measures. The current backlog replaces it once it is committed.
    awaited: Work,
    /// How long this node has added no data as the leader, and has lacked the disk space or the quorum for it.
    pub(crate) room: Wait,
}

impl Waits {
    /// Records a poll of the `entries` that this node has to commit.
    pub(crate) fn advance_commits(&mut self, entries: Work, passed: Duration) {
        if entries.done >= self.awaited.asked.min(entries.asked) {
            self.awaited = entries;
        }
        self.commit.advance(entries, passed);
        self.latency.advance(self.awaited, passed);
    }

    /// The current wait for this node's own disk: that of the log or of the state machine, whichever is
    /// longer.
    pub(crate) fn for_disk(&self) -> Duration {
        self.log.current.max(self.apply.current)
    }
}

/// How long one kind of work has waited, measured by polling its [`Work`] counters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wait {
    /// For how long work has been pending, and none has completed.
    pub(crate) current: Duration,
    /// What `current` was when work last completed.
    previous: Duration,
    is_pending: bool,
    /// The number of completed operations at the previous poll.
    done: u64,
    /// The longest wait in the previous [`PERIOD`], and the longest in the current one.
    peaks: [Duration; 2],
    /// How much of the current period has passed.
    in_period: Duration,
    /// The longest completed wait among the previous [`SAMPLES`], and among the current ones.
    pub(crate) completed: [Duration; 2],
    samples: u32,
}

impl Wait {
    /// Records a poll. `passed` is the time since the previous poll.
    pub(crate) fn advance(&mut self, work: Work, passed: Duration) {
        self.is_pending = work.asked > work.done;
        if work.done != self.done {
            self.previous = std::mem::take(&mut self.current);
            self.sample(self.previous);
        } else if self.is_pending {
            self.current += passed;
        } else {
            self.current = Duration::ZERO;
        }
        self.done = work.done;
        self.in_period += passed;
        if self.in_period >= PERIOD {
            self.in_period = Duration::ZERO;
            self.peaks = [self.peaks[1], Duration::ZERO];
        }
        self.peaks[1] = self.peaks[1].max(self.current);
    }

    fn sample(&mut self, wait: Duration) {
        self.samples += 1;
        if self.samples == SAMPLES {
            self.samples = 0;
            self.completed = [self.completed[1], Duration::ZERO];
        }
        // A longer wait is an outage, which says nothing about the work after it.
        if wait <= TOO_SLOW {
            self.completed[1] = self.completed[1].max(wait);
        }
    }

    /// The longest wait that the latest work has needed, apart from outages.
    pub(crate) fn usual(&self) -> Duration {
        self.completed[0].max(self.completed[1])
    }

    /// How long the pending work is likely to wait.
    pub(crate) fn expected(&self) -> Duration {
        if self.is_pending {
            self.current.max(self.previous)
        } else {
            Duration::ZERO
        }
    }

    /// The longest recent wait, the current one included.
    pub(crate) fn longest(&self) -> Duration {
        // An old measurement alone must not rule a node out: it may get no work that would correct it.
        let remembered = self.usual().min(SLOWEST_SYNC);
        self.peaks[0].max(self.peaks[1]).max(remembered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_waits_only_if_it_has_pending_work_and_makes_no_progress() {
        let mut wait = Wait::default();
        for (asked, done, current, longest) in [
            // A part that makes progress between polls does not wait, however much work is pending.
            (5, 1, 0, 0),
            (9, 1, 2, 2),
            (12, 1, 4, 4),
            (12, 12, 0, 4),
            (12, 12, 0, 4),
            (13, 12, 2, 4),
            (13, 13, 0, 4),
            (13, 13, 0, 4),
            // The completed wait of 4 s is remembered, but only as `SLOWEST_SYNC`.
            (13, 13, 0, 3),
        ] {
            wait.advance(Work { asked, done }, Duration::from_secs(2));
            let seconds = (wait.current.as_secs(), wait.longest().as_secs());
            assert_eq!(seconds, (current, longest), "{asked}, {done}");
        }
    }

    #[test]
    fn a_slow_disk_counts_as_fast_only_after_fast_work() {
        let (mut wait, second) = (Wait::default(), Duration::from_secs(1));
        wait.advance(Work { asked: 1, done: 0 }, second);
        for _ in 0..1_000 {
            wait.advance(Work { asked: 1, done: 1 }, second);
        }
        assert_eq!(wait.longest(), second);
        for done in 2..2 + 2 * u64::from(SAMPLES) {
            wait.advance(Work { asked: done, done }, second);
        }
        assert_eq!(wait.longest(), Duration::ZERO);
    }
}
