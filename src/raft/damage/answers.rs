//! What a damaged node may answer from its own copy. Gets, listings, watches, backups and the legacy
//! routes all ask here.
//!
//! | state | stale reads | other reads, watches | writes |
//! |---|---|---|---|
//! | repairing, or gave up | no | no | left to another leader |
//! | no sound member | yes | yes | those without a condition |
//! | and an entry could not be applied | yes | unless it may lack a confirmed write | no |

use super::state::DamageState;
use crate::format::entry::Request;
use crate::format::wire::api::damage::{Damage, Repair};
use crate::format::wire::write_result::WriteResult;
use crate::raft::requests::Consistency;

impl DamageState {
    /// The damage, if it forbids such a read.
    pub(crate) fn refusal_of_read(&self, consistency: Consistency) -> Option<Damage> {
        let damage = self.now()?;
        // Another member may confirm the writes that this one skips.
        let is_current = !damage.lacks_writes && (!damage.blocks_writes || self.is_alone());
        let suffices = is_current || matches!(consistency, Consistency::Stale);
        if damage.repair == Repair::NoSoundMember && suffices {
            return None;
        }
        Some(damage)
    }

    /// Resolves once linearizable reads are refused.
    pub(crate) async fn until_reads_are_refused(&self) -> Damage {
        let mut changes = self.subscribe();
        loop {
            if let Some(damage) = self.refusal_of_read(Consistency::Linearizable) {
                return damage;
            }
            // The sender is in `self`, so the channel stays open.
            let _ = changes.changed().await;
        }
    }

    /// The result of a write that must not enter the log of node `id`, if it must not.
    pub(crate) fn refusal_of_write(&self, id: u64) -> Option<WriteResult> {
        let damage = self.now()?;
        if damage.repair != Repair::NoSoundMember {
            // It is about to hand over, and must not decide a condition by its rows.
            return Some(WriteResult::NotLeader);
        }
        let stalled = || WriteResult::Stalled(format!("on node {id}, {damage}"));
        damage.blocks_writes.then(stalled)
    }

    /// How many of the first `requests` may enter the log of node `id`, or why the first must not. A
    /// repair applies the log to sound rows, where a condition may end otherwise than it was answered.
    pub(crate) fn decidable(&self, id: u64, requests: &[Request]) -> Result<usize, WriteResult> {
        let Some(damage) = self.now() else {
            return Ok(requests.len());
        };
        match requests.iter().position(Request::has_condition) {
            Some(0) => Err(WriteResult::Stalled(format!("on node {id}, {damage}"))),
            Some(count) => Ok(count),
            None => Ok(requests.len()),
        }
    }
}
