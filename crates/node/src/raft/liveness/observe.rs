//! Collects the facts of [`ClusterProgress`]: from this node, from openraft, and from the members' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, LogIdOptionExt as _, RaftMetrics, ServerState};
use tokio::time::timeout;

use super::progress::{ClusterProgress, Peer};
use crate::raft::context::Context;
use crate::raft::network::grpc;
use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::{PRE_VOTE_TIME, stall_timeout};
use crate::raft::types::{RaftLogId, Types};
use aspen_base::protocol::peer::{PeerResponse, encode};
use aspen_base::protocol::report::{Report, SpaceLevel};

/// What this node knows now, without asking any member: the members' reports are the ones it received last.
pub(crate) fn progress(context: &Context) -> ClusterProgress {
    let metrics = context.raft.metrics().borrow_watched().clone();
    let waits = *context.shared.waits.lock();
    let reports = context.reports.lock();
    let members = metrics.membership_config.nodes().map(|(id, _)| *id);
    let others = members.filter(|id| *id != context.id).map(|id| {
        let report = reports.get(&id).cloned();
        // A member that was not asked yet, as on a new leader, gets the default report: no known problem.
        (
            id,
            peer(&metrics, id, report.unwrap_or(Some(Report::default()))),
        )
    });
    ClusterProgress {
        id: context.id,
        voters: metrics.membership_config.get_joint_config().clone(),
        election_timeout: context.election_timeout,
        stall_timeout: stall_timeout(context.election_timeout),
        waits,
        own: own_state(context),
        cannot_replicate: context.peers.replication_stall().is_some(),
        others: others.collect(),
    }
}

/// Whether this node is in the leader state. It may have lost its majority.
pub(crate) fn is_leader(raft: &Raft) -> bool {
    raft.server_metrics().borrow_watched().state == ServerState::Leader
}

/// The last entry that member `id` is known to have; only the leader knows it.
pub(crate) fn matched(metrics: &RaftMetrics<Types>, id: u64) -> Option<RaftLogId> {
    *metrics.replication.as_ref()?.get(&id)?
}

/// How long ago this leader last heard from member `id`; `None` if it never has, or if this node
/// does not lead.
pub(crate) fn silence(metrics: &RaftMetrics<Types>, id: u64) -> Option<Duration> {
    let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(&id)?);
    heard.map(|at| at.elapsed())
}

fn peer(metrics: &RaftMetrics<Types>, id: u64, report: Option<Report>) -> Peer {
    let next = matched(metrics, id).next_index();
    Peer {
        silence: silence(metrics, id),
        lag: metrics
            .last_log_index
            .map_or(0, |last| last + 1)
            .saturating_sub(next),
        needs_snapshot: next < metrics.purged.next_index(),
        report,
    }
}

/// The part of this node's report that describes the node itself, and not the cluster.
fn own_state(context: &Context) -> Report {
    let health = context.gate.refresh_health();
    let waits = *context.shared.waits.lock();
    // A lock on the database does not rule this node out as leader. It counts only through the wait that it
    // causes, so a brief lock causes no leadership transfer.
    let may_lead = health.low.is_none()
        && context.shared.corruption.now().is_none()
        && context.peers.replication_stall().is_none();
    let mut report = Report {
        apply_time: may_lead.then(|| waits.apply.longest()),
        is_stalled: health.unresponsive().is_some(),
        ..Report::default()
    };
    report.log.room = context.gate.room(&health);
    report.log.waited = waits.log.current;
    report.log.sync_time = waits.sync.longest();
    report
}

pub(crate) fn own_report(context: &Context) -> Report {
    let progress = progress(context);
    let outage = if is_leader(&context.raft) {
        progress.outage()
    } else {
        let is_unserved = context.peers.local().leader_contact.is_unserved();
        is_unserved.then(|| format!("node {} gets no service from a leader", context.id))
    };
    Report {
        is_paused: progress.is_paused(),
        outage,
        ..progress.own
    }
}

/// The response to [`ask`]. With `with_reach`, this node first asks the other voters for their reports, and
/// lists the voters that have answered promptly.
pub(crate) async fn respond(context: &Context, with_reach: bool) -> Report {
    if !with_reach {
        return own_report(context);
    }
    let reports = prompt_reports(context).await;
    let reaches = reports.into_iter().map(|(id, report)| (id, report.log));
    Report {
        reaches: Some(reaches.collect()),
        ..own_report(context)
    }
}

/// The reports of the other voters that answer promptly enough to take part in an election.
pub(super) async fn prompt_reports(context: &Context) -> BTreeMap<u64, Report> {
    let time_limit = PRE_VOTE_TIME.of(stall_timeout(context.election_timeout));
    let others = voters(context).into_iter().filter(|id| *id != context.id);
    let asked = others.map(|id| async move {
        let report = timeout(time_limit, ask(context, id, false)).await;
        Some((id, report.ok()??))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

pub(crate) fn voters(context: &Context) -> BTreeSet<u64> {
    let metrics = context.raft.server_metrics();
    metrics
        .borrow_watched()
        .membership_config
        .voter_ids()
        .collect()
}

/// Like [`progress`], but first asks the members `ids` for new reports. With `with_reach`, each of those
/// members also finds out which voters it reaches.
pub(crate) async fn fresh_progress(
    context: &Context,
    mut ids: BTreeSet<u64>,
    with_reach: bool,
) -> ClusterProgress {
    ids.remove(&context.id);
    let asked = ids.into_iter().map(|id| async move {
        let report = ask(context, id, with_reach).await;
        // Store each report as it arrives, because a silent member delays the end of `join_all`.
        context.reports.lock().insert(id, report.clone());
        (id, report)
    });
    let reports = join_all(asked).await;
    let mut progress = progress(context);
    for (id, report) in reports {
        progress.others.entry(id).or_default().report = report;
    }
    progress
}

/// The report of member `id`, if it comes in time.
pub(crate) async fn ask(context: &Context, id: u64, with_reach: bool) -> Option<Report> {
    let stall_timeout = stall_timeout(context.election_timeout);
    let time_limit = if with_reach {
        2 * stall_timeout
    } else {
        stall_timeout
    };
    let asked = async {
        let link = if context.peers.replication_stall().is_some() {
            // Use a new connection: on the shared one, everything waits behind a lost packet.
            context.peers.new_link(id).await?
        } else {
            context.peers.link(id, "", stall_timeout / 2).await.ok()?
        };
        let question = encode(&with_reach).ok()?.into();
        link.unary(grpc::REPORT, question, time_limit).await.ok()
    };
    timeout(time_limit, asked).await.ok()?
}

/// The response to a leader that looks for a successor, at an operator's request or before it stops.
pub(crate) fn disk_state(context: &Context) -> PeerResponse {
    let report = own_state(context);
    let delay = stall_timeout(context.election_timeout) / 2;
    let is_prompt = context.shared.waits.lock().for_disk() < delay && !report.is_stalled;
    PeerResponse::Disk {
        writes: !report.is_short_of_space() && report.log.waited < delay,
        leads: report.log.room == SpaceLevel::Ample && report.apply_time.is_some() && is_prompt,
    }
}
