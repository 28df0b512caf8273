//! Which data and which process each other node had when this node met it.
//!
//! Each data directory has an *incarnation*, a random number made with it, and each process that
//! works on it a *session*. A node whose data was lost, copied or set back has forgotten votes that
//! it gave and entries that it confirmed. Its vote could elect a leader that lacks a confirmed write.
//! There are three signs of that:
//!
//! - An id comes back with another incarnation: the data was lost.
//! - Two sessions are alive at once: they work on two copies of one directory.
//! - The history of the data lacks the process that was met last: it is an older copy.
//!
//! Invariants:
//!
//! - What is known of a member's data is durable, and so is its last process. What is known of
//!   others is forgotten with this process, and bounded by [`MAX_NON_MEMBERS`].
//! - The last process that appeared under an id is the current one. So if an earlier one speaks
//!   again, both run at once.

use std::collections::BTreeMap;

use crate::format::peer::Process;

/// Recorded in place of the incarnation of a node that has lost what it confirmed: no data has it.
const LOST: u128 = 0;

/// Most nodes that are remembered without being members.
const MAX_NON_MEMBERS: usize = 64;

/// Most processes that are remembered of each: the last so many starts.
const MOST_SESSIONS: usize = 16;

/// What is known of who holds an id.
#[derive(Clone, Debug, Default)]
struct PeerIdentity {
    incarnation: u128,
    /// Whether the incarnation is on disk.
    recorded: bool,
    /// In the order in which they came; the last is the current one.
    sessions: Vec<u128>,
    /// Those that were found to run at once.
    doubled: Vec<u128>,
    /// The last process that was met, by this one or one before it.
    last: Option<Process>,
}

/// What a process is that speaks as a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Found {
    /// The first of its id, or the one that is known.
    Known,
    /// A process that was not heard of, on the data that is known.
    Started,
    /// A process that was not heard of, on data that was started again after it was copied.
    OlderCopy,
    /// A process after which another one came.
    Earlier,
    /// One of two that were found to run at once.
    Doubled,
    /// Somebody with other data.
    OtherData,
}

/// Who holds each id.
#[derive(Debug, Default)]
pub(in crate::raft) struct PeerIdentities(BTreeMap<u64, PeerIdentity>);

impl PeerIdentities {
    /// What the log records: the data of each member, and who worked on it last.
    pub(in crate::raft) fn recorded(
        incarnations: BTreeMap<u64, u128>,
        last: &BTreeMap<u64, Process>,
    ) -> Self {
        let identities = incarnations.into_iter().map(|(id, incarnation)| {
            let last = last.get(&id).copied();
            let holder = PeerIdentity {
                incarnation,
                recorded: true,
                last: last.filter(|last| last.incarnation == incarnation),
                ..PeerIdentity::default()
            };
            (id, holder)
        });
        Self(identities.collect())
    }

    /// What the log is to record.
    pub(in crate::raft) fn to_record(&self) -> BTreeMap<u64, u128> {
        let recorded = self.0.iter().filter(|(_, holder)| holder.recorded);
        recorded
            .map(|(id, holder)| (*id, holder.incarnation))
            .collect()
    }

    /// Who worked last on the data of each member, for the log to record.
    pub(in crate::raft) fn last(&self) -> BTreeMap<u64, Process> {
        let members = self.0.iter().filter(|(_, holder)| holder.recorded);
        members
            .filter_map(|(id, holder)| Some((*id, holder.last?)))
            .collect()
    }

    pub(in crate::raft) fn find(&self, id: u64, process: Process, history: &[u64]) -> Found {
        let Some(holder) = self.0.get(&id) else {
            return Found::Known;
        };
        let Process {
            incarnation,
            session,
            ..
        } = process;
        match holder.sessions.last() {
            // Nothing was promised to this node, or by it, under an id that is no member's.
            _ if holder.incarnation != incarnation && !holder.recorded => Found::Known,
            _ if holder.incarnation != incarnation => Found::OtherData,
            _ if holder.doubled.contains(&session) => Found::Doubled,
            Some(current) if *current == session => Found::Known,
            Some(_) if holder.sessions.contains(&session) => Found::Earlier,
            _ if holder
                .last
                .is_some_and(|last| !goes_on(process, history, last)) =>
            {
                Found::OlderCopy
            }
            None => Found::Known,
            Some(_) => Found::Started,
        }
    }

