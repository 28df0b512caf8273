//! Replaces a leader that gives its followers no service, whatever the cause.
//!
//! Each follower keeps checking what its clients need of the leader: appends, a read index, and a report
//! without an outage. A follower that has gone without for long enough is *unserved*, and says so in its own
//! report. If the unserved voters could form a working quorum by themselves, each of them ignores the
//! leader's appends. Their leases then run out, and they hold an ordinary election, in which they do not
//! vote for the old leader.
//!
//! To Raft, an ignored append is a delayed one, so nothing here can affect safety. A minority never ignores
//! its leader, which may need those members to serve the others.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use super::leadership_transfer::is_quorum;
use super::observe::{self, is_leader};
use super::progress::can_store;
use crate::raft::context::Context;
use crate::raft::router::Router;
use crate::raft::timing::{ELECTION_TIME, REQUEST_TIME, stall_timeout};
use crate::raft::types::to_vote;
use aspen_base::model::entry::Vote;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(router: Router) {
    let context = &router.context;
    let contact = &context.peers.local().leader_contact;
    // A new leader on slow disks needs most of `REQUEST_TIME` before it serves.
    let patience = REQUEST_TIME.max(4 * context.election_timeout);
    let longest_round = POLL_INTERVAL + stall_timeout(context.election_timeout);
    let mut leader = own_vote(context);
    // The time without service, less the time with service since. So an occasional success does not
    // excuse a leader that mostly fails.
    let mut deficit = Duration::ZERO;
    loop {
        let began = Instant::now();
        sleep(POLL_INTERVAL).await;
        let is_served = is_served(&router, leader).await;
        deficit = if is_served {
            deficit.saturating_sub(began.elapsed())
        } else {
            // A pause of this process is not the leader's fault.
            deficit + began.elapsed().min(longest_round)
        };
        let vote = own_vote(context);
        if vote.committed && vote != leader {
            leader = vote;
            deficit = Duration::ZERO;
        } else if deficit > patience + ELECTION_TIME + 2 * context.election_timeout {
            deficit = Duration::ZERO;
        }
        let is_unserved = !is_served && deficit >= patience && leader.committed;
        contact.set_unserved(is_unserved);
        let ignores = is_unserved && can_replace(context, leader.node_id).await;
        if contact.ignore(ignores.then_some(leader)) && ignores {
            tracing::info!(
                target: "aspen::raft::liveness",
                "A quorum has had no service from the leader, node {}, for {} s, and elects another \
                 one. Check that node's disk and its links to the other members",
                leader.node_id,
                deficit.as_secs()
            );
        }
    }
}

fn own_vote(context: &Context) -> Vote {
    to_vote(&context.raft.server_metrics().borrow_watched().vote)
}

async fn is_served(router: &Router, leader: Vote) -> bool {
    let Context {
        raft,
        peers,
        election_timeout,
        ..
    } = &router.context;
    if is_leader(raft) {
        return true;
    }
    // The request takes two round trips. So it fails if one takes more than half of an election timeout,
    // which is where the leader's lease has gaps, and it refuses some writes although it confirms reads.
    let time_limit = stall_timeout(*election_timeout);
    let silence = peers.local().leader_contact.silence();
    if silence.is_none_or(|silence| silence > 2 * time_limit) {
        return false;
    }
    if let Ok(Ok(_)) = timeout(time_limit, router.ask_for_service()).await {
        return true;
    }
    // On a slow link, requests wait behind a large write. The leader works as long as that write arrives.
    peers.existing_link(leader.node_id).is_some()
        && peers.traffic().has_received_within(2 * time_limit)
}

/// Whether this node and other unserved voters could elect one of themselves, and then take writes.
async fn can_replace(context: &Context, leader: u64) -> bool {
    let mut willing = observe::prompt_reports(context).await;
    willing.insert(context.id, observe::own_report(context));
    willing.remove(&leader);
    willing.retain(|_, report| report.outage.is_some() && can_store(&report.log));
    let metrics = context.raft.metrics();
    willing.contains_key(&context.id)
        && willing.values().any(|report| report.apply_time.is_some())
        && is_quorum(&metrics.borrow_watched(), &willing.into_keys().collect())
}
