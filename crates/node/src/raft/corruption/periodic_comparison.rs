//! Compares the data of all members at regular intervals.
//!
//! All members apply the same entries. So at one entry they hold the same data, unless a disk, a program or
//! a person has changed it on one of them. At most once per interval, the leader has all members compute
//! their [digests](crate::raft::storage::digest_at_index) at one entry, and sends them the result.
//!
//! A member computes its digests in a scrub, unless another scrub is running. So a comparison also counts
//! as the member's periodic scrub.
//!
//! In each attempt (at most [`ATTEMPTS`]), every member starts to read all of its data, on a separate
//! thread. A new attempt cancels the reads of the previous one. To limit this load, the leader then pauses
//! at least [`PAUSE_FACTOR`] times as long as its own last complete read took, even if the configured
//! interval is shorter.
//!
//! [`ComparisonTask`] is the leader's part. [`ComparisonState`] is the part of every member.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::raft::context::Context;
use crate::raft::liveness::observe::is_leader;
use crate::raft::storage::digest_at_index::Digests;
use crate::raft::types::addresses;
use crate::store::StorageError;
use aspen_base::protocol::peer::{Call, Comparison, DigestReply, PeerResponse};
use aspen_base::telemetry::storage_failure::{self, Operation};
use aspen_base::telemetry::{Chain, counters, events};

/// The pause until the next comparison is at least this many times the time spent reading the data.
const PAUSE_FACTOR: u32 = 20;
/// The longest delay between a start and the first comparison. A node does not remember comparisons
/// from before its start. If it waited for a whole interval, a cluster whose nodes restart more
/// often than that would never be compared.
pub(crate) const FIRST_DELAY: Duration = Duration::from_hours(1);
/// How often a node that does not lead checks whether it has become the leader.
const LEADERSHIP_POLL: Duration = Duration::from_secs(60);
/// The leader estimates which entry it will apply `LOOKAHEAD` from now, and asks for the digests at
/// that entry. So the request can reach every member before the member applies that entry.
const LOOKAHEAD: Duration = Duration::from_millis(250);
/// The first and the longest interval at which members are polled for their digests.
const DIGEST_POLL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// How long a member may take to answer a poll. The response does not wait for the digests: a member
/// that still reads its data says so.
const CALL_TIME: Duration = Duration::from_secs(5);
/// How many attempts a comparison makes, each at a new entry, if a member misses the requested
/// entry.
const ATTEMPTS: usize = 5;
/// The longest gap between two polls of the same comparison. After a longer gap, a member treats
/// the poll as a new comparison, and reads its data again.
const DIGEST_TASK_EXPIRY: Duration = Duration::from_secs(15);

/// Starts a task that compares the members at most once per `interval`, whenever this node leads.
pub(crate) fn start(
    context: &Context,
    comparison: &ComparisonState,
    interval: Duration,
) -> AbortHandle {
    let comparing = ComparisonTask::new(context, comparison, interval);
    tokio::spawn(comparing.run()).abort_handle()
}

pub(crate) struct ComparisonTask {
    context: Context,
    comparison: ComparisonState,
    interval: Duration,
}

impl ComparisonTask {
    pub(crate) fn new(context: &Context, comparison: &ComparisonState, interval: Duration) -> Self {
        Self {
            context: context.clone(),
            comparison: comparison.clone(),
            interval,
        }
    }

    async fn run(self) {
        if self.interval.is_zero() {
            return;
        }
        let first = Instant::now() + FIRST_DELAY.min(self.interval);
        let mut pause = self.interval;
        loop {
            let last = self.comparison.last_compared();
            let due = last.map_or(first, |last| last + pause);
            if due > Instant::now() {
                sleep_until(due).await;
                continue;
            }
            if !is_leader(&self.context.raft) {
                sleep(LEADERSHIP_POLL.min(self.interval)).await;
                continue;
            }
            if let Some(result) = self.compare().await {
                self.broadcast(result).await;
            }
            self.comparison.restart_interval();
            let shortest_pause = PAUSE_FACTOR * self.comparison.digest_duration();
            pause = self.interval.max(shortest_pause);
        }
    }

    /// The other members and their addresses.
    fn others(&self) -> Vec<(u64, String)> {
        let metrics = self.context.raft.server_metrics();
        let mut members = addresses(&metrics.borrow_watched().membership_config);
        members.remove(&self.context.peers.local().id());
        members.into_iter().collect()
    }

