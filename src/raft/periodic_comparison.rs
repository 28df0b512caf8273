//! Compares the data of all members at regular intervals.
//!
//! All members apply the same entries. So at one entry they hold the same data, unless a disk, a
//! program or a person has changed it on one of them. The leader has all members compute their
//! [digests](super::digests) at one entry, at most once an interval, and sends them the result.
//!
//! Every member reads all of its data once for that, on a thread of its own. However short the
//! interval, it does so for a twentieth of the time at most.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::Raft;
use super::comparison_state::ComparisonState;
use super::leadership_transfer::is_leader;
use super::network::Peers;
use super::types::addresses;
use crate::format::peer::{Answer, Call, Comparison, HeldData};

/// The pause until the next comparison is at least this many times the time spent reading the data.
const PAUSE_FACTOR: u32 = 20;
/// Earlier comparisons are not known after a start. The first one comes after this time at the
/// latest, so that a cluster whose nodes are restarted every day is compared, too.
const FIRST_DELAY: Duration = Duration::from_secs(60 * 60);
/// How often a node that does not lead checks whether it has become the leader.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Members are asked about the entry that the cluster is expected to reach after this time. By then
/// all members have received the request.
const LEAD_TIME: Duration = Duration::from_millis(250);
/// The first and the longest interval at which members are polled for their digests.
const DIGEST_POLL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// How long a member may take to answer. It answers without waiting until it has read its data.
const CALL_TIME: Duration = Duration::from_secs(5);
/// How many entries are tried if a member is not at the requested entry.
const ATTEMPTS: usize = 5;

/// Starts a task that compares the members at most once per `interval`, whenever this node leads.
pub(super) fn start(
    raft: &Raft,
    peers: &Peers,
    comparison: &ComparisonState,
    interval: Duration,
) -> AbortHandle {
    let comparing = ComparisonTask {
        raft: raft.clone(),
        peers: peers.clone(),
        comparison: comparison.clone(),
        interval,
    };
    tokio::spawn(comparing.run()).abort_handle()
}

struct ComparisonTask {
    raft: Raft,
    peers: Peers,
    comparison: ComparisonState,
    interval: Duration,
}

impl ComparisonTask {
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
            if !is_leader(&self.raft) {
                sleep(POLL_INTERVAL.min(self.interval)).await;
                continue;
            }
            if let Some(found) = self.compare().await {
                self.broadcast(found).await;
            }
            self.comparison.restart_interval();
            let shortest_pause = PAUSE_FACTOR * self.comparison.digest_duration();
            pause = self.interval.max(shortest_pause);
        }
    }

    /// The other members and their addresses.
    fn others(&self) -> Vec<(u64, String)> {
        let metrics = self.raft.server_metrics();
        let mut members = addresses(&metrics.borrow_watched().membership_config);
        members.remove(&self.peers.local().id());
        members.into_iter().collect()
    }

    /// Which members hold the same data; `None` if that is not known. They all agree only if all
    /// have answered: a member that does not answer may be the one that differs.
    async fn compare(&self) -> Option<Comparison> {
        if self.others().is_empty() {
            return None;
        }
        for attempt in 1..=ATTEMPTS {
            let before = self.last_applied();
            sleep(LEAD_TIME).await;
            let now = self.last_applied();
            let at = now + (now - before);
            // The last attempt compares only the members that reach the entry: one may always be
            // far behind.
            if let Some(held) = self.collect_digests(at, attempt < ATTEMPTS).await {
                let groups = groups(held);
                let compared = groups.iter().map(Vec::len).sum::<usize>();
                let is_known = groups.len() > 1 || compared > self.others().len();
                return is_known.then_some(Comparison { at, groups });
            }
        }
        tracing::debug!("The members could not be compared: they never reached the same entry");
        None
    }

    fn last_applied(&self) -> u64 {
        let applied = self.comparison.digests().last_applied();
        applied.map_or(0, |id| id.index)
    }

    /// The digests of each member at entry `at`, this node included. With `require_all`, returns
    /// `None` if a member is not at that entry.
    async fn collect_digests(&self, at: u64, require_all: bool) -> Option<Vec<(u64, HeldData)>> {
        let own = self.peers.local().id();
        let mut pending = self.others();
        pending.push((own, String::new()));
        let mut held = Vec::new();
        let mut pause = DIGEST_POLL.0;
        loop {
            let asked = pending.iter().map(|(id, address)| async move {
                if *id == own {
                    return Some(self.comparison.at(at));
                }
                match self.ask(*id, address, &Call::Hold(at)).await? {
                    Answer::Held(held) => Some(held),
                    _ => None,
                }
            });
            let answers = join_all(asked).await;
            // A member that does not answer is left out. A member that has sent its digests is not
            // asked again, because it would read all its data again.
            for (member, answer) in std::mem::take(&mut pending).into_iter().zip(answers) {
                match answer {
                    Some(HeldData::Reading) => pending.push(member),
                    Some(HeldData::NotThere) if require_all => return None,
                    Some(reply) => held.push((member.0, reply)),
                    None => {}
                }
            }
            if !is_leader(&self.raft) {
                return None;
            }
            if pending.is_empty() {
                return Some(held);
            }
            sleep(pause).await;
            pause = (2 * pause).min(DIGEST_POLL.1);
        }
    }

    async fn ask(&self, id: u64, address: &str, call: &Call) -> Option<Answer> {
        self.peers.call(id, address, call, CALL_TIME).await.ok()
    }

    /// Sends the result to all members, this node included.
    async fn broadcast(&self, found: Comparison) {
        let call = &Call::Compared(found.clone());
        let others = self.others();
        let reply = others
            .iter()
            .map(|(id, address)| self.ask(*id, address, call));
        // A member that misses this hears of the next comparison.
        drop(join_all(reply).await);
        self.comparison.record_result(found);
    }
}

/// Groups the nodes that hold the same data, the largest group last.
fn groups(held: Vec<(u64, HeldData)>) -> Vec<Vec<u64>> {
    let mut by_content = BTreeMap::<_, Vec<u64>>::new();
    for (id, held) in held {
        if let HeldData::Digests(digests) = held {
            by_content.entry(digests).or_default().push(id);
        }
    }
    let mut groups: Vec<_> = by_content.into_values().collect();
    groups.iter_mut().for_each(|group| group.sort_unstable());
    groups.sort_unstable_by_key(|group| (group.len(), group.first().copied()));
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_that_hold_the_same_are_one_group_and_the_odd_one_comes_first() {
        let held = |keys| HeldData::Digests([(keys, 7), (0, 0)]);
        let found = groups(vec![(3, held(5)), (1, held(5)), (2, held(6))]);
        assert_eq!(found, [vec![2], vec![1, 3]]);
        assert_eq!(groups(vec![(1, held(5)), (2, held(5))]).len(), 1);
    }
}
