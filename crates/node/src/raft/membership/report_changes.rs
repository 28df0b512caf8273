//! Logs every change of the leader or the members. So the text log of every node shows which node
//! led when.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::raft::context::Context;
use crate::raft::liveness::leadership_transfer;
use crate::raft::network::LocalNode;
use crate::raft::storage::state_machine::Raft;
use crate::raft::types::RaftStoredMembership;
use aspen_base::telemetry::{counters, events};

/// A member: where its peers reach it, and whether it votes.
type AddressAndRole = (String, bool);

/// The state that was logged last.
#[derive(Debug, Default)]
struct LastLogged {
    term: u64,
    leader: Option<u64>,
    members: BTreeMap<u64, AddressAndRole>,
}

/// Logs when this node, the elected leader, loses its majority, and when it regains a majority.
async fn watch_majority(raft: &Raft, local: &LocalNode, election_timeout: Duration) {
    let id = local.id();
    let metrics = raft.metrics();
    let mut had_no_majority = false;
    loop {
        sleep(election_timeout).await;
        let (without_majority, leads, term) = {
            let now = metrics.borrow_watched();
            let silence = leadership_transfer::time_without_majority(&now, local, election_timeout);
            (silence, now.state == ServerState::Leader, now.current_term)
        };
        match without_majority {
            Some(silence) if !had_no_majority => tracing::warn!(
                target: "aspen::raft",
                MESSAGE_ID = events::MAJORITY_LOST,
                ASPEN_TERM = term,
                "This node ({id}) was elected in term {term} and leads nobody: it has not heard \
                 from a majority for {:.1} s",
                silence.as_secs_f64()
            ),
            // If another node leads now, `LastLogged::log_leader` logs that.
            None if had_no_majority && leads => tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::MAJORITY_REGAINED,
                ASPEN_TERM = term,
                "This node ({id}) has a majority again and leads in term {term}"
            ),
            _ => {}
        }
        had_no_majority = without_majority.is_some();
    }
}

/// Logs when this node's leader becomes silent and no other node replaces it. Also logs when this
/// node hears from that leader again.
async fn watch_leader(raft: &Raft, local: &LocalNode, election_timeout: Duration) {
    let metrics = raft.metrics();
    let mut silent_leader = None;
    loop {
        sleep(election_timeout).await;
        let (leader, is_known, term) = {
            let now = metrics.borrow_watched();
            let leader = now.current_leader.filter(|id| *id != now.id);
            let known = leadership_transfer::known_leader(&now, local, election_timeout);
            (leader, known.is_some(), now.current_term)
        };
        match leader {
            Some(leader) if !is_known && silent_leader != Some(leader) => tracing::warn!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADER_UNKNOWN,
                ASPEN_TERM = term,
                "Node {leader}, which led in term {term}, is silent: no leader is known"
            ),
            Some(leader) if is_known && silent_leader == Some(leader) => tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADER_CHANGED,
                ASPEN_LEADER = leader,
                ASPEN_TERM = term,
                "Node {leader} is reachable again and leads in term {term}"
            ),
            _ => {}
        }
        silent_leader = leader.filter(|_| !is_known);
    }
}