    /// Groups the members by their data. Returns `None` if this node is alone or no longer leads,
    /// or if the result is inconclusive: all compared members agree, but at least one member was
    /// not compared. That member may be the one that differs.
    pub(crate) async fn compare(&self) -> Option<Comparison> {
        if self.others().is_empty() {
            return None;
        }
        for attempt in 1..=ATTEMPTS {
            let applied_before = self.last_applied();
            sleep(LOOKAHEAD).await;
            // Members do not check who asks. They would read their data for a former leader, too.
            if !is_leader(&self.context.raft) {
                return None;
            }
            let applied = self.last_applied();
            let at = applied + (applied - applied_before);
            // The last attempt compares only the members that reach the entry. It can then find a
            // difference, but cannot show that all agree. Otherwise a member that is always far
            // behind would hide every difference.
            if let Some(replies) = self.collect_digests(at, attempt < ATTEMPTS).await {
                let groups = groups(replies);
                let compared = groups.iter().map(Vec::len).sum::<usize>();
                let is_conclusive = groups.len() > 1 || compared > self.others().len();
                return is_conclusive.then_some(Comparison { at, groups });
            }
        }
        None
    }

    fn last_applied(&self) -> u64 {
        let applied = self.comparison.digests().last_applied();
        applied.map_or(0, |id| id.index)
    }

    /// The digests of each member at entry `at`, this node included. Members that do not answer are
    /// left out. Returns `None` if this node no longer leads, or, with `fail_if_entry_missed`, if a
    /// member answers [`DigestReply::NotThere`].
    async fn collect_digests(
        &self,
        at: u64,
        fail_if_entry_missed: bool,
    ) -> Option<Vec<(u64, DigestReply)>> {
        let own = self.context.peers.local().id();
        let mut pending = self.others();
        pending.push((own, String::new()));
        let mut replies = Vec::new();
        let mut pause = DIGEST_POLL.0;
        loop {
            let asked = pending.iter().map(|(id, address)| async move {
                if *id == own {
                    return Some(self.comparison.poll_digests(at));
                }
                match self.request(*id, address, &Call::DigestsAt(at)).await? {
                    PeerResponse::Digests(reply) => Some(reply),
                    _ => None,
                }
            });
            let responses = join_all(asked).await;
            // A member that has sent its digests is not asked again: it would read its data again.
            for (member, response) in std::mem::take(&mut pending).into_iter().zip(responses) {
                match response {
                    Some(DigestReply::Reading) => pending.push(member),
                    Some(DigestReply::NotThere) if fail_if_entry_missed => return None,
                    Some(reply) => replies.push((member.0, reply)),
                    None => {}
                }
            }
            if !is_leader(&self.context.raft) {
                return None;
            }
            if pending.is_empty() {
                return Some(replies);
            }
            sleep(pause).await;
            pause = (2 * pause).min(DIGEST_POLL.1);
        }
    }

    async fn request(&self, id: u64, address: &str, call: &Call) -> Option<PeerResponse> {
        let response = self.context.peers.call(id, address, call, CALL_TIME);
        response.await.ok()
    }

    /// Sends the result to all members, this node included.
    async fn broadcast(&self, result: Comparison) {
        let call = &Call::Compared(result.clone());
        let others = self.others();
        let reply = others
            .iter()
            .map(|(id, address)| self.request(*id, address, call));
        // Failures are ignored: a member that misses this result gets the result of the next
        // comparison.
        drop(join_all(reply).await);
        self.comparison.record_result(result);
    }
}

/// Groups the nodes that hold the same data, the largest group last.
fn groups(replies: Vec<(u64, DigestReply)>) -> Vec<Vec<u64>> {
    let mut by_content = BTreeMap::<_, Vec<u64>>::new();
    for (id, reply) in replies {
        if let DigestReply::Digests(digests) = reply {
            by_content.entry(digests).or_default().push(id);
        }
    }
    let mut groups: Vec<_> = by_content.into_values().collect();
    groups.iter_mut().for_each(|group| group.sort_unstable());
    groups.sort_unstable_by_key(|group| (group.len(), group.first().copied()));
    groups
}

/// This node's digests and the result of the last comparison. Clones share the state.
#[derive(Clone)]
pub(crate) struct ComparisonState(Arc<SharedComparisonState>);

struct SharedComparisonState {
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
    data: Arc<OnceLock<(DigestReply, Duration)>>,
    task: AbortHandle,
}

impl Drop for DigestTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ComparisonState {
    pub(crate) fn new(digests: Digests) -> Self {
        Self(Arc::new(SharedComparisonState {
            digests,
            digest_task: Mutex::default(),
            digest_duration: Mutex::default(),
            last_result: Mutex::default(),
            last_compared: Mutex::default(),
        }))
    }

