//! The disk space for the writes that a follower has accepted but not applied yet. A measurement of the
//! free space does not show these writes, so the write gate counts them separately.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::raft::timing::REQUEST_TIME;

#[derive(Default)]
pub(super) struct UnappliedWrites {
    appends: VecDeque<Append>,
    bytes: u64,
}

/// The writes of one append request from the leader.
struct Append {
    last_index: u64,
    bytes: u64,
    accepted: Instant,
}

impl UnappliedWrites {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn add(&mut self, last_index: u64, bytes: u64) {
        self.bytes += bytes;
        self.appends.push_back(Append {
            last_index,
            bytes,
            accepted: Instant::now(),
        });
    }

    /// Forgets the writes up to the index `applied`, and returns their bytes. As on a leader, a write is
    /// also forgotten after [`REQUEST_TIME`]. Otherwise it could keep later entries out of the log for
    /// ever: the write may be committed only together with later entries, and a locked or corrupt state
    /// machine applies nothing.
    pub(super) fn release(&mut self, applied: u64) -> u64 {
        let before = self.bytes;
        while let Some(oldest) = self.appends.front()
            && (oldest.last_index <= applied || oldest.accepted.elapsed() >= REQUEST_TIME)
        {
            self.bytes -= oldest.bytes;
            self.appends.pop_front();
        }
        before - self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_counts_until_it_is_applied_but_not_for_ever() {
        let mut writes = UnappliedWrites::default();
        writes.add(5, 100);
        writes.add(9, 20);
        assert_eq!((writes.release(4), writes.bytes()), (0, 120));
        assert_eq!((writes.release(8), writes.bytes()), (100, 20));
        tokio::time::advance(REQUEST_TIME).await;
        assert_eq!((writes.release(8), writes.bytes()), (20, 0));
    }
}
