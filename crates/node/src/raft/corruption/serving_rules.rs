//! Which requests a corrupt node may serve from its own copy. Gets, listings, watches, backups and the
//! legacy routes all follow these rules.
//!
//! | state of the repair | stale reads | other reads, watches | writes |
//! |---|---|---|---|
//! | repairing, or gave up | no | no | left to another leader |
//! | no intact member | yes | yes | only those without a condition |
//! | no intact member, and entries are skipped | yes | only if no confirmed write can be missing | no |

use super::state::CorruptionState;
use crate::raft::requests::Consistency;
use aspen_base::model::entry::Request;
use aspen_base::protocol::api::corruption::{Damage, Repair};
use aspen_base::protocol::write_result::WriteResult;

impl CorruptionState {
    /// The node's corruption, if it forbids a read with this `consistency`.
    pub(crate) fn refusal_of_read(&self, consistency: Consistency) -> Option<Damage> {
        let corruption = self.now()?;
        // Unless this node is alone, another member may confirm the writes that this node skips.
        let is_current = !corruption.lacks_writes && (!corruption.blocks_writes || self.is_alone());
        let suffices = is_current || matches!(consistency, Consistency::Stale);
        if corruption.repair == Repair::NoSoundMember && suffices {
            return None;
        }
        Some(corruption)
    }

    /// Resolves once linearizable reads are refused.
    pub(crate) async fn until_reads_are_refused(&self) -> Damage {
        let mut changes = self.subscribe();
        loop {
            if let Some(corruption) = self.refusal_of_read(Consistency::Linearizable) {
                return corruption;
            }
            // The sender is in `self`, so the channel stays open.
            let _ = changes.changed().await;
        }
    }

    /// The refusal for any write, if corruption forbids all writes on this node. `id` is this node's ID.
    pub(crate) fn refusal_of_write(&self, id: u64) -> Option<WriteResult> {
        let corruption = self.now()?;
        if corruption.repair != Repair::NoSoundMember {
            // This node is about to transfer leadership, and must not decide a condition from its corrupt
            // rows.
            return Some(WriteResult::NotLeader);
        }
        let refusal = || WriteResult::Corrupt(format!("on node {id}, {corruption}"));
        corruption.blocks_writes.then(refusal)
    }

    /// How many `requests`, from the first on, may enter the log of this node, whose ID is `id`. Fails with
    /// a refusal if the first must not. A corrupt node takes no conditional write: a repair replays the log
    /// on intact rows, and there the write's result could differ from the response that the client got.
    pub(crate) fn decidable(&self, id: u64, requests: &[Request]) -> Result<usize, WriteResult> {
        let Some(corruption) = self.now() else {
            return Ok(requests.len());
        };
        match requests.iter().position(Request::has_condition) {
            Some(0) => Err(WriteResult::Corrupt(format!("on node {id}, {corruption}"))),
            Some(count) => Ok(count),
            None => Ok(requests.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node of protocol 5 that has forwarded the write knows corruption only by these words.
    #[test]
    fn a_corrupt_leader_refuses_in_the_words_that_other_nodes_match() {
        let state = CorruptionState::default();
        state.found("a flipped bit".to_owned());
        let conditional = Request::CompareAndSet {
            key: "key".to_owned(),
            expect: None,
            value: "value".to_owned(),
        };
        let refusal = state.decidable(2, &[conditional]);
        let words = "on node 2, the state machine is damaged (a flipped bit). ";
        assert!(
            matches!(&refusal, Err(WriteResult::Corrupt(reason)) if reason.starts_with(words)),
            "{refusal:?}"
        );
    }
}
