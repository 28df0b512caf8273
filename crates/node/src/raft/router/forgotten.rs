//! Keeps an idempotent write out of the log if the cluster may have forgotten an earlier attempt of it.
//!
//! The state machine recognizes a repeated write by its idempotency record, but keeps only the latest
//! records (`store::eviction`). So a write comes with an index, `after`, that was committed before
//! its first attempt was sent. Any attempt that was applied has a later index. The write may enter the
//! log if all records after that index will still exist when it is applied. Otherwise the write is
//! answered from its own record if that exists, and else refused.
//!
//! The leader decides this, because only it knows which entries precede the write. No clock is
//! involved, so it does not matter where an attempt has waited, or for how long.

use tokio::time::timeout;

use super::Router;
use crate::raft::timing::REQUEST_TIME;
use crate::store::eviction::{self, Recollection};
use crate::store::without_row_check;
use aspen_base::model::entry::{Idempotent, Request};
use aspen_base::os::blocking_pool::READS;
use aspen_base::protocol::write_result::WriteResult;

impl Router {
    /// The recorded result of a write, or its refusal. `None` if the write may enter the log.
    pub(in crate::raft) async fn result_from_records(
        &self,
        request: &Request,
        after: Option<u64>,
    ) -> Option<WriteResult> {
        match (request, after) {
            (Request::Idempotent(write), Some(after))
                if !eviction::outlasts(self.entries_ahead_of_write(after)) =>
            {
                Box::pin(self.consult_records(write, after)).await
            }
            _ => None,
        }
    }

    pub(super) fn last_log_index(&self) -> u64 {
        self.context.log.bounds().last.map_or(0, |last| last.index)
    }

    /// How many entries after `index` may precede a write that is proposed now.
    fn entries_ahead_of_write(&self, index: u64) -> u64 {
        let appended = self.last_log_index().saturating_sub(index);
        appended.saturating_add(eviction::concurrent_writes())
    }

    /// Looks `write` up in the idempotency records. Returns its recorded result or a refusal, or `None`
    /// if the write may enter the log.
    async fn consult_records(&self, write: &Idempotent, after: u64) -> Option<WriteResult> {
        if let Some(refusal) = self.refusal_of_all_writes() {
            return Some(refusal);
        }
        let machine = self.context.state_machine.clone();
        let key = write.key.clone();
        let read = READS.run(move || without_row_check(|| machine.recall(&key, after)));
        let Ok(Ok(Ok(Some(recalled)))) = timeout(REQUEST_TIME, read).await else {
            let id = self.context.id;
            let reason = format!("node {id} cannot read its records of idempotent writes");
            return Some(WriteResult::Stalled(reason));
        };
        let unapplied = self.entries_ahead_of_write(recalled.applied);
        match recalled {
            Recollection {
                own: Some((index, record)),
                ..
            } => Some(WriteResult::Written {
                index,
                outcome: record.replay(index, write.fingerprint),
            }),
            _ if recalled.outlasts(unapplied) => None,
            _ => Some(WriteResult::Forgotten),
        }
    }
}