    /// The current process of a node.
    pub(in crate::raft) fn session(&self, id: u64) -> Option<u128> {
        self.0.get(&id)?.sessions.last().copied()
    }

    /// The highest feature level that the current process of a node reads, once it was heard of.
    pub(in crate::raft) fn feature_level(&self, id: u64) -> Option<u32> {
        let holder = self.0.get(&id)?;
        let current = holder.last.filter(|_| !holder.sessions.is_empty());
        current.map(|process| process.feature_level)
    }

    /// Whether the data of node `id` is known for good.
    pub(in crate::raft) fn is_recorded(&self, id: u64) -> bool {
        self.0.get(&id).is_some_and(|holder| holder.recorded)
    }

    /// The data with which node `id` was met.
    pub(in crate::raft) fn incarnation(&self, id: u64) -> Option<u128> {
        self.0.get(&id).map(|holder| holder.incarnation)
    }

    /// Makes `process` the current one of node `id`.
    pub(in crate::raft) fn take(&mut self, id: u64, process: Process) {
        let non_members = self.0.iter().filter(|(_, holder)| !holder.recorded);
        let non_members: Vec<_> = non_members.map(|(id, _)| *id).collect();
        if non_members.len() >= MAX_NON_MEMBERS && !self.0.contains_key(&id) {
            // Any of them: none is a member.
            if let Some(forgotten) = non_members.first() {
                self.0.remove(forgotten);
            }
        }
        let holder = self.0.entry(id).or_default();
        if holder.incarnation != process.incarnation {
            holder.incarnation = process.incarnation;
            holder.sessions.clear();
        }
        if holder.sessions.last() != Some(&process.session) {
            if holder.sessions.len() >= MOST_SESSIONS {
                holder.sessions.remove(0);
            }
            holder.sessions.push(process.session);
        }
        holder.last = Some(process);
    }

    /// Node `id` is a member: what is known of its data is for good.
    pub(in crate::raft) fn keep(&mut self, id: u64) {
        if let Some(holder) = self.0.get_mut(&id) {
            holder.recorded = true;
        }
    }

    /// These processes of node `id` run at once.
    pub(in crate::raft) fn double(&mut self, id: u64, sessions: [u128; 2]) {
        if let Some(holder) = self.0.get_mut(&id) {
            holder.doubled = sessions.to_vec();
        }
    }

    /// Node `id` has lost what it confirmed: from now on, whatever it has is other data.
    pub(in crate::raft) fn disown(&mut self, id: u64) {
        let holder = self.0.entry(id).or_default();
        (holder.incarnation, holder.recorded) = (LOST, true);
    }

    /// Whether requests go on between this node and a process that it has let in.
    pub(in crate::raft) fn is_welcome(&self, id: u64, session: u128) -> bool {
        self.0.get(&id).is_none_or(|holder| {
            let is_current = holder.sessions.last().is_none_or(|last| *last == session);
            is_current && holder.incarnation != LOST && !holder.doubled.contains(&session)
        })
    }
}

/// What an operator is told if two processes run as node `id`.
pub(in crate::raft) fn doubled(id: u64) -> String {
    format!(
        "two processes run as node {id}, on copies of one data directory, and neither counts: stop \
         both, set the copy aside, and start the other one again. If that is refused, replace the member"
    )
}

/// The same if its data was set back.
pub(in crate::raft) fn older_copy(id: u64) -> String {
    format!(
        "node {id} was started again since its data directory was copied, and this is the copy: it may \
         have forgotten votes and entries. Put the newer directory back, or remove the node (aspenctl \
         members remove {id}) and add a new one. If too few others are left for that, as when all were \
         set back: aspenctl new-cluster, on the node that aspenctl status names"
    )
}

/// The same if it has come back with other data.
pub(in crate::raft) fn other_data(id: u64) -> String {
    format!(
        "node {id} was here before with other data, and may have forgotten votes and entries: remove \
         it (aspenctl members remove {id}), and add a node with an id that was never used and an \
         empty data directory"
    )
}

