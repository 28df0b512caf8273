//! Leadership transfer, and the checks of whether this node leads.
//!
//! The leader holds new writes back until its successor has all entries. Then it announces the successor to
//! the voters, and from then on accepts no writes and sends no heartbeats. The successor asks for votes,
//! and commits those entries. The old leader applies them as a follower, and answers their clients.
//!
//! If the successor fails during the transfer, the voters elect a leader after the usual timeout, and the
//! old leader may stand, too. So a failed transfer never needs an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::time::{Instant, sleep, timeout};

use super::observe;
use crate::raft::Leadership;
use crate::raft::context::Context;
use crate::raft::network::LocalNode;
use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::{MATCH_TIME, MAX_TRANSFER_TIME};
use crate::raft::types::{Types, to_log_id};
use aspen_base::protocol::peer::{Call, CommandRefusal, PeerResponse};

/// How many election timeouts a transfer may take: enough for the requested election, and for a
/// regular one if that fails. An election normally takes less than two timeouts.
const TRANSFER_TIMEOUTS: u32 = 4;

/// How long until the next check for a successor.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// After this many election timeouts without a majority, a leader no longer counts as leader: by
/// then the others have elected another, if they can.
const LEADER_EXPIRY_TIMEOUTS: u32 = 2;

/// The current metrics, if this node is the leader.
pub(crate) fn leader_metrics(raft: &Raft) -> Result<RaftMetrics<Types>, CommandRefusal> {
    let metrics = raft.metrics().borrow_watched().clone();
    match metrics.state {
        ServerState::Leader => Ok(metrics),
        _ => Err(CommandRefusal::NotLeader),
    }
}

/// Refuses a command about a node that is no member.
pub(crate) fn require_member(metrics: &RaftMetrics<Types>, id: u64) -> Result<(), CommandRefusal> {
    match metrics.membership_config.get_node(&id) {
        Some(_) => Ok(()),
        None => Err(CommandRefusal::NoMember(format!("there is no member {id}"))),
    }
}

/// Whether this node leads, and has applied an entry of its own term.
pub(crate) fn is_established_leader(metrics: &RaftMetrics<Types>) -> bool {
    let applied = metrics.last_applied.as_ref().map(to_log_id);
    let own = (metrics.current_term, metrics.id);
    let is_own_term = applied.is_some_and(|last| (last.term, last.node_id) == own);
    metrics.state == ServerState::Leader && is_own_term
}

/// How long this leader has not heard from a majority, if that is more than
/// `LEADER_EXPIRY_TIMEOUTS`. Otherwise `None`, and also if this node does not lead or is the only
/// voter.
pub(crate) fn time_without_majority(
    metrics: &RaftMetrics<Types>,
    local: &LocalNode,
    election_timeout: Duration,
) -> Option<Duration> {
    let mut voters = metrics.membership_config.voter_ids();
    if metrics.state != ServerState::Leader || voters.all(|id| id == metrics.id) {
        return None;
    }
    let majority_silence = metrics.last_quorum_acked.map(|at| at.elapsed());
    // If no majority has answered yet, count from this node's election. The leader's own entry in
    // `metrics.heartbeat` is not that time: openraft advances it whenever any member answers.
    let term = metrics.vote.leader_id.term;
    let silence = majority_silence.or_else(|| local.leader_contact.time_since_election(term));
    silence.filter(|silence| *silence > LEADER_EXPIRY_TIMEOUTS * election_timeout)
}

/// The leader, as far as this node knows. `None` if the leader has been silent for
/// `LEADER_EXPIRY_TIMEOUTS`, or if this node leads and has not heard from a majority for as long.
pub(crate) fn known_leader(
    metrics: &RaftMetrics<Types>,
    local: &LocalNode,
    election_timeout: Duration,
) -> Option<u64> {
    let leads = match metrics.state {
        ServerState::Leader => time_without_majority(metrics, local, election_timeout).is_none(),
        _ => {
            let silence = local.leader_contact.silence();
            silence.is_some_and(|silence| silence <= LEADER_EXPIRY_TIMEOUTS * election_timeout)
        }
    };
    metrics.current_leader.filter(|_| leads)
}

/// How long a transfer may take.
fn transfer_time(election_timeout: Duration) -> Duration {
    (TRANSFER_TIMEOUTS * election_timeout).min(MAX_TRANSFER_TIME)
}

