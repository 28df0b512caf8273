//! The incarnation and the session of each peer, as learned in handshakes.
//!
//! Each data directory has an *incarnation*, a random number that is drawn when the directory is
//! made. Each process has a *session*, a random number that is drawn at its start. A node whose
//! data was lost, copied or restored from an older copy may have forgotten votes that it gave and
//! entries that it acknowledged. Its vote could elect a leader that lacks a confirmed write. There
//! are three signs of such a node:
//!
//! - An ID comes back with another incarnation: the data was lost.
//! - Two sessions are alive at once: they work on two copies of one directory.
//! - The *history*, the list of the latest sessions that a directory stores, lacks the node's last
//!   known session: the data is an older copy.
//!
//! Invariants:
//!
//! - A member's incarnation is durable, and stays recorded after the member is removed. Its last
//!   process is saved, too, but without waiting for the disk. Nodes that were never members are
//!   kept in memory only, at most [`MAX_NON_MEMBERS`] of them.
//! - The last process that appeared under an ID is the current one. So if an earlier process
//!   connects again, both run at the same time.

use std::collections::BTreeMap;

use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::protocol::peer::Process;

/// Recorded as the incarnation of a node that has lost acknowledged entries. A real incarnation is
/// 128 random bits, so in practice it never has this value.
const LOST: u128 = 0;

/// The maximum number of non-members that are remembered.
const MAX_NON_MEMBERS: usize = 64;

/// How many of a node's most recent sessions are remembered.
const MAX_SESSIONS: usize = 16;

/// The known identity of the node with one ID.
#[derive(Clone, Debug, Default)]
struct PeerIdentity {
    incarnation: u128,
    /// Whether the incarnation is on disk.
    recorded: bool,
    /// The sessions seen since this node's start, oldest first. The last is the current one.
    sessions: Vec<u128>,
    /// The sessions that were found to run at the same time.
    duplicates: Vec<u128>,
    /// The peer's last known process. It may be from before this node's last restart.
    last: Option<Process>,
}

/// The classification of a process that claims a node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessClass {
    /// The current process of its node ID, or the first one that this node sees since its own
    /// start, or a non-member with new data.
    Known,
    /// A new process on the known data. The previous process may still run, on a copy of it.
    Restarted,
    /// A new process on a copy of the data; the original was started again after the copy was made.
    OlderCopy,
    /// A process that a later one has replaced.
    Replaced,
    /// One of two processes that were found to run at the same time.
    Duplicate,
    /// A process with another incarnation than the recorded one, or any process of a node that has
    /// lost acknowledged entries.
    OtherData,
}

/// The identity of each peer, by node ID.
#[derive(Debug, Default)]
pub(crate) struct PeerIdentities(BTreeMap<u64, PeerIdentity>);

impl PeerIdentities {
    /// Builds the identities from the Raft log: each member's incarnation and last process.
    pub(crate) fn from_records(
        incarnations: BTreeMap<u64, u128>,
        last: &BTreeMap<u64, Process>,
    ) -> Self {
        let identities = incarnations.into_iter().map(|(id, incarnation)| {
            let last = last.get(&id).copied();
            let identity = PeerIdentity {
                incarnation,
                recorded: true,
                last: last.filter(|last| last.incarnation == incarnation),
                ..PeerIdentity::default()
            };
            (id, identity)
        });
        Self(identities.collect())
    }

    /// The incarnations that the log has to record.
    pub(crate) fn to_record(&self) -> BTreeMap<u64, u128> {
        let recorded = self.0.iter().filter(|(_, identity)| identity.recorded);
        recorded
            .map(|(id, identity)| (*id, identity.incarnation))
            .collect()
    }

    /// The last process of each member, for the log to record.
    pub(crate) fn last_processes(&self) -> BTreeMap<u64, Process> {
        let members = self.0.iter().filter(|(_, identity)| identity.recorded);
        members
            .filter_map(|(id, identity)| Some((*id, identity.last?)))
            .collect()
    }

    pub(crate) fn classify(&self, id: u64, process: Process, history: &[u64]) -> ProcessClass {
        let Some(identity) = self.0.get(&id) else {
            return ProcessClass::Known;
        };
        let (incarnation, session) = (process.incarnation, process.session);
        let is_older_than = |last: Process| !continues_from(process, history, last);
        match identity.sessions.last() {
            // Only the incarnations of members are recorded. A non-member has given no vote and
            // acknowledged no entry, so its ID may come back with other data.
            _ if identity.incarnation != incarnation && !identity.recorded => ProcessClass::Known,
            _ if identity.incarnation != incarnation => ProcessClass::OtherData,
            _ if identity.duplicates.contains(&session) => ProcessClass::Duplicate,
            Some(current) if *current == session => ProcessClass::Known,
            Some(_) if identity.sessions.contains(&session) => ProcessClass::Replaced,
            _ if identity.last.is_some_and(is_older_than) => ProcessClass::OlderCopy,
            None => ProcessClass::Known,
            Some(_) => ProcessClass::Restarted,
        }
    }

