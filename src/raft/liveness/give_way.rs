//! Lets a better node lead: a leader hands over to it, and any other node leaves the election to it.
//! [`ClusterProgress::better_leader`](super::progress::ClusterProgress::better_leader) decides.
//!
//! A leader in trouble asks the voters which quorum they would have. That finds any working quorum: a
//! leader that reaches none of its members keeps none of them from voting, either. A transfer ends the
//! heartbeats for good, so if the successor cannot take over, the voters hold an ordinary election.
//!
//! openraft's `quorum_loss_probe_interval` would cover a leader without a majority, but it falls silent
//! when its lease ends. A pause of half an election timeout would then cost an election.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep};

use super::leadership_transfer::{is_leader, known_leader};
use super::observe;
use super::vote_lease::VoteLease;
use crate::raft::context::Context;
use crate::raft::timing::{LONG_HANG, stall_timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause between a leader's requests for reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// For so many election timeouts without a leader, and two slow syncs, a node leaves the election to a
/// better one. Then it stands after all, because the better one may lack entries.
const HOLD_BACK_TIMEOUTS: u32 = 6;

/// Keeps a leader's reports current. Runs until it is dropped.
pub(crate) async fn collect_reports(context: Context) {
    loop {
        sleep(REPORT_INTERVAL).await;
        if is_leader(&context.raft) {
            let members = context.peers.local().cluster.member_ids();
            observe::fresh_progress(&context, members.into_iter().collect(), false).await;
        } else {
            context.reports.lock().clear();
        }
    }
}

/// Runs until it is dropped. It enables elections, but not before `vote_lease` has expired, not while the
/// cluster is being formed, and not while the disk hangs: the node could not make its own vote durable.
pub(crate) async fn run(context: Context, vote_lease: VoteLease) {
    let raft = &context.raft;
    let election_timeout = context.election_timeout;
    let forming_cluster = &context.shared.run.forming_cluster;
    let earliest_election = vote_lease.earliest_election(election_timeout);
    let hold_time = HOLD_BACK_TIMEOUTS * election_timeout + LONG_HANG;
    let (mut last_leader, mut next_survey) = (Instant::now(), Instant::now());
    // The term in which this node gave way, until there is a later leader.
    let mut gave_way_in = None;
    let mut holds_back = false;
    loop {
        sleep(POLL_INTERVAL).await;
        let now = Instant::now();
        let metrics = raft.metrics().borrow_watched().clone();
        let term = metrics.vote.leader_id.term;
        let has_leader = known_leader(&metrics, context.peers.local(), election_timeout).is_some();
        if has_leader {
            last_leader = now;
            gave_way_in.take_if(|earlier| *earlier < term);
        }
        let leads = metrics.state == ServerState::Leader && gave_way_in != Some(term);
        let progress = observe::progress(&context);
        let is_suspect = if leads {
            progress.is_in_trouble()
        } else {
            (gave_way_in.is_some() || progress.is_unfit()) && now - last_leader < hold_time
        };
        if !is_suspect || (has_leader && !leads) {
            holds_back = is_suspect;
        } else if now >= next_survey {
            let progress = observe::fresh_progress(&context, observe::voters(&context), true).await;
            next_survey = Instant::now() + stall_timeout(election_timeout) / 2;
            let better = progress.better_leader();
            holds_back = better.is_some();
            if leads && let Some(successor) = better {
                hand_over(&context, successor).await;
                gave_way_in = Some(term);
                last_leader = Instant::now();
            }
        }
        let must_wait = earliest_election.is_some_and(|end| now < end)
            || forming_cluster.load(Ordering::Relaxed)
            || context.shared.health.now().hangs;
        raft.runtime_config().elect(!holds_back && !must_wait);
    }
}

async fn hand_over(context: &Context, successor: u64) {
    tracing::info!(
        target: "aspen::raft::liveness",
        "Handing leadership over to node {successor}, which has a quorum that commits sooner"
    );
    // This fails only if the node stops.
    let _ = context.raft.trigger().transfer_leader(successor).await;
}