/// Waits until a voter can be the successor, and refuses after about one election timeout. The wait
/// is needed because a newly elected leader has not heard from any voter yet.
async fn wait_for_successor(
    context: &Context,
    to: Option<u64>,
) -> Result<(u64, RaftMetrics<Types>), CommandRefusal> {
    let (raft, election_timeout) = (&context.raft, context.election_timeout);
    let (began, mut excluded) = (Instant::now(), BTreeSet::new());
    // A voter that stores writes but does not offer to lead. It is chosen if no better voter is available.
    let mut last_resort = None;
    loop {
        let metrics = leader_metrics(raft)?;
        if to == Some(metrics.id) {
            return Ok((metrics.id, metrics));
        }
        if let Some(id) = to {
            require_member(&metrics, id)?;
        }
        match observe::progress(context).successor(to, &excluded) {
            // Ask the successor first: it may have died since its last response. A transfer to a dead
            // node would leave the cluster without a leader until the next election.
            Ok(successor) => {
                let asked = context
                    .peers
                    .call(successor, "", &Call::Disk, election_timeout / 2);
                if let Ok(PeerResponse::Disk {
                    writes: true,
                    leads,
                }) = asked.await
                {
                    if leads || to.is_some() {
                        return Ok((successor, metrics));
                    }
                    last_resort.get_or_insert(successor);
                }
                excluded.insert(successor);
            }
            Err(CommandRefusal::NotYet(reason)) => {
                if let Some(successor) = last_resort {
                    return Ok((successor, metrics));
                }
                if began.elapsed() >= election_timeout.min(MAX_TRANSFER_TIME) {
                    return Err(CommandRefusal::Refused(reason));
                }
                sleep(POLL_INTERVAL).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

/// Whether `nodes` are a majority of the voters. During a change of voters (joint consensus), they must be
/// a majority of both the old and the new set.
pub(crate) fn is_quorum(metrics: &RaftMetrics<Types>, nodes: &BTreeSet<u64>) -> bool {
    let mut sets = metrics.membership_config.get_joint_config().iter();
    sets.all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

/// Hands leadership over to node `to`, or else to the available voter with the most entries.
/// Returns once this node knows the new leader.
///
/// If the successor is unreachable or has not caught up, waits for it for about one election
/// timeout.
pub(crate) async fn transfer(
    context: &Context,
    to: Option<u64>,
) -> Result<Leadership, CommandRefusal> {
    let (raft, election_timeout) = (&context.raft, context.election_timeout);
    let (successor, metrics) = wait_for_successor(context, to).await?;
    let (me, term) = (metrics.id, metrics.current_term);
    if successor == me {
        return Ok(Leadership { leader: me, term });
    }
    let no_new_writes = context.shared.transfer.write().await;
    wait_until_matched(raft, successor).await?;
    tracing::info!(
        target: "aspen::raft::liveness",
        "Handing leadership over to node {successor}"
    );
    let triggered = raft.trigger().transfer_leader(successor).await;
    triggered.map_err(|_| CommandRefusal::NotLeader)?;
    drop(no_new_writes);
    let elected = timeout(transfer_time(election_timeout), next_leader(raft, term));
    let Ok(Some(Leadership { leader, term })) = elected.await else {
        return Err(CommandRefusal::NotYet(format!(
            "node {successor} was asked to lead, but is not the leader yet; check again which \
             node leads"
        )));
    };
    tracing::info!(
        target: "aspen::raft::liveness",
        "Node {leader} leads now, in term {term}"
    );
    if leader == me || to.is_some_and(|to| leader != to) {
        let reason = format!("node {leader} was elected instead of node {successor}; ask again");
        return Err(CommandRefusal::NotYet(reason));
    }
    Ok(Leadership { leader, term })
}

/// Waits until `successor` has stored all of this leader's entries. Once the transfer is announced, openraft
/// waits only for a fraction of an election timeout, and then leaves the cluster to an ordinary election.
async fn wait_until_matched(raft: &Raft, successor: u64) -> Result<(), CommandRefusal> {
    let has_all = |metrics: &RaftMetrics<Types>| {
        observe::matched(metrics, successor).map(|id| id.index()) >= metrics.last_log_index
    };
    let waiting = raft.wait(Some(MATCH_TIME));
    let matched = waiting.metrics(
        |it| it.state != ServerState::Leader || has_all(it),
        "matched",
    );
    let has_matched = matched.await.is_ok();
    leader_metrics(raft)?;
    if !has_matched {
        return Err(CommandRefusal::NotYet(format!(
            "node {successor} has not stored the last entries in time; its disk or its link is slow"
        )));
    }
    Ok(())
}

/// Waits for a leader in a later term than `term`; `None` when the node stops.
async fn next_leader(raft: &Raft, term: u64) -> Option<Leadership> {
    // Of openraft's metrics, `metrics()` is updated last, and the node's status reads it. So the
    // status already shows the new leader when this function returns.
    let mut changes = raft.metrics();
    loop {
        let vote = changes.borrow_watched().vote;
        if vote.committed && vote.leader_id.term > term {
            return Some(Leadership {
                leader: vote.leader_id.node_id,
                term: vote.leader_id.term,
            });
        }
        changes.changed().await.ok()?;
    }
}
