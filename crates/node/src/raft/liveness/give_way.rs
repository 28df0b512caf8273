//! Lets a better node lead. A leader transfers leadership to the better node, and a node that does not lead
//! stays out of the election.
//! [`ClusterProgress::better_leader`](super::progress::ClusterProgress::better_leader) decides which node
//! is better.
//!
//! A leader in trouble asks each voter which other voters it reaches, and so learns which quorum that voter
//! would have as the leader. This covers every working quorum: if the leader reaches no member of a quorum,
//! those members get no heartbeats either, and are free to elect a leader themselves. A transfer ends the
//! old leader's heartbeats for good, so if the successor cannot take over, the voters hold an ordinary
//! election.
//!
//! openraft's `quorum_loss_probe_interval` would also handle a leader without a majority. It is not used,
//! because such a leader falls silent as soon as its lease ends. A pause of half an election timeout would
//! then cost an election.
//!
//! After a transfer, the old leader leaves the next election to the others for a while. So does a node whose
//! disk is full or very slow, since a full disk can be fast enough to win every election.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep};

use super::leadership_transfer::known_leader;
use super::observe::{self, is_leader};
use super::progress::can_store;
use super::vote_lease::VoteLease;
use crate::raft::context::Context;
use crate::raft::timing::{LONG_HANG, stall_timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause between a leader's requests for reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A node leaves the election to a better node until there has been no leader for this many election
/// timeouts. Then it stands after all, because the better node may lack entries and be unable to win. A node
/// that has given way, or that cannot even store entries, waits [`LONG_HANG`] longer, and so comes last.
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

/// Gives way to a better leader, and decides whether this node may start elections. Runs until it is
/// dropped. Elections stay off until `vote_lease` has expired, while the cluster is being formed, and while
/// the disk hangs, because the node could not make its own vote durable then.
pub(crate) async fn run(context: Context, vote_lease: VoteLease) {
    let raft = &context.raft;
    let election_timeout = context.election_timeout;
    let forming_cluster = &context.shared.run.forming_cluster;
    let earliest_election = vote_lease.earliest_election(election_timeout);
    let (mut last_leader, mut next_round) = (Instant::now(), Instant::now());
    // The term in which this node gave up its leadership; cleared once a later term has a leader.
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
        let mut hold_time = HOLD_BACK_TIMEOUTS * election_timeout;
        if gave_way_in.is_some() || !can_store(&progress.own.log) {
            hold_time += LONG_HANG;
        }
        let is_suspect = if leads {
            progress.is_in_trouble()
        } else {
            (gave_way_in.is_some() || progress.is_unfit()) && now - last_leader < hold_time
        };
        if !is_suspect || (has_leader && !leads) {
            holds_back = is_suspect;
        } else if now >= next_round {
            let progress = observe::fresh_progress(&context, observe::voters(&context), true).await;
            next_round = Instant::now() + stall_timeout(election_timeout) / 2;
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
