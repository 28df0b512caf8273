//! Finds the read index: the entry that has to be applied before a read (Raft's ReadIndex).
//!
//! The read index is the last entry that the leader knows to be committed, provided that no later
//! leader had been elected when the read began. The leader checks this with responses that a majority
//! of the voters has sent since then, in one of three ways:
//!
//! - *Heartbeats.* openraft has at most one in flight to each voter. So a read that arrives while
//!   one is in flight waits for up to two round trips.
//! - *Piggybacked votes.* A follower sends its last vote with its read request. In a cluster of
//!   three, that follower and the leader are a majority, so no other node is asked.
//! - *Queried votes.* If heartbeats have not confirmed the read within [`HEAD_START`], the leader
//!   asks the other voters for their last vote. If the previous read took longer than
//!   [`HEAD_START`] to confirm, the leader asks at once. Many such queries may be in flight.
//!
//! **Why votes are enough.** Assume that a later leader L had been elected when the read began.
//! Then a majority had voted for L. Two majorities have a voter in common, so one of the voters
//! that now report their last vote had voted for L. A node grants a vote only once the vote is
//! durable (`vote_durability`), and never goes back to an earlier vote. So that voter reports L, or
//! a leader after L. Therefore, if a majority reports no later leader, there was none. Every entry
//! that was committed when the read began was then committed by this leader or an earlier one, and
//! is at or before the read index. This argument relies on no clock.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::{LinearizerOption, ReadPolicy};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{Confirmation, Router};
use crate::raft::network::Link;
use crate::raft::timing::{CONNECT_TIME, READERS_LEASE, REQUEST_TIME};
use crate::raft::types::{to_log_id, to_vote};
use crate::raft::{RequestError, core_state};
use aspen_base::model::entry::Vote;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::peer::{Call, PeerResponse};
use aspen_base::telemetry::Chain;

/// How long a read on the leader waits for a heartbeat's response before the voters are queried:
/// longer than a round trip in a local network, where heartbeats are enough, and much shorter than
/// a long-distance round trip, where the queries save time.
const HEAD_START: Duration = Duration::from_millis(5);

/// What a leader knows when a read has begun.
struct LeaderView {
    /// The read index: the last committed entry, or the leader's first entry if that comes later.
    /// So the term and the node ID in it are always those of this leader.
    upto: LogId,
    /// The voters. During a membership change there are two sets, the old and the new one.
    voters: Vec<BTreeSet<u64>>,
}

impl LeaderView {
    /// Whether `nodes` are a majority of each set of voters.
    fn is_majority(&self, nodes: &BTreeSet<u64>) -> bool {
        let mut sets = self.voters.iter();
        sets.all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
    }

    /// Whether a node's last `vote` is for this leader or an earlier one, or the node has not
    /// voted.
    fn is_not_superseded_by(&self, vote: Option<Vote>) -> bool {
        let leader = (self.upto.term, self.upto.node_id);
        vote.is_none_or(|vote| (vote.term, vote.node_id) <= leader)
    }
}