    /// The session of the current process of node `id`; `None` if this node has accepted no process of
    /// that node since its own start.
    pub(crate) fn session(&self, id: u64) -> Option<u128> {
        self.0.get(&id)?.sessions.last().copied()
    }

    /// The highest feature level that a node's current process reads, once that process is known.
    pub(crate) fn feature_level(&self, id: u64) -> Option<u32> {
        let identity = self.0.get(&id)?;
        let current = identity.last.filter(|_| !identity.sessions.is_empty());
        current.map(|process| process.feature_level)
    }

    /// Whether the incarnation of node `id` is recorded durably.
    pub(crate) fn is_recorded(&self, id: u64) -> bool {
        self.0.get(&id).is_some_and(|identity| identity.recorded)
    }

    /// The known incarnation of node `id`.
    pub(crate) fn incarnation(&self, id: u64) -> Option<u128> {
        self.0.get(&id).map(|identity| identity.incarnation)
    }

    /// Whether node `id` may have `incarnation`, which is so unless a different incarnation is recorded.
    pub(crate) fn allows(&self, id: u64, incarnation: u128) -> bool {
        !self.is_recorded(id) || self.incarnation(id) == Some(incarnation)
    }

    /// Makes `process` the current one of node `id`. [`Self::allows`] must accept its incarnation.
    pub(crate) fn set_current(&mut self, id: u64, process: Process) {
        let non_members = self.0.iter().filter(|(_, identity)| !identity.recorded);
        let non_members: Vec<_> = non_members.map(|(id, _)| *id).collect();
        if non_members.len() >= MAX_NON_MEMBERS && !self.0.contains_key(&id) {
            // Make room. It does not matter which non-member is forgotten.
            if let Some(forgotten) = non_members.first() {
                self.0.remove(forgotten);
            }
        }
        let identity = self.0.entry(id).or_default();
        if identity.incarnation != process.incarnation {
            identity.incarnation = process.incarnation;
            identity.sessions.clear();
        }
        if identity.sessions.last() != Some(&process.session) {
            if identity.sessions.len() >= MAX_SESSIONS {
                identity.sessions.remove(0);
            }
            identity.sessions.push(process.session);
        }
        identity.last = Some(process);
    }

    /// Marks the incarnation of node `id`, a member, as recorded durably.
    pub(crate) fn mark_recorded(&mut self, id: u64) {
        if let Some(identity) = self.0.get_mut(&id) {
            identity.recorded = true;
        }
    }

    /// Notes that these two processes of node `id` run at the same time.
    pub(crate) fn mark_duplicates(&mut self, id: u64, sessions: [u128; 2]) {
        if let Some(identity) = self.0.get_mut(&id) {
            identity.duplicates = sessions.to_vec();
        }
    }

    /// Notes that node `id` has lost acknowledged entries. From now on, every process with that ID
    /// is [`ProcessClass::OtherData`].
    pub(crate) fn mark_data_lost(&mut self, id: u64) {
        let identity = self.0.entry(id).or_default();
        (identity.incarnation, identity.recorded) = (LOST, true);
    }

    /// Whether this node still exchanges requests with a process that it has accepted.
    pub(crate) fn is_accepted(&self, id: u64, session: u128) -> bool {
        self.0.get(&id).is_none_or(|identity| {
            let is_current = identity.sessions.last().is_none_or(|last| *last == session);
            is_current && identity.incarnation != LOST && !identity.duplicates.contains(&session)
        })
    }
}

/// The message for the operator if two processes run as node `id`.
pub(crate) fn duplicate_message(id: u64) -> String {
    format!(
        "two processes run as node {id}, on copies of one data directory, and both are barred: \
         stop both, start only the one whose directory took part in the cluster last (after a move, \
         the one on the new machine), and move the other directory away. The cluster may still \
         refuse it. {}",
        next_step(&NodeState::LostMember)
    )
}

/// The message for the operator if node `id` runs on an older copy of its data.
pub(crate) fn older_copy_message(id: u64) -> String {
    format!(
        "node {id} runs on a copy of its data directory, and the original has run since: it \
         may have forgotten votes and entries. Put the newer directory back, or start the node where \
         that is. {}. If too few nodes are left for that, run `aspenctl new-cluster` on the node \
         that `aspenctl status` names",
        next_step(&NodeState::LostMember)
    )
}

/// The message for the operator if node `id` has come back with other data.
pub(crate) fn other_data_message(id: u64) -> String {
    format!(
        "node {id} was known with other data before, and may have forgotten votes and entries. {}",
        next_step(&NodeState::LostMember)
    )
}

