//! Membership changes. They run on the leader, one at a time.
//!
//! A node begins as a learner, which gets all entries and has no vote. It becomes a voter when it
//! has caught up, so that writes do not wait for a new voter that is far behind. A change adds or
//! removes one voter, so every old majority meets every new one, and one entry is enough. Leaders
//! of earlier releases use joint consensus, in which a majority of the old set and a majority of
//! the new set have to agree, and may leave such a change halfway.
//!
//! A change names the desired state. It is idempotent: a repeated request skips the completed
//! steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::impls::BasicNode;
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use tokio::time::{Instant, sleep, timeout};

use super::limits::{MAX_MEMBERS, MAX_VOTERS};
use crate::raft::Member;
use crate::raft::context::Context;
use crate::raft::liveness::leadership_transfer::{
    self, is_established_leader, leader_metrics, require_member,
};
use crate::raft::liveness::observe::{self, matched};
use crate::raft::liveness::progress::is_reachable;
use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::{CATCH_UP_TIME, REQUEST_TIME};
use crate::raft::types::Types;
use aspen_base::protocol::peer::{CommandRefusal, MemberState};
use aspen_base::telemetry::milliseconds;

/// How many election timeouts a change waits for silent voters before it is refused. The wait is
/// needed because a newly elected leader has not heard from any voter yet.
const QUORUM_WAIT_TIMEOUTS: u32 = 2;

/// How often a waiting change checks the members again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type ConsensusMetrics = RaftMetrics<Types>;

fn voters(metrics: &ConsensusMetrics) -> BTreeSet<u64> {
    metrics.membership_config.voter_ids().collect()
}

pub(crate) fn is_member(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics().borrow_watched().clone();
    metrics.membership_config.get_node(&id).is_some()
}

pub(crate) fn is_voter(raft: &Raft, id: u64) -> bool {
    voters(&raft.metrics().borrow_watched()).contains(&id)
}

/// Whether `id` is this node, `peer` differs from its current address, and there are several
/// voters.
pub(crate) fn changes_own_address(raft: &Raft, id: u64, peer: &str) -> bool {
    let metrics = raft.metrics().borrow_watched().clone();
    let known = metrics.membership_config.get_node(&id);
    id == metrics.id && voters(&metrics).len() > 1 && known.is_some_and(|node| node.addr != peer)
}

/// This leader's ID, and the members as it knows them. Fails with `NotLeader` if this node does not
/// lead, or has lost its majority.
pub(crate) fn members(context: &Context) -> Result<(u64, Vec<MemberState>), CommandRefusal> {
    let metrics = leader_metrics(&context.raft)?;
    let local = context.peers.local();
    match leadership_transfer::time_without_majority(&metrics, local, context.election_timeout) {
        Some(_) => Err(CommandRefusal::NotLeader),
        None => Ok((metrics.id, member_states(&metrics))),
    }
}

/// The members, as this node knows them. Only a leader fills in `lag` and `last_heard_ms`.
pub(crate) fn member_states(metrics: &ConsensusMetrics) -> Vec<MemberState> {
    let voters = voters(metrics);
    let members = metrics.membership_config.nodes();
    let members = members.map(|(id, node)| {
        let zero_for_self =
            (*id == metrics.id && metrics.state == ServerState::Leader).then_some(0);
        let lag = || {
            let matched = matched(metrics, *id)?;
            Some(metrics.last_log_index?.saturating_sub(matched.index()))
        };
        let silence = observe::silence(metrics, *id);
        MemberState {
            id: *id,
            address: node.addr.clone(),
            voter: voters.contains(id),
            lag: zero_for_self.or_else(lag),
            last_heard_ms: zero_for_self.or(silence.map(milliseconds)),
        }
    });
    members.collect()
}

/// Adds to each member whether it is reachable, if the list is `from_leader`: only the leader knows
/// that.
pub(crate) fn with_reachable(
    members: Vec<MemberState>,
    from_leader: bool,
    election_timeout: Duration,
) -> Vec<Member> {
    let members = members.into_iter().map(|member| {
        let silence = member.last_heard_ms.map(Duration::from_millis);
        Member {
            id: member.id,
            address: member.address,
            voter: member.voter,
            lag: member.lag,
            last_heard_ms: member.last_heard_ms,
            reachable: from_leader.then(|| is_reachable(silence, election_timeout)),
            ..Member::default()
        }
    });
    members.collect()
}

