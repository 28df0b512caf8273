//! Refuses a write before it enters the log, if one of its keys cannot be read because of a corrupt page.
//! Once in the log, such a write could not be applied, and would block all later writes. During a live
//! migration, it would make this node exit, and every later start would fail on the same entry.

use tokio::time::timeout;

use super::Node;
use crate::raft::RequestError;
use crate::raft::timing::REQUEST_TIME;
use crate::store::StateMachine;
use aspen_base::model::entry::{Change, Request};
use aspen_base::os::blocking_pool::READS;
use aspen_base::protocol::api::corruption::Repair;
use aspen_base::telemetry::storage_failure::Operation;

/// The keys that a write touches.
#[derive(Default)]
struct Keys {
    /// The keys that applying must read, because the outcome of the write depends on them.
    read: Vec<String>,
    /// The keys that the write sets, whatever their old values are.
    overwritten: Vec<String>,
}

impl Node {
    pub(in crate::raft) async fn check_keys_of(
        &self,
        request: &Request,
    ) -> Result<(), RequestError> {
        // A corrupt member that can repair itself needs no check: it leaves the write to an intact leader.
        let corruption = self.0.context.shared.corruption.now();
        let stays_corrupt =
            corruption.is_some_and(|corruption| corruption.repair == Repair::NoSoundMember);
        if !stays_corrupt && !self.is_migrating() {
            return Ok(());
        }
        let keys = keys_of(request, |once| {
            keys_of(&once.change, |never| match *never {})
        });
        let mut needed = keys.read;
        // A live migration overwrites a key without reading the source file, so it needs no check of these
        // keys.
        if stays_corrupt {
            needed.extend(keys.overwritten);
        }
        if needed.is_empty() {
            return Ok(());
        }
        let read = move |machine: &StateMachine| {
            needed
                .chunks(1)
                .try_for_each(|key| machine.get(key).map(drop))
        };
        let checked = timeout(REQUEST_TIME, self.run_on(&READS, Operation::Read, read)).await;
        checked.unwrap_or(Err(RequestError::Timeout))
    }
}

fn keys_of<O>(change: &Change<O>, of_wrapped: impl FnOnce(&O) -> Keys) -> Keys {
    let of_pairs = |pairs: &[(String, String)]| pairs.iter().map(|(key, _)| key.clone()).collect();
    let mut keys = Keys::default();
    match change {
        Change::Delete { key } | Change::CompareAndSet { key, .. } => keys.read.push(key.clone()),
        Change::Set { key, .. } => keys.overwritten.push(key.clone()),
        Change::SetMulti { pairs } => keys.overwritten = of_pairs(pairs),
        Change::Batch { set, delete } => {
            keys.read.clone_from(delete);
            keys.overwritten = of_pairs(set);
        }
        Change::Transaction(transaction) => {
            let compared = transaction.expect.iter().map(|(key, _)| key);
            keys.read = compared.chain(&transaction.delete).cloned().collect();
            keys.overwritten = transaction
                .set
                .iter()
                .map(|(key, ..)| key.clone())
                .collect();
        }
        Change::Idempotent(wrapped) => return of_wrapped(wrapped),
        Change::Expire { .. } | Change::Name { .. } | Change::Level { .. } => {}
    }
    keys
}
