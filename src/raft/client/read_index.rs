//! Which entry has to be applied before a read (ReadIndex).
//!
//! It is the last entry that the leader knows to be committed, provided that no later leader had
//! been elected when the read began. The leader checks this with answers that a majority of the
//! voters has sent since then, in one of three ways:
//!
//! - *Heartbeats.* openraft has at most one in flight to each voter. So a read that arrives while
//!   one is in flight waits for up to two round trips.
//! - *Piggybacked votes.* A follower sends its last vote with its read request. In a cluster of
//!   three, that follower and the leader are a majority, so no other node is asked.
//! - *Queried votes.* If heartbeats have not confirmed the read within [`HEAD_START`], the leader
//!   asks the other voters for their last vote. If the last read took longer than that, it asks at
//!   once. Many such queries may be in flight.
//!
//! **Why votes are enough.** Assume that a later leader had been elected when the read began. Then a
//! majority had voted for it. Two majorities have a voter in common, so one of the voters that now
//! report their last vote had voted for it. Votes only grow, and no vote leaves a node before it is
//! saved (`log_storage`). So that voter names the later leader, or one after it. If no voter in a
//! majority does, there was no later leader. Every entry that was committed when the read began was
//! then committed by this leader or an earlier one, and the index covers it. No clock matters.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::{LinearizerOption, ReadPolicy};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{Confirmation, LeaderClient};
use crate::format::entry::Vote;
use crate::format::peer::{Answer, Call, LAST_VOTE_PROTOCOL};
use crate::format::raft_metadata::LogId;
use crate::raft::election_timing::READERS_LEASE;
use crate::raft::network::{CONNECT_TIME, Link};
use crate::raft::types::{to_log_id, to_vote};
use crate::raft::{REQUEST_TIME, RequestError};

/// How long a read on the leader waits for a heartbeat's answer before the voters are queried:
/// longer than a round trip within one building, and a small part of a long-distance one.
const HEAD_START: Duration = Duration::from_millis(5);

/// What a leader knows when a read has begun.
struct LeaderView {
    /// The last committed entry, or the leader's first one if that comes later. Its term and node are
    /// the leader's.
    upto: LogId,
    /// The voters; two sets while they change.
    voters: Vec<BTreeSet<u64>>,
}

impl LeaderView {
    /// Whether these nodes are a majority, of both sets while the voters change.
    fn is_majority(&self, nodes: &BTreeSet<u64>) -> bool {
        let mut sets = self.voters.iter();
        sets.all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
    }

    /// Whether a node that gave this vote last has voted for no later leader.
    fn is_latest_for(&self, vote: Option<Vote>) -> bool {
        let leader = (self.upto.term, self.upto.node_id);
        vote.is_none_or(|vote| (vote.term, vote.node_id) <= leader)
    }
}

impl LeaderClient {
    /// The entry that has to be applied before a read; `None` when this node does not lead.
    pub(in crate::raft) async fn read_index(
        &self,
        confirmation: Confirmation,
    ) -> Result<Option<LogId>, RequestError> {
        match confirmation {
            Confirmation::Majority => {
                let began = Instant::now();
                let confirmed = tokio::select! {
                    biased;
                    confirmed = self.confirm_by_heartbeats(ReadPolicy::ReadIndex.into()) => confirmed,
                    Some(upto) = self.confirm_by_votes() => Ok(Some(upto)),
                };
                *self.round_trip.lock() = began.elapsed();
                confirmed
            }
            // If the answers are too old for the lease, the leader asks for new ones.
            Confirmation::Lease => {
                let lease = Some(READERS_LEASE.of(self.context.election));
                self.confirm_by_heartbeats(LinearizerOption::new(lease, true))
                    .await
            }
        }
    }

    /// The read index for a read on node `from`. That node reported `vote` as its last vote after
    /// the read had begun.
    pub(in crate::raft) async fn read_index_for(
        &self,
        from: u64,
        vote: Option<Vote>,
    ) -> Result<Option<LogId>, RequestError> {
        if let Some(leader_view) = self.leader_view().await
            && leader_view.is_latest_for(vote)
            && leader_view.is_majority(&BTreeSet::from([self.context.gate.id, from]))
        {
            return Ok(Some(leader_view.upto));
        }
        self.read_index(Confirmation::Majority).await
    }

    /// The vote that this node gave last.
    pub(in crate::raft) fn last_vote(&self) -> Option<Vote> {
        self.context.gate.log.vote()
    }

    async fn confirm_by_heartbeats(
        &self,
        by: LinearizerOption,
    ) -> Result<Option<LogId>, RequestError> {
        match self.context.raft.get_read_linearizer(by).await {
            Ok(linearizer) => Ok(Some(to_log_id(linearizer.read_log_id().log_id()))),
            Err(error) if error.fatal().is_some() => Err(RequestError::Stopping),
            Err(_) => Ok(None),
        }
    }