/// Why these voters could not form a quorum now; `None` if they could.
fn quorum_blocker(context: &Context, voters: &BTreeSet<u64>) -> Option<String> {
    let progress = observe::progress(context);
    let reasons = Vec::from_iter(
        voters
            .iter()
            .filter_map(|id| progress.unavailable_reason(*id)),
    );
    let available = voters.len() - reasons.len();
    let majority = voters.len() / 2 + 1;
    (available < majority).then(|| {
        format!(
            "the cluster would have {} voters, and {majority} of them must be available, but {}",
            voters.len(),
            reasons.join("; ")
        )
    })
}

/// Waits until these voters could form a quorum, and refuses the change if that takes too long.
async fn wait_for_quorum(context: &Context, voters: &BTreeSet<u64>) -> Result<(), CommandRefusal> {
    let began = Instant::now();
    loop {
        leader_metrics(&context.raft)?;
        match quorum_blocker(context, voters) {
            None => return Ok(()),
            Some(reason) if began.elapsed() >= QUORUM_WAIT_TIMEOUTS * context.election_timeout => {
                return Err(CommandRefusal::Refused(reason));
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Why node `id` must not restart now; `None` if it may.
pub(crate) async fn restart_blocker(
    context: &Context,
    id: u64,
) -> Result<Option<String>, CommandRefusal> {
    let metrics = leader_metrics(&context.raft)?;
    require_member(&metrics, id)?;
    if is_changing(&metrics) {
        return Ok(Some("a change of members is under way".into()));
    }
    let mut others = voters(&metrics);
    let majority = others.len() / 2 + 1;
    others.remove(&id);
    if others.len() < majority {
        return Ok(Some(format!(
            "without node {id} there are {} voters, but a majority needs {majority}",
            others.len()
        )));
    }
    // Ask the other voters for fresh reports only if all are reachable. An unreachable voter would only
    // delay the response.
    let mut progress = observe::progress(context);
    if others.iter().all(|id| progress.is_reachable(*id)) {
        progress = observe::fresh_progress(context, others.clone(), false).await;
    }
    let reasons = Vec::from_iter(
        others
            .iter()
            .filter_map(|id| progress.unreliable_reason(*id)),
    );
    Ok((!reasons.is_empty()).then(|| reasons.join("; ")))
}

/// Makes node `id` a learner or a voter, with the address `peer`. `is_there` says whether node `id` has
/// just answered at that address.
pub(crate) async fn set_member(
    context: &Context,
    id: u64,
    peer: &str,
    voter: bool,
    is_there: bool,
) -> Result<(), CommandRefusal> {
    let raft = &context.raft;
    complete_change(raft).await?;
    let metrics = leader_metrics(raft)?;
    check_member(&metrics, id, peer, voter, is_there)?;
    let node = BTreeMap::from([(id, BasicNode::new(peer))]);
    match metrics.membership_config.get_node(&id) {
        None => {
            tracing::info!(
                target: "aspen::raft::membership",
                "Adding node {id} at {peer} as a learner"
            );
            change(raft, ChangeMembers::AddNodes(node)).await?;
        }
        Some(known) if known.addr != peer => {
            tracing::info!(
                target: "aspen::raft::membership",
                "Node {id} moves from {} to {peer}", known.addr
            );
            change(raft, ChangeMembers::SetNodes(node)).await?;
        }
        Some(_) => {}
    }
    if !voter || voters(&metrics).contains(&id) {
        return Ok(());
    }
    wait_for_catch_up(context, id).await?;
    let mut new_voters = voters(&leader_metrics(raft)?);
    new_voters.insert(id);
    wait_for_quorum(context, &new_voters).await?;
    tracing::info!(target: "aspen::raft::membership", "Making node {id} a voter");
    change(raft, ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
}

/// Refuses an address that another member has, the demotion of a voter to a learner, and too many
/// members or voters.
pub(crate) fn check_member(
    metrics: &ConsensusMetrics,
    id: u64,
    peer: &str,
    voter: bool,
    is_there: bool,
) -> Result<(), CommandRefusal> {
    let refused = |reason: String| Err(CommandRefusal::Refused(reason));
    let membership = metrics.membership_config.membership();
    let voters = voters(metrics);
    let mut others = membership.nodes().filter(|(other, _)| **other != id);
    // If member `id` answers at `peer`, the member that is stored with that address must have left it,
    // for example because the two have swapped their addresses.
    let has_moved_there = is_there && membership.get_node(&id).is_some();
    if let Some((other, _)) = others.find(|(_, node)| node.addr == peer && !has_moved_there) {
        return refused(format!("{peer} is the address of node {other}"));
    }
    if voters.contains(&id) && !voter {
        return refused(format!(
            "node {id} is a voter; remove it and add it again to make it a learner"
        ));
    }
    if membership.get_node(&id).is_none() && membership.nodes().count() >= MAX_MEMBERS {
        return refused(format!(
            "there are {MAX_MEMBERS} members, which is the maximum"
        ));
    }
    if voter && !voters.contains(&id) && voters.len() >= MAX_VOTERS {
        return refused(format!(
            "there are {MAX_VOTERS} voters, which is the maximum; remove one first, or add a \
             learner"
        ));
    }
    Ok(())
}

/// Waits until the learner is reachable and has caught up, but at most for `CATCH_UP_TIME`.
async fn wait_for_catch_up(context: &Context, id: u64) -> Result<(), CommandRefusal> {
    let raft = &context.raft;
    let began = Instant::now();
    loop {
        require_member(&leader_metrics(raft)?, id)?;
        let Some(mut reason) = observe::progress(context).unavailable_reason(id) else {
            return Ok(());
        };
        if began.elapsed() >= CATCH_UP_TIME {
            if context.state_machine.is_migrating() {
                reason += ", and gets no snapshot until the leader's live migration is done (aspenctl wait-migration)";
            }
            return Err(CommandRefusal::NotYet(format!(
                "node {id} is a learner and becomes a voter when it has caught up; {reason}. Repeat \
                 the request to continue"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes node `id`. If `id` is this leader, it only hands leadership over and returns
/// `NotLeader`. The caller then repeats the command on the new leader.
pub(crate) async fn remove_member(context: &Context, id: u64) -> Result<(), CommandRefusal> {
    let raft = &context.raft;
    complete_change(raft).await?;
    let metrics = leader_metrics(raft)?;
    require_member(&metrics, id)?;
    let mut new_voters = voters(&metrics);
    if !new_voters.remove(&id) {
        tracing::info!(target: "aspen::raft::membership", "Removing node {id}, a learner");
        return change(raft, ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
    }
    if new_voters.is_empty() {
        return Err(CommandRefusal::Refused(format!(
            "node {id} is the last voter"
        )));
    }
    wait_for_quorum(context, &new_voters).await?;
    if id == metrics.id {
        leadership_transfer::transfer(context, None).await?;
        return Err(CommandRefusal::NotLeader);
    }
    tracing::info!(target: "aspen::raft::membership", "Removing node {id}, a voter");
    change(raft, ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
}

/// Whether the last membership is not committed yet, or has two sets of voters.
fn is_changing(metrics: &ConsensusMetrics) -> bool {
    let last = &metrics.membership_config;
    last.get_joint_config().len() > 1 || *last != metrics.committed_membership_config
}

/// Completes an interrupted change, if there is one. Fails while the entry of that change is not
/// committed: the entry may still be discarded, so no request may count the change as done.
pub(crate) async fn complete_change(raft: &Raft) -> Result<(), CommandRefusal> {
    if !is_changing(&leader_metrics(raft)?) {
        return Ok(());
    }
    // An empty change only makes openraft leave a joint membership.
    change(raft, ChangeMembers::AddVoterIds(BTreeSet::new())).await
}

/// Changes the membership, and returns once the change is committed and the metrics show it.
async fn change(raft: &Raft, change: ChangeMembers<u64, BasicNode>) -> Result<(), CommandRefusal> {
    let changing = async {
        // openraft refuses a change until a new leader has committed an entry of its own. If this
        // wait fails, consensus has stopped, which the change reports.
        let is_settled = |metrics: &ConsensusMetrics| {
            metrics.state != ServerState::Leader || is_established_leader(metrics)
        };
        let _ = raft.wait(None).metrics(is_settled, "a first entry").await;
        raft.change_membership(change, false).await
    };
    let changed = timeout(REQUEST_TIME, changing).await;
    let error = match changed {
        Ok(Ok(done)) => {
            let shows_change = |metrics: &ConsensusMetrics| {
                *metrics.committed_membership_config.log_id() >= Some(done.log_id)
            };
            let outcome = raft
                .wait(Some(REQUEST_TIME))
                .metrics(shows_change, "a membership")
                .await;
            return outcome.map(drop).map_err(|_| CommandRefusal::Unconfirmed);
        }
        Ok(Err(RaftError::APIError(error))) => error,
        Ok(Err(RaftError::Fatal(_))) | Err(_) => return Err(CommandRefusal::Unconfirmed),
    };
    Err(match error {
        ClientWriteError::ForwardToLeader(_) => CommandRefusal::NotLeader,
        ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_)),
        ) => CommandRefusal::NotYet(error.to_string()),
        ClientWriteError::ChangeMembershipError(error) => {
            CommandRefusal::Refused(error.to_string())
        }
        ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::PreconditionFailed(_) => {
            CommandRefusal::Unconfirmed
        }
    })
}
