//! This node's part in comparing members: the digests of its data at a log index, and the result of
//! the last comparison ([`periodic_comparison`](super::periodic_comparison)).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::digests::Digests;
use crate::format::peer::{Comparison, HeldData};
use crate::storage::StateMachine;
use crate::telemetry::{counters, events};

/// During a comparison, the leader polls at least this often. A later request belongs to a new
/// comparison, so the data is read again.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// This node's digests and the result of the last comparison. Clones share the state.
#[derive(Clone)]
pub(super) struct ComparisonState(Arc<Inner>);

struct Inner {
    digests: Digests,
    digest_task: Mutex<Option<DigestTask>>,
    /// How long it took to compute the digests that were last reported.
    digest_duration: Mutex<Duration>,
    last_result: Mutex<Comparison>,
    last_compared: Mutex<Option<Instant>>,
}

/// A task that computes the digests of all data at one log index.
struct DigestTask {
    at: u64,
    last_polled: Instant,
    /// The digests, and how long it took to compute them.
    data: Arc<OnceLock<(HeldData, Duration)>>,
    task: AbortHandle,
}

impl Drop for DigestTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ComparisonState {
    pub(super) fn new(machine: &Arc<dyn StateMachine>) -> Self {
        Self(Arc::new(Inner {
            digests: Digests::new(machine),
            digest_task: Mutex::default(),
            digest_duration: Mutex::default(),
            last_result: Mutex::default(),
            last_compared: Mutex::default(),
        }))
    }

    pub(super) fn digests(&self) -> &Digests {
        &self.0.digests
    }

    /// When this node last took part in a comparison or heard of one.
    pub(super) fn last_compared(&self) -> Option<Instant> {
        *self.0.last_compared.lock()
    }

    /// Postpones the next comparison by a full interval.
    pub(super) fn restart_interval(&self) {
        *self.0.last_compared.lock() = Some(Instant::now());
    }

    /// The digests of this node's data at index `at`. The first call starts to compute them, and
    /// cancels a task for another index. A result is returned once and not cached: a faulty disk
    /// can change the data while the index stays the same.
    pub(super) fn at(&self, at: u64) -> HeldData {
        self.restart_interval();
        let mut digest_task = self.0.digest_task.lock();
        let is_same_request = |digest_task: &&mut DigestTask| {
            digest_task.at == at && digest_task.last_polled.elapsed() < MAX_POLL_INTERVAL
        };
        if let Some(running) = digest_task.as_mut().filter(is_same_request) {
            running.last_polled = Instant::now();
            let Some((data, digest_duration)) = running.data.get().copied() else {
                return HeldData::Reading;
            };
            *digest_task = None;
            *self.0.digest_duration.lock() = digest_duration;
            return data;
        }
        let data = Arc::new(OnceLock::new());
        let (digests, slot) = (self.0.digests.clone(), Arc::clone(&data));
        let task = tokio::spawn(async move {
            let result = match digests.at(at).await {
                Ok(Some((contents, digest_duration))) => {
                    let both = [contents.pairs, contents.idempotency];
                    let data = HeldData::Digests(both.map(|digest| (digest.rows, digest.hash)));
                    counters::COMPARISONS.observe(digest_duration);
                    (data, digest_duration)
                }
                _ => (HeldData::NotThere, Duration::ZERO),
            };
            // Only this task sets the slot.
            let _ = slot.set(result);
        });
        let task = task.abort_handle();
        *digest_task = Some(DigestTask {
            at,
            last_polled: Instant::now(),
            data,
            task,
        });
        HeldData::Reading
    }

    /// How long this node took to read its data the last time.
    pub(super) fn digest_duration(&self) -> Duration {
        *self.0.digest_duration.lock()
    }

    /// Stores the result of a comparison. Logs when a difference appears, changes or ends.
    pub(super) fn record_result(&self, comparison: Comparison) {
        self.restart_interval();
        let before = std::mem::replace(&mut *self.0.last_result.lock(), comparison.clone());
        match (before.groups.len() > 1, comparison.groups.len() > 1) {
            (_, true) if before.groups != comparison.groups => tracing::error!(
                MESSAGE_ID = events::MEMBERS_DIFFER,
                ASPEN_INDEX = comparison.at,
                "The members hold different data: {}",
                describe(&comparison)
            ),
            (true, false) => tracing::info!(
                MESSAGE_ID = events::MEMBERS_AGREE,
                ASPEN_INDEX = comparison.at,
                "All members that were compared hold the same data again"
            ),
            _ => {}
        }
    }

    /// Which of these members hold different data, as far as they were compared.
    pub(super) fn difference(&self, is_member: impl Fn(u64) -> bool) -> Option<String> {
        let mut comparison = self.0.last_result.lock().clone();
        for group in &mut comparison.groups {
            group.retain(|id| is_member(*id));
        }
        comparison.groups.retain(|group| !group.is_empty());
        (comparison.groups.len() > 1).then(|| describe(&comparison))
    }
}

/// Names the groups of nodes whose data differs.
fn describe(comparison: &Comparison) -> String {
    let groups = comparison.groups.iter().map(|group| {
        let ids: Vec<_> = group.iter().map(u64::to_string).collect();
        let nodes = if group.len() == 1 { "node" } else { "nodes" };
        format!("{nodes} {}", ids.join(", "))
    });
    let groups: Vec<_> = groups.collect();
    format!("{} differ at entry {}", groups.join(" and "), comparison.at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_the_groups_of_nodes() {
        let groups = vec![vec![2], vec![1, 3]];
        let comparison = Comparison { at: 9, groups };
        assert_eq!(
            describe(&comparison),
            "node 2 and nodes 1, 3 differ at entry 9"
        );
    }
}