impl Router {
    /// The entry that has to be applied before a read; `None` if this node does not lead, or no
    /// majority confirms that it leads.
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
            // If the lease has expired, the leader sends heartbeats and waits for a majority's
            // responses.
            Confirmation::Lease => {
                let lease = Some(READERS_LEASE.of(self.context.election_timeout));
                self.confirm_by_heartbeats(LinearizerOption::new(lease, true))
                    .await
            }
        }
    }

    /// The read index for a read on node `from`. That node reported `vote` as its last vote after
    /// the read had begun.
    pub(crate) async fn read_index_for(
        &self,
        from: u64,
        vote: Option<Vote>,
    ) -> Result<Option<LogId>, RequestError> {
        if let Some(leader_view) = self.leader_view().await
            && leader_view.is_not_superseded_by(vote)
            && leader_view.is_majority(&BTreeSet::from([self.context.id, from]))
        {
            return Ok(Some(leader_view.upto));
        }
        self.read_index(Confirmation::Majority).await
    }

    /// The vote that this node gave last.
    pub(crate) fn last_vote(&self) -> Option<Vote> {
        self.context.log.vote()
    }

    async fn confirm_by_heartbeats(
        &self,
        policy: LinearizerOption,
    ) -> Result<Option<LogId>, RequestError> {
        match self.context.raft.get_read_linearizer(policy).await {
            Ok(linearizer) => Ok(Some(to_log_id(linearizer.read_log_id().log_id()))),
            Err(error) if error.fatal().is_some() => Err(RequestError::Stopping),
            Err(_) => Ok(None),
        }
    }

    /// The read index, once a majority has reported votes for no later leader. `None` if too few
    /// voters report that, or if `leader_view` returns `None`.
    async fn confirm_by_votes(&self) -> Option<LogId> {
        let was_fast = *self.round_trip.lock() < HEAD_START;
        if was_fast {
            sleep(HEAD_START).await;
        }
        let leader_view = self.leader_view().await?;
        let mut voters: BTreeSet<u64> = leader_view.voters.iter().flatten().copied().collect();
        voters.remove(&self.context.id);
        let peers = &self.context.peers;
        let links = voters.into_iter().filter_map(|id| peers.existing_link(id));
        let mut responses: FuturesUnordered<_> = links.filter_map(query_vote).collect();
        let mut agreeing = BTreeSet::from([self.context.id]);
        while !leader_view.is_majority(&agreeing) {
            if let Ok(Some((id, vote))) = responses.next().await?
                && leader_view.is_not_superseded_by(vote)
            {
                agreeing.insert(id);
            }
        }
        Some(leader_view.upto)
    }

    /// The read index and the voters, as this leader knows them. `None` if this node does not lead,
    /// or has not heard from a majority for a while. Then only heartbeats can confirm the read.
    async fn leader_view(&self) -> Option<LeaderView> {
        let upto = self.confirm_by_heartbeats(ReadPolicy::LeaseRead.into());
        let state = core_state::read(&self.context.raft, |state| {
            let members = state.membership_state.effective().membership();
            (
                to_vote(state.vote_ref()),
                members.get_joint_config().clone(),
            )
        });
        let (upto, state) = tokio::join!(upto, state);
        let (upto, (vote, voters)) = (upto.ok()??, state.ok()?);
        // `upto` and `voters` come from two separate calls to openraft. Between the calls, a later
        // leader may have added voters that have never voted. Only the voters of this leader can
        // confirm that there was no later leader, so both results must belong to the same leader.
        let is_same = (vote.term, vote.node_id) == (upto.term, upto.node_id);
        is_same.then_some(LeaderView { upto, voters })
    }

    /// Asks node `id`, the leader, for the read index. `None` if the request fails, or that node
    /// gives no index or is deposed meanwhile.
    pub(super) async fn request_read_index(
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
                Confirmation::Majority => Call::ReadIndex(vote),
                Confirmation::Lease => Call::LeaseRead,
            };
            link.call(&call, REQUEST_TIME).await
        };
        let answered = tokio::select! {
            biased;
            answered = asked => answered,
            // Do not wait for a deposed leader: the caller asks the next one.
            () = self.until_deposed(id) => return Ok(None),
        };
        match answered {
            Ok(PeerResponse::ReadIndex(upto)) => Ok(upto),
            Ok(PeerResponse::NoMember(at)) => {
                self.context.peers.local().cluster.record_removal(at);
                Ok(None)
            }
            Ok(_) => Ok(None),
            // The request changes nothing, so it may be retried.
            Err(error) => {
                tracing::debug!(
                    target: "aspen::raft::router",
                    "No read index: {}", Chain(&error)
                );
                Ok(None)
            }
        }
    }
}

/// A voter's ID and its last vote; `None` if the voter does not report it.
type VoteQuery = JoinHandle<Option<(u64, Option<Vote>)>>;

/// Asks a voter for its last vote, unless it has too many such queries pending.
fn query_vote(link: Link) -> Option<VoteQuery> {
    let permit = link.vote_query_permit()?;
    // A separate task, which continues when the read no longer needs the response. So the permits
    // bound the queries in flight, and no read cancels a request.
    Some(tokio::spawn(async move {
        let response = link.call(&Call::LastVote, REQUEST_TIME).await;
        drop(permit);
        match response {
            Ok(PeerResponse::LastVote(vote)) => Some((link.id(), vote)),
            _ => None,
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader_view(voters: &[&[u64]]) -> LeaderView {
        LeaderView {
            upto: LogId::of(5, 2, 7),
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

    /// One term can have two leaders, the later of which has the greater ID.
    #[test]
    fn a_voter_that_voted_for_a_later_leader_does_not_agree() {
        let agrees = |term, node_id| {
            let vote = Vote {
                term,
                node_id,
                committed: false,
            };
            leader_view(&[&[1, 2, 3]]).is_not_superseded_by(Some(vote))
        };
        assert!(agrees(5, 2) && agrees(5, 1) && agrees(4, 3));
        assert!(!agrees(5, 3) && !agrees(6, 1));
        assert!(leader_view(&[&[1, 2, 3]]).is_not_superseded_by(None));
    }
}