    pub(crate) fn digests(&self) -> &Digests {
        &self.0.digests
    }

    /// When this node last took part in a comparison or heard of one.
    pub(crate) fn last_compared(&self) -> Option<Instant> {
        *self.0.last_compared.lock()
    }

    /// Postpones the next comparison by a full interval.
    fn restart_interval(&self) {
        *self.0.last_compared.lock() = Some(Instant::now());
    }

    /// Polls for the digests of this node's data at index `at`. The first call starts to compute
    /// them, and cancels a task for another index. A result is returned once and not cached: a
    /// faulty disk can change the data while the index stays the same. Each call postpones this
    /// node's next comparison.
    pub(crate) fn poll_digests(&self, at: u64) -> DigestReply {
        self.restart_interval();
        let mut digest_task = self.0.digest_task.lock();
        let is_same_request = |digest_task: &&mut DigestTask| {
            digest_task.at == at && digest_task.last_polled.elapsed() < DIGEST_TASK_EXPIRY
        };
        if let Some(running) = digest_task.as_mut().filter(is_same_request) {
            running.last_polled = Instant::now();
            let Some((data, digest_duration)) = running.data.get().copied() else {
                return DigestReply::Reading;
            };
            *digest_task = None;
            *self.0.digest_duration.lock() = digest_duration;
            return data;
        }
        let data = Arc::new(OnceLock::new());
        let (digests, slot) = (self.0.digests.clone(), Arc::clone(&data));
        let task = tokio::spawn(async move {
            let result = match digests.compute_at(at, Digests::scrub_if_idle).await {
                Ok(Some((contents, digest_duration))) => {
                    let mut both = [contents.pairs, contents.idempotency];
                    both[1].hash ^= contents.expiry.unwrap_or_default().hash;
                    let data = DigestReply::Digests(both.map(|digest| (digest.rows, digest.hash)));
                    counters::COMPARISONS.observe(digest_duration);
                    (data, digest_duration)
                }
                // `Closed` means that the node is stopping.
                Ok(None) | Err(StorageError::Closed | StorageError::Migrating) => {
                    (DigestReply::NotThere, Duration::ZERO)
                }
                Err(error) if error.corruption().is_some() => {
                    (DigestReply::NotThere, Duration::ZERO)
                }
                Err(error) => {
                    let path = error.path().unwrap_or(&digests.scrubber.data_dir);
                    storage_failure::report(Operation::Comparison, path, &Chain(&error));
                    (DigestReply::NotThere, Duration::ZERO)
                }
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
        DigestReply::Reading
    }

    /// How long this node took to read its data the last time.
    fn digest_duration(&self) -> Duration {
        *self.0.digest_duration.lock()
    }

    /// Stores the result of a comparison. Logs when a difference appears, changes or ends.
    pub(crate) fn record_result(&self, comparison: Comparison) {
        self.restart_interval();
        let before = std::mem::replace(&mut *self.0.last_result.lock(), comparison.clone());
        match (before.groups.len() > 1, comparison.groups.len() > 1) {
            (_, true) if before.groups != comparison.groups => tracing::error!(
                target: "aspen::raft::corruption",
                MESSAGE_ID = events::MEMBERS_DIFFER,
                ASPEN_INDEX = comparison.at,
                "The members hold different data: {}",
                describe(&comparison)
            ),
            (true, false) => tracing::info!(
                target: "aspen::raft::corruption",
                MESSAGE_ID = events::MEMBERS_AGREE,
                ASPEN_INDEX = comparison.at,
                "All members that were compared hold the same data again"
            ),
            _ => {}
        }
    }

    /// Describes the difference that the last comparison found, if any. Ignores the nodes for which
    /// `is_member` is false.
    pub(crate) fn difference(&self, is_member: impl Fn(u64) -> bool) -> Option<String> {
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
    format!(
        "{} differ after applying entry {}",
        groups.join(" and "),
        comparison.at
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_equal_data_form_one_group_and_the_outlier_comes_first() {
        let reply = |keys| DigestReply::Digests([(keys, 7), (0, 0)]);
        let found = groups(vec![(3, reply(5)), (1, reply(5)), (2, reply(6))]);
        assert_eq!(found, [vec![2], vec![1, 3]]);
        assert_eq!(groups(vec![(1, reply(5)), (2, reply(5))]).len(), 1);
    }

    #[test]
    fn a_difference_names_the_groups_of_nodes() {
        let groups = vec![vec![2], vec![1, 3]];
        let comparison = Comparison { at: 9, groups };
        assert_eq!(
            describe(&comparison),
            "node 2 and nodes 1, 3 differ after applying entry 9"
        );
    }
}
