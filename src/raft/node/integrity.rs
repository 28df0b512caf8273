//! What a node serves while it is damaged, and an operator's scrub.

use std::sync::Arc;

use super::{Node, blocking_step, request_error};
use crate::format::wire::api::damage::{Repair, Scrubbed};
use crate::raft::disk::apply_blocked::ApplyCondition;
use crate::raft::start::consensus::OpenedLog;
use crate::raft::start_error::StartError;
use crate::raft::store::digest_at_index::Digests;
use crate::raft::store::scrubber::Scrubber;
use crate::raft::tasks::periodic_comparison::ComparisonState;
use crate::raft::{CommandError, Consistency, RequestError};
use crate::storage::log::LogError;
use crate::storage::{StateMachine, StorageError};

/// Reads what earlier starts have recorded about damage and scrubs.
pub(super) async fn load(
    state_machine: &Arc<dyn StateMachine>,
    condition: &Arc<ApplyCondition>,
    opened: &OpenedLog,
) -> Result<ComparisonState, StartError> {
    let (state_machine, condition) = (Arc::clone(state_machine), Arc::clone(condition));
    let (log, is_alone, found) = (opened.log.clone(), opened.alone, opened.damage.clone());
    blocking_step(move || {
        condition.damage.load(&log, is_alone)?;
        if let Some(cause) = found {
            condition.damage.found(cause);
        }
        let scrubber = Scrubber::load(&state_machine, &condition, &log)?;
        Ok(ComparisonState::new(Digests::new(scrubber)))
    })
    .await
}

impl Node {
    /// Fails if this node must not answer from its own copy.
    pub(super) fn require_servable(&self, consistency: Consistency) -> Result<(), RequestError> {
        let (gate, condition) = (&self.0.context.gate, &self.0.context.condition);
        let Some(damage) = condition.damage.now() else {
            return Ok(());
        };
        // Another member may have confirmed the writes that this one has skipped.
        let is_current = !damage.blocks_writes || condition.damage.is_alone();
        let suffices = is_current || matches!(consistency, Consistency::Stale);
        match damage.repair == Repair::NoSoundMember && suffices {
            true => Ok(()),
            false => Err(RequestError::NoMember(gate.with_node_id(damage))),
        }
    }

    /// Runs a `read` of keys. It may find the damage itself, so the node is asked afterwards, too.
    pub(super) async fn if_servable<T>(
        &self,
        consistency: Consistency,
        read: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.require_servable(consistency)?;
        let result = read.await;
        self.require_servable(consistency).and(result)
    }

    pub(super) fn storage_failed(&self, error: StorageError) -> RequestError {
        self.0.context.condition.damage.note(&error);
        request_error(error)
    }

    /// The damage that a read of the Raft log has met, if any.
    pub(crate) fn damage_of_log(&self) -> Option<LogError> {
        self.0.context.log.damage()
    }

    /// Scrubs the state machine now. Damage is a result, not an error. With `accept`, the rows get
    /// a new checksum as they are.
    pub(crate) async fn scrub(&self, accept: bool) -> Result<Scrubbed, CommandError> {
        let damage = &self.0.context.condition.damage;
        let has_no_cure = damage
            .now()
            .is_some_and(|it| it.repair == Repair::NoSoundMember);
        if accept && !has_no_cure && !damage.is_alone() {
            let why = "rows can be accepted only if all members have found damage, and that is not \
                       so. A damaged member takes the rows of a sound one by itself";
            return Err(CommandError::Refused(why.to_owned()));
        }
        let digests = self.0.service.comparison.digests();
        match digests.scrub(accept).await {
            Err(error) if error.damage().is_none() => Err(request_error(error).into()),
            _ => Ok(digests
                .scrubber
                .status()
                .last_scrub
                .ok_or(RequestError::Stopping)?),
        }
    }
}