/// Whether `process` runs on the data that the process `last` left behind, and not on an older
/// copy.
///
/// `history` lists the latest sessions on the data, newest first. If the start count has grown by n
/// since `last`, then `history[n]` must be the session of `last`. An older copy never has it there,
/// however often it is started. Returns `true` if a start count is unknown or the history is too
/// short to tell.
fn continues_from(process: Process, history: &[u64], last: Process) -> bool {
    if process.starts == 0 || last.starts == 0 || process.session == last.session {
        return true;
    }
    let new_starts = process.starts.checked_sub(last.starts);
    let Some(new_starts) = new_starts.filter(|count| *count > 0) else {
        return false;
    };
    let position = usize::try_from(new_starts).ok();
    let session = position.and_then(|position| history.get(position));
    session.is_none_or(|session| *session == last.short_session())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(incarnation: u128, session: u128) -> Process {
        Process {
            incarnation,
            session,
            feature_level: 0,
            starts: 0,
        }
    }

    #[test]
    fn a_restart_is_distinguished_from_a_second_process_and_from_other_data() {
        let mut identities =
            PeerIdentities::from_records(BTreeMap::from([(2, 7)]), &BTreeMap::new());
        assert_eq!(
            identities.classify(2, process(7, 1), &[]),
            ProcessClass::Known
        );
        assert_eq!(
            identities.classify(2, process(8, 1), &[]),
            ProcessClass::OtherData
        );
        identities.set_current(2, process(7, 1));
        assert_eq!(
            identities.classify(2, process(7, 1), &[]),
            ProcessClass::Known
        );
        assert_eq!(
            identities.classify(2, process(7, 2), &[]),
            ProcessClass::Restarted
        );
        identities.set_current(2, process(7, 2));
        assert_eq!(
            identities.classify(2, process(7, 1), &[]),
            ProcessClass::Replaced
        );
        assert!(!identities.is_accepted(2, 1) && identities.is_accepted(2, 2));
        identities.mark_duplicates(2, [1, 2]);
        assert_eq!(
            identities.classify(2, process(7, 2), &[]),
            ProcessClass::Duplicate
        );
        assert_eq!(
            identities.classify(2, process(7, 1), &[]),
            ProcessClass::Duplicate
        );
        assert!(!identities.is_accepted(2, 2));
        // A process that is started after the other one was stopped is neither of the two.
        assert_eq!(
            identities.classify(2, process(7, 3), &[]),
            ProcessClass::Restarted
        );
    }

    #[test]
    fn a_copy_of_data_that_was_started_since_is_known_however_often_it_is_started() {
        let start = |session, starts| Process {
            starts,
            ..process(7, session)
        };
        let mut identities = PeerIdentities::default();
        identities.set_current(2, start(1, 4));
        identities.mark_recorded(2);
        let recorded =
            PeerIdentities::from_records(identities.to_record(), &identities.last_processes());
        for (identities, next) in [
            (&identities, ProcessClass::Restarted),
            (&recorded, ProcessClass::Known),
        ] {
            let classify = |session, starts, history: &[u64]| {
                identities.classify(2, start(session, starts), history)
            };
            assert_eq!(classify(1, 4, &[1, 9]), ProcessClass::Known);
            assert_eq!(classify(2, 5, &[2, 1, 9]), next);
            assert_eq!(classify(2, 6, &[2, 3, 1, 9]), next);
            for (starts, history) in [(3, &[2, 8][..]), (4, &[2, 9]), (5, &[2, 3, 9])] {
                assert_eq!(classify(2, starts, history), ProcessClass::OlderCopy);
            }
            // The last known start is too long ago, or the process reports no starts.
            assert_eq!(classify(2, 900, &[2, 3]), next);
            assert_eq!(classify(2, 0, &[]), next);
        }
        // The last process is dropped if another incarnation is recorded for its ID.
        let other =
            PeerIdentities::from_records(BTreeMap::from([(2, 8)]), &identities.last_processes());
        assert!(other.last_processes().is_empty());
    }

    #[test]
    fn non_members_are_forgotten_before_members_and_are_never_recorded() {
        let mut identities = PeerIdentities::default();
        identities.set_current(2, process(7, 1));
        identities.mark_recorded(2);
        for id in 10..10_000 {
            identities.set_current(id, process(1, 1));
        }
        assert_eq!(identities.0.len(), MAX_NON_MEMBERS + 1);
        assert_eq!(identities.to_record(), BTreeMap::from([(2, 7)]));
    }

    #[test]
    fn a_node_that_lost_acknowledged_entries_always_counts_as_other_data() {
        let mut identities = PeerIdentities::default();
        identities.set_current(2, process(7, 1));
        identities.mark_data_lost(2);
        assert_eq!(
            identities.classify(2, process(7, 1), &[]),
            ProcessClass::OtherData
        );
        assert_eq!(identities.to_record(), BTreeMap::from([(2, LOST)]));
        assert!(!identities.is_accepted(2, 1));
    }
}