/// Starts watching. Logs the leader at the start, but not the members: each member was logged when
/// it joined.
pub(crate) fn start(context: &Context) -> AbortHandle {
    let (raft, local) = (context.raft.clone(), Arc::clone(context.peers.local()));
    let (id, election_timeout) = (local.id(), context.election_timeout);
    let mut metrics = raft.server_metrics();
    let log_changes = async move {
        let mut logged = LastLogged {
            members: members(&metrics.borrow_watched().membership_config).unwrap_or_default(),
            ..LastLogged::default()
        };
        loop {
            let (term, leader, members) = {
                let now = metrics.borrow_watched();
                let members = members(&now.membership_config);
                (now.vote.leader_id.term, now.current_leader, members)
            };
            logged.log_leader(id, term, leader);
            if let Some(members) = members {
                logged.log_members(members);
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    let watching = tokio::spawn(async move {
        tokio::select! {
            () = log_changes => {}
            () = watch_majority(&raft, &local, election_timeout) => {}
            () = watch_leader(&raft, &local, election_timeout) => {}
        }
    });
    watching.abort_handle()
}

/// The members; `None` during a membership change (joint consensus), and while the log has no
/// membership. The log has none when an initial member has dropped its own first entry to make room for
/// the first leader's.
fn members(membership: &RaftStoredMembership) -> Option<BTreeMap<u64, AddressAndRole>> {
    if membership.get_joint_config().len() > 1 || membership.nodes().next().is_none() {
        return None;
    }
    let voters: Vec<_> = membership.voter_ids().collect();
    let role = |(id, node): (&u64, &openraft::BasicNode)| {
        let votes = voters.contains(id);
        (*id, (node.addr.clone(), votes))
    };
    Some(membership.nodes().map(role).collect())
}

impl LastLogged {
    /// Logs who leads, if the leader or the leader's term has changed.
    fn log_leader(&mut self, id: u64, term: u64, leader: Option<u64>) {
        let has_changed = leader != self.leader || (leader.is_some() && term != self.term);
        if !has_changed {
            return;
        }
        if self.leader == Some(id) && leader != Some(id) {
            tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADERSHIP_LOST,
                ASPEN_LEADER = leader,
                ASPEN_TERM = term,
                "This node ({id}) is no longer the leader; the term is {term}"
            );
        }
        match leader {
            Some(leader) if leader == id => tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADERSHIP_GAINED,
                ASPEN_LEADER = leader,
                ASPEN_TERM = term,
                "This node ({id}) leads in term {term}"
            ),
            Some(leader) => tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADER_CHANGED,
                ASPEN_LEADER = leader,
                ASPEN_TERM = term,
                "Node {leader} leads in term {term}"
            ),
            None => tracing::warn!(
                target: "aspen::raft",
                MESSAGE_ID = events::LEADER_UNKNOWN,
                ASPEN_TERM = term,
                "No leader is known; the term is {term}"
            ),
        }
        if leader.is_some() {
            counters::LEADER_CHANGES.inc();
        }
        (self.term, self.leader) = (term, leader);
    }

    /// Logs each member that was added, changed or removed.
    fn log_members(&mut self, members: BTreeMap<u64, AddressAndRole>) {
        for (id, role) in &members {
            match self.members.get(id) {
                Some(logged) if logged == role => {}
                Some(_) => log_member(events::MEMBER_CHANGED, "is now", *id, role),
                None => log_member(events::MEMBER_ADDED, "was added as", *id, role),
            }
        }
        for id in self.members.keys().filter(|id| !members.contains_key(id)) {
            tracing::info!(
                target: "aspen::raft",
                MESSAGE_ID = events::MEMBER_REMOVED,
                ASPEN_MEMBER = id,
                "Node {id} is no longer a member of the cluster"
            );
        }
        self.members = members;
    }
}

fn log_member(message_id: &str, verb: &str, id: u64, (address, votes): &AddressAndRole) {
    let role = if *votes { "a voter" } else { "a learner" };
    tracing::info!(
        target: "aspen::raft",
        MESSAGE_ID = message_id,
        ASPEN_MEMBER = id,
        ASPEN_PEER_ADDRESS = address,
        ASPEN_VOTER = u8::from(*votes),
        "Node {id} at {address} {verb} {role}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use aspen_base::telemetry::testing::text_of;

    #[test]
    fn leaders_are_logged_once_each_term_and_their_loss_too() {
        let lines = text_of("info", || {
            let mut logged = LastLogged::default();
            for (term, leader) in [
                (1, None),
                (1, Some(2)),
                (1, Some(2)),
                (2, None),
                (2, Some(1)),
                (3, Some(1)),
                (4, Some(3)),
                (5, None),
            ] {
                logged.log_leader(1, term, leader);
            }
        });
        assert_eq!(
            lines,
            [
                " INFO aspen::raft: Node 2 leads in term 1",
                " WARN aspen::raft: No leader is known; the term is 2",
                " INFO aspen::raft: This node (1) leads in term 2",
                " INFO aspen::raft: This node (1) leads in term 3",
                " INFO aspen::raft: This node (1) is no longer the leader; the term is 4",
                " INFO aspen::raft: Node 3 leads in term 4",
                " WARN aspen::raft: No leader is known; the term is 5",
            ]
        );
    }

    #[test]
    fn members_are_logged_when_added_changed_or_removed() {
        let role = |address: &str, votes| (address.to_owned(), votes);
        let lines = text_of("info", || {
            let mut logged = LastLogged::default();
            let one = (1, role("a:1", true));
            logged.log_members(BTreeMap::from([one.clone()]));
            logged.log_members(BTreeMap::from([one.clone()]));
            logged.log_members(BTreeMap::from([one.clone(), (2, role("b:1", false))]));
            logged.log_members(BTreeMap::from([one.clone(), (2, role("b:1", true))]));
            logged.log_members(BTreeMap::from([one]));
        });
        assert_eq!(
            lines,
            [
                " INFO aspen::raft: Node 1 at a:1 was added as a voter",
                " INFO aspen::raft: Node 2 at b:1 was added as a learner",
                " INFO aspen::raft: Node 2 at b:1 is now a voter",
                " INFO aspen::raft: Node 2 is no longer a member of the cluster",
            ]
        );
    }

    /// Regression: in a new cluster, a node logged that all members were removed.
    #[test]
    fn a_log_without_a_membership_says_nothing_about_the_members() {
        assert_eq!(members(&RaftStoredMembership::default()), None);
    }
}
