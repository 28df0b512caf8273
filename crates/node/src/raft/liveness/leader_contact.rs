//! This process's contact with a leader: when it last heard one, and whether it is admitted.
//!
//! A node on an older copy of its data is fenced, unless its process is *admitted*. The cluster
//! already works with an admitted process, so fencing it could stop the cluster. A process is
//! admitted:
//!
//! - when it is elected, or
//! - when its leader commits a further entry while this process follows that leader.
//!
//! An append alone does not admit a process, even if openraft accepts it. An older copy has an old
//! vote, so it also accepts the appends of a leader that was deposed since. Only a commit shows
//! that a majority still follows the leader. Snapshots and vote requests do not admit a process.
//!
//! Limits:
//!
//! - The node on the older copy counts towards that majority itself. Peers detect the copy only if
//!   they saw a later start of the original. With enough peers that did not, the node can be
//!   elected, or let a deposed leader commit. It is then admitted, and confirmed writes may be
//!   lost. A node that has applied those writes keeps them: see `message_checks`.
//! - A copy from a time when the node was the only voter elects itself, and so is admitted.
//! - A follower is not admitted while its leader commits nothing, and a restart ends the admission.
//!   So an idle cluster may still fence a copy that it has worked with before.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use aspen_base::model::entry::Vote;
use aspen_base::model::raft_metadata::LogId;

/// What this process has heard from leaders.
#[derive(Default)]
pub(crate) struct LeaderContact {
    state: Mutex<ContactState>,
    /// The vote of the leader whose appends must wait: see `replace_leader`.
    ignored: watch::Sender<Option<Vote>>,
}

#[derive(Default)]
struct ContactState {
    /// When the last append from a leader arrived, heartbeats included, or when this node last
    /// noted that it leads. An append counts even if a hung disk delays its acknowledgement.
    heard: Option<Instant>,
    /// The vote of the latest leader, and the committed entry that its first append named.
    first_append: Option<(Vote, Option<LogId>)>,
    /// The latest term in which this node was elected, and when.
    elected: Option<(u64, Instant)>,
    admitted: bool,
    /// Whether the leader has given this node no service for long: see `replace_leader`.
    is_unserved: bool,
}

impl LeaderContact {
    /// Notes that this node leads.
    pub(crate) fn record_own_leadership(&self) {
        let mut state = self.state.lock();
        state.heard = Some(Instant::now());
        state.admitted = true;
    }

    /// Notes that this node was elected in `term`. Only the first call for a term counts.
    pub(crate) fn record_election(&self, term: u64) {
        let mut state = self.state.lock();
        if state.elected.is_none_or(|(known, _)| known != term) {
            state.elected = Some((term, Instant::now()));
        }
    }

    /// How long ago this node was elected in `term`; `None` if that is not recorded yet.
    pub(crate) fn time_since_election(&self, term: u64) -> Option<Duration> {
        let (known, at) = self.state.lock().elected?;
        (known == term).then(|| at.elapsed())
    }

    /// Notes an append from the leader with `vote`, which has committed its log up to `committed`.
    pub(crate) fn record_append(&self, vote: Vote, committed: Option<LogId>) {
        let mut state = self.state.lock();
        state.heard = Some(Instant::now());
        match state.first_append {
            Some((leader, committed_at_first)) if leader == vote => {
                // An entry of an earlier leader shows nothing about the majority of this one.
                let is_own = |id: LogId| (id.term, id.node_id) == (vote.term, vote.node_id);
                state.admitted |= committed > committed_at_first && committed.is_some_and(is_own);
            }
            _ => state.first_append = Some((vote, committed)),
        }
    }

    pub(super) fn set_unserved(&self, is_unserved: bool) {
        self.state.lock().is_unserved = is_unserved;
    }

    pub(super) fn is_unserved(&self) -> bool {
        self.state.lock().is_unserved
    }

    /// Sets the leader whose appends must wait. Returns whether that is a change.
    pub(super) fn ignore(&self, leader: Option<Vote>) -> bool {
        self.ignored.send_replace(leader) != leader
    }

    /// Whether this node ignores a leadership of node `id`, and so must not elect that node again.
    pub(crate) fn ignores(&self, id: u64) -> bool {
        self.ignored.borrow().is_some_and(|vote| vote.node_id == id)
    }

    /// Returns once this node does not ignore the leader with `vote`.
    pub(crate) async fn until_heeded(&self, vote: Vote) {
        if *self.ignored.borrow() == Some(vote) {
            // This cannot fail, because `self` holds the sender.
            let _ = self
                .ignored
                .subscribe()
                .wait_for(|it| *it != Some(vote))
                .await;
        }
    }

    /// Whether this process is admitted, as the module's comment defines it.
    pub(crate) fn is_admitted(&self) -> bool {
        self.state.lock().admitted
    }

    /// How long ago this process last heard any leader, itself included; `None` if it never has.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.state.lock().heard.map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether these appends admit a process. Each has the term of its leader, and the term and the
    /// index of the committed entry.
    fn admit(appends: &[(u64, u64, u64)]) -> bool {
        let (contact, node_id) = (LeaderContact::default(), 1);
        for &(leader_term, term, index) in appends {
            let vote = Vote {
                term: leader_term,
                node_id,
                committed: true,
            };
            let committed = LogId::of(term, node_id, index);
            contact.record_append(vote, Some(committed));
        }
        contact.is_admitted()
    }

    #[test]
    fn a_follower_is_admitted_only_when_its_leader_commits_a_further_entry() {
        assert!(!admit(&[(2, 2, 7), (2, 2, 7)]), "nothing new is committed");
        assert!(!admit(&[(2, 2, 7), (3, 3, 9)]), "another leader");
        assert!(!admit(&[(3, 2, 7), (3, 2, 8)]), "an earlier leader's entry");
        assert!(admit(&[(2, 2, 7), (2, 2, 8)]));
        assert!(admit(&[(3, 2, 7), (3, 3, 8), (4, 3, 8)]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_since_an_election_starts_again_only_in_a_new_term() {
        let contact = LeaderContact::default();
        let minute = Duration::from_secs(60);
        contact.record_election(2);
        tokio::time::advance(minute).await;
        contact.record_election(2);
        assert_eq!(contact.time_since_election(2), Some(minute));
        assert_eq!(contact.time_since_election(3), None);
        contact.record_election(3);
        assert_eq!(contact.time_since_election(3), Some(Duration::ZERO));
    }

    #[test]
    fn a_leader_is_admitted() {
        let contact = LeaderContact::default();
        contact.record_own_leadership();
        assert!(contact.is_admitted());
    }
}
