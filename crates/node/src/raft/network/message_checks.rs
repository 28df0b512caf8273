//! Checks of each message that would change this node's term or its log.

use openraft::async_runtime::WatchReceiver as _;

use crate::raft::storage::state_machine::Raft;
use crate::raft::types::{to_log_id, to_vote};
use aspen_base::model::entry::{Entry, Payload, Vote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::peer::Append;
use aspen_migration::raft_log::Log;

/// How far a peer's term can be ahead of this node's: over 100 years at 20 elections a second.
const MAX_TERMS_AHEAD: u64 = 1 << 36;
/// How far a peer's log can be ahead of this node's: over 100 years at a million writes a second.
const MAX_ENTRIES_AHEAD: u64 = 1 << 52;

/// Says what is impossible about a message's `vote` and `last` entry; `None` if both are plausible.
/// If this node adopted an impossibly high term or index, incrementing it might overflow.
pub(crate) fn implausible(raft: &Raft, vote: &Vote, last: Option<LogId>) -> Option<&'static str> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if vote.term > metrics.current_term.saturating_add(MAX_TERMS_AHEAD) {
        return Some("an impossibly high term");
    }
    let last = last?;
    let own_index = metrics.last_log_index.unwrap_or(0);
    if last.index > own_index.saturating_add(MAX_ENTRIES_AHEAD) {
        return Some("an impossibly high log index");
    }
    (last.term > vote.term).then_some("an entry of a later term than its own")
}

/// The vote to pass to openraft when a peer has `answered` with a higher vote than this leader
/// `sent`.
///
/// A second process with this node's ID, on a copy of its data, may have asked for votes in a later
/// term. The peer's vote then names this node. openraft would take that vote for its own, and keep
/// leading in the earlier term. So the vote is changed to name node 0, which does not exist. That
/// makes openraft step down.
pub(crate) fn adoptable_vote(answered: Vote, sent: Vote) -> Vote {
    if answered.node_id == sent.node_id && answered.term > sent.term {
        Vote {
            node_id: 0,
            committed: false,
            ..answered
        }
    } else {
        answered
    }
}

/// Whether a leader's `vote` is lower than this node's, so that openraft refuses its appends. The
/// node ID is compared, too, because openraft allows several leaders in one term, ordered by ID.
pub(super) fn is_outdated(raft: &Raft, vote: &Vote) -> bool {
    let own = to_vote(&raft.metrics().borrow_watched().vote);
    (vote.term, vote.node_id) < (own.term, own.node_id)
}

/// The last entry that this node has applied, if the append would roll it back.
///
/// An elected leader has every committed entry, unless a member was restored from an older copy and
/// has forgotten entries. openraft assumes that this never happens.
pub(crate) fn reverted_entry(raft: &Raft, append: &Append) -> Option<LogId> {
    // Read the applied entry before `is_outdated` reads this node's vote, so that the vote is at least
    // as recent as the entry.
    let applied = raft.metrics().borrow_watched().last_applied;
    let applied = applied.as_ref().map(to_log_id)?;
    if is_outdated(raft, &append.vote) {
        return None;
    }
    let entries = append.entries.iter().map(|entry| entry.log_id);
    let log_ids = append.prev.into_iter().chain(entries);
    // Of the log IDs in the append, take the last one at or before the applied index. Terms never
    // decrease in a log, so it is enough to compare that one.
    let last = log_ids.take_while(|id| id.index <= applied.index).last()?;
    let leader_of = |id: LogId| (id.term, id.node_id);
    let is_other = last.index == applied.index && last != applied;
    (is_other || leader_of(last) > leader_of(applied)).then_some(applied)
}

/// A write in the append that this node already has, with the same log ID but different content.
///
/// A leader never writes two entries at one index. But if its virtual machine is rolled back
/// together with its memory, it forgets its latest entries and reuses their log IDs. openraft would
/// take the new entries for the old ones. Only entries that are still in memory are compared. That
/// is enough, because the other nodes soon elect another leader.
pub(crate) fn rewritten_entry(log: &Log, append: &Append) -> Option<LogId> {
    let (first, last) = (append.entries.first()?, append.entries.last()?);
    let first = first.log_id.index;
    let indexes = first..last.log_id.index.saturating_add(1);
    let known = log.read_recent(&indexes, u64::MAX)?;
    let mut new_and_known = append.entries.iter().zip(known.unwrap_or_default());
    let is_other = |(new, known): &(&Entry, Entry)| {
        let is_write = matches!(new.payload, Payload::Normal(_));
        is_write && new.log_id == known.log_id && new.payload != known.payload
    };
    new_and_known.find(is_other).map(|(new, _)| new.log_id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc::channel;

    use super::*;
    use aspen_base::model::entry::Request;

    #[test]
    fn a_rewritten_entry_is_distinguished_from_a_resent_one() {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(&dir.path().join("raft-log.redb"), None).unwrap();
        let entries = |values: [&str; 2]| {
            let entry = |(index, value): (u64, &str)| Entry {
                log_id: LogId::of(1, 2, index),
                payload: Payload::Normal(Request::Set {
                    key: "key".into(),
                    value: value.into(),
                }),
            };
            (0..).zip(values).map(entry).collect::<Vec<_>>()
        };
        let (sender, done) = channel();
        log.append(
            entries(["a", "b"]),
            Box::new(move |end| sender.send(end).unwrap()),
        );
        done.recv().unwrap().unwrap();
        let append = |values| Append {
            vote: Vote {
                term: 1,
                node_id: 2,
                committed: true,
            },
            prev: None,
            committed: None,
            entries: entries(values),
        };
        assert_eq!(rewritten_entry(&log, &append(["a", "b"])), None);
        let anew = rewritten_entry(&log, &append(["a", "c"]));
        assert_eq!(anew.map(|id| id.index), Some(1));
        log.close().unwrap();
    }
}