    /// The read index, confirmed by votes; `None` if no majority answers that it knows no later leader.
    async fn confirm_by_votes(&self) -> Option<LogId> {
        let was_fast = *self.round_trip.lock() < HEAD_START;
        if was_fast {
            sleep(HEAD_START).await;
        }
        let leader_view = self.leader_view().await?;
        let mut voters: BTreeSet<u64> = leader_view.voters.iter().flatten().copied().collect();
        voters.remove(&self.context.gate.id);
        let peers = &self.context.peers;
        let links = voters.into_iter().filter_map(|id| peers.open(id));
        let mut answers: FuturesUnordered<_> = links.filter_map(ask_vote).collect();
        let mut agree = BTreeSet::from([self.context.gate.id]);
        while !leader_view.is_majority(&agree) {
            if let Ok(Some((id, vote))) = answers.next().await?
                && leader_view.is_latest_for(vote)
            {
                agree.insert(id);
            }
        }
        Some(leader_view.upto)
    }

    /// `None` if this node does not lead, or has not heard from a majority for a while: then
    /// heartbeats decide.
    async fn leader_view(&self) -> Option<LeaderView> {
        let upto = self.confirm_by_heartbeats(ReadPolicy::LeaseRead.into());
        let state = self.context.raft.with_raft_state(|state| {
            let members = state.membership_state.effective().membership();
            (
                to_vote(state.vote_ref()),
                members.get_joint_config().clone(),
            )
        });
        let (upto, state) = tokio::join!(upto, state);
        let (upto, (vote, voters)) = (upto.ok()??, state.ok()?);
        // Between these two answers, a later leader may have added voters that have never voted.
        // Only this leader's own voters can confirm that there was no later leader.
        let is_same = (vote.term, vote.node_id) == (upto.term, upto.node_id);
        is_same.then_some(LeaderView { upto, voters })
    }

    /// Asks node `id`, the leader, for the read index.
    pub(super) async fn ask_read_index(
        &self,
        id: u64,
        address: &str,
        confirmation: Confirmation,
    ) -> Result<Option<LogId>, RequestError> {
        // The vote must be read after the read has begun.
        let vote = self.last_vote();
        let asked = async {
            let link = self.context.peers.link(id, address, CONNECT_TIME).await?;
            let call = match confirmation {
                Confirmation::Majority if link.protocol() >= LAST_VOTE_PROTOCOL => {
                    Call::ReadIndexWithVote(vote)
                }
                Confirmation::Majority => Call::ReadIndex,
                Confirmation::Lease => Call::LeaseRead,
            };
            link.call(&call, REQUEST_TIME).await
        };
        let answered = tokio::select! {
            biased;
            answered = asked => answered,
            // The next leader can answer as well.
            () = self.until_deposed(id) => return Ok(None),
        };
        match answered {
            Ok(Answer::ReadIndex(upto)) => Ok(upto),
            Ok(Answer::NoMember(at)) => {
                self.context.peers.local().record_removal(at);
                Ok(None)
            }
            Ok(_) => Ok(None),
            // The request changes nothing, so it may be retried.
            Err(error) => {
                tracing::debug!("No read index: {error}");
                Ok(None)
            }
        }
    }
}

/// A voter's id and its last vote; `None` if the voter does not report it.
type VoteQuery = JoinHandle<Option<(u64, Option<Vote>)>>;

/// Asks a voter for its last vote, unless it runs an older release or has too many such queries
/// pending.
fn ask_vote(link: Link) -> Option<VoteQuery> {
    let permit = link
        .vote_query_permit()
        .filter(|_| link.protocol() >= LAST_VOTE_PROTOCOL)?;
    // A separate task, which continues when the read no longer needs the answer: a peer closes a
    // connection on which many requests are cancelled.
    Some(tokio::spawn(async move {
        let answer = link.call(&Call::LastVote, REQUEST_TIME).await;
        drop(permit);
        match answer {
            Ok(Answer::LastVote(vote)) => Some((link.id(), vote)),
            _ => None,
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader_view(voters: &[&[u64]]) -> LeaderView {
        LeaderView {
            upto: LogId {
                term: 5,
                node_id: 2,
                index: 7,
            },
            voters: voters
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect(),
        }
    }

    #[test]
    fn a_majority_is_one_of_both_sets_while_voters_change() {
        let is_majority = |voters: &[&[u64]], nodes: &[u64]| {
            let nodes = nodes.iter().copied().collect();
            leader_view(voters).is_majority(&nodes)
        };
        assert!(is_majority(&[&[1]], &[1]));
        assert!(is_majority(&[&[1, 2, 3]], &[1, 3]));
        assert!(!is_majority(&[&[1, 2, 3]], &[1]));
        // A learner does not count.
        assert!(!is_majority(&[&[1, 2, 3]], &[1, 4]));
        assert!(!is_majority(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!is_majority(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2]));
        assert!(is_majority(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 4]));
    }

    /// One term can have two leaders, the later of which has the greater id.
    #[test]
    fn a_voter_that_voted_for_a_later_leader_does_not_agree() {
        let agrees = |term, node_id| {
            let vote = Vote {
                term,
                node_id,
                committed: false,
            };
            leader_view(&[&[1, 2, 3]]).is_latest_for(Some(vote))
        };
        assert!(agrees(5, 2) && agrees(5, 1) && agrees(4, 3));
        assert!(!agrees(5, 3) && !agrees(6, 1));
        assert!(leader_view(&[&[1, 2, 3]]).is_latest_for(None));
    }
}