/// Whether `process` works on the data that `last` left, as far as its history tells: it has `last`
/// in its place. An older copy never has, however often it is started.
fn goes_on(process: Process, history: &[u64], last: Process) -> bool {
    if process.starts == 0 || last.starts == 0 || process.session == last.session {
        return true;
    }
    let since = process.starts.checked_sub(last.starts);
    let Some(since) = since.filter(|since| *since > 0) else {
        return false;
    };
    let there = usize::try_from(since).ok().and_then(|at| history.get(at));
    there.is_none_or(|mark| *mark == last.mark())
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
    fn a_restart_is_told_from_a_second_process_and_from_other_data() {
        let mut identities = PeerIdentities::recorded(BTreeMap::from([(2, 7)]), &BTreeMap::new());
        assert_eq!(identities.find(2, process(7, 1), &[]), Found::Known);
        assert_eq!(identities.find(2, process(8, 1), &[]), Found::OtherData);
        identities.take(2, process(7, 1));
        assert_eq!(identities.find(2, process(7, 1), &[]), Found::Known);
        assert_eq!(identities.find(2, process(7, 2), &[]), Found::Started);
        identities.take(2, process(7, 2));
        assert_eq!(identities.find(2, process(7, 1), &[]), Found::Earlier);
        assert!(!identities.is_welcome(2, 1) && identities.is_welcome(2, 2));
        identities.double(2, [1, 2]);
        assert_eq!(identities.find(2, process(7, 2), &[]), Found::Doubled);
        assert_eq!(identities.find(2, process(7, 1), &[]), Found::Doubled);
        assert!(!identities.is_welcome(2, 2));
        // Whoever is started again, the other one having been stopped, is neither.
        assert_eq!(identities.find(2, process(7, 3), &[]), Found::Started);
    }

    #[test]
    fn a_copy_of_data_that_was_started_since_is_known_however_often_it_is_started() {
        let start = |session, starts| Process {
            starts,
            ..process(7, session)
        };
        let mut identities = PeerIdentities::default();
        identities.take(2, start(1, 4));
        identities.keep(2);
        let recorded = PeerIdentities::recorded(identities.to_record(), &identities.last());
        for (identities, next) in [(&identities, Found::Started), (&recorded, Found::Known)] {
            let find = |session, starts, history: &[u64]| {
                identities.find(2, start(session, starts), history)
            };
            assert_eq!(find(1, 4, &[1, 9]), Found::Known);
            assert_eq!(find(2, 5, &[2, 1, 9]), next);
            assert_eq!(find(2, 6, &[2, 3, 1, 9]), next);
            for (starts, history) in [(3, &[2, 8][..]), (4, &[2, 9]), (5, &[2, 3, 9])] {
                assert_eq!(find(2, starts, history), Found::OlderCopy);
            }
            // Too long ago, or not told.
            assert_eq!(find(2, 900, &[2, 3]), next);
            assert_eq!(find(2, 0, &[]), next);
        }
        // Other data under the same id has nothing to do with it.
        let other = PeerIdentities::recorded(BTreeMap::from([(2, 8)]), &identities.last());
        assert!(other.last().is_empty());
    }

    #[test]
    fn strangers_are_forgotten_before_members_and_are_never_recorded() {
        let mut identities = PeerIdentities::default();
        identities.take(2, process(7, 1));
        identities.keep(2);
        for id in 10..10_000 {
            identities.take(id, process(1, 1));
        }
        assert_eq!(identities.0.len(), MAX_NON_MEMBERS + 1);
        assert_eq!(identities.to_record(), BTreeMap::from([(2, 7)]));
    }

    #[test]
    fn whoever_has_lost_what_it_confirmed_is_other_data_whatever_it_has() {
        let mut identities = PeerIdentities::default();
        identities.take(2, process(7, 1));
        identities.disown(2);
        assert_eq!(identities.find(2, process(7, 1), &[]), Found::OtherData);
        assert_eq!(identities.to_record(), BTreeMap::from([(2, LOST)]));
        assert!(!identities.is_welcome(2, 1));
    }
}
