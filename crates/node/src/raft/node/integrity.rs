//! The node's methods for `corruption`: an operator's scrub, and how reads are refused or forwarded while
//! the data is corrupt.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Node, blocking_step};
use crate::raft::corruption::actions::accept;
use crate::raft::corruption::actions::forwarded_read::{self, ReadTarget};
use crate::raft::corruption::backup_reach::BackupReach;
use crate::raft::corruption::periodic_comparison::ComparisonState;
use crate::raft::corruption::scrubber::Scrubber;
use crate::raft::error::report_storage_failure;
use crate::raft::shared_state::SharedState;
use crate::raft::start::consensus::OpenedLog;
use crate::raft::start_error::StartError;
use crate::raft::storage::digest_at_index::Digests;
use crate::raft::storage::log_compaction::PURGE_TIMEOUT;
use crate::raft::{CommandError, Consistency, RequestError};
use crate::store::{QueryResult, StateMachine, StorageError};
use aspen_base::fs::names::DataDir;
use aspen_base::protocol::api::corruption::{Damage, Integrity, Scrubbed};
use aspen_base::telemetry::storage_failure::Operation;
use aspen_migration::raft_log::LogError;

/// How often an operator's scrub checks whether the corrupt log entries that it has found are purged.
const PURGE_POLL: Duration = Duration::from_millis(50);

/// Reads what earlier starts have recorded about corruption, scrubs and backups.
pub(super) async fn load(
    dir: &DataDir,
    state_machine: &Arc<StateMachine>,
    shared: &SharedState,
    opened: &OpenedLog,
) -> Result<(ComparisonState, Arc<BackupReach>), StartError> {
    let dir = dir.clone();
    let state_machine = Arc::clone(state_machine);
    let corruption = Arc::clone(&shared.corruption);
    let log = opened.log.clone();
    let is_alone = opened.alone;
    let found = opened.corruption.clone();
    blocking_step(move || {
        let backups = Arc::new(BackupReach::load(&log, &dir)?);
        corruption.load(&log, &dir, &backups, is_alone)?;
        if let Some(cause) = found {
            corruption.found(cause);
        }
        let scrubber = Scrubber::load(&state_machine, &corruption, &backups, dir.path(), &log)?;
        let comparison = ComparisonState::new(Digests::new(scrubber));
        Ok((comparison, backups))
    })
    .await
}

impl Node {
    pub(super) fn integrity(&self) -> Integrity {
        let scrubber = &self.0.service.comparison.digests().scrubber;
        Integrity {
            damage: scrubber.corruption.now(),
            last_scrub: scrubber.last(),
            scrub_percent: scrubber.percent(),
            history: scrubber.corruption.history(),
            log_meets_backup: Some(self.0.backup_reach.meets(&self.0.context.log)),
            page_checksums: scrubber.machine.has_page_checksums(),
        }
    }

    /// Whether this node knows that its state machine is corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.0.context.shared.corruption.now().is_some()
    }

    /// Forwards a read that has failed here with `error` to another member, if corruption is the reason.
    /// Otherwise, or if no member answers, returns `error`.
    pub(super) async fn read_elsewhere(
        &self,
        error: RequestError,
        target: ReadTarget,
        consistency: Consistency,
    ) -> Result<QueryResult, RequestError> {
        let is_corruption = match &error {
            RequestError::Storage(error) => error.corruption().is_some(),
            RequestError::Corrupt(_) => self.0.router.inactive_reason().is_none(),
            _ => false,
        };
        if !is_corruption {
            return Err(error);
        }
        // Boxed, or each read would carry this large future.
        Box::pin(forwarded_read::forward(
            &self.0.context,
            target,
            consistency,
        ))
        .await
        .ok_or(error)
    }

    /// Answers a confirmed read that has met a page with a wrong checksum: from another member, or from this
    /// node's copy once its rows are checked, whichever comes first.
    pub(super) async fn read_during_row_check(
        &self,
        target: ReadTarget,
        consistency: Consistency,
    ) -> Result<QueryResult, RequestError> {
        let context = &self.0.context;
        let here = self.if_servable(consistency, async {
            let read = target.clone().read_after_row_check(context).await;
            read.map_err(|error| self.request_error(Operation::Read, error))
        });
        let read = tokio::select! {
            // Poll the local read first, so that the row check begins even if a member answers at once.
            biased;
            read = here => read,
            Some(found) = forwarded_read::forward(context, target.clone(), consistency) => Ok(found),
        };
        match read {
            Err(error) => {
                self.read_elsewhere(error, target.clone(), consistency)
                    .await
            }
            found => found,
        }
    }

    /// Fails if this node must not answer from its own copy.
    pub(super) fn require_servable(&self, consistency: Consistency) -> Result<(), RequestError> {
        match self
            .0
            .context
            .shared
            .corruption
            .refusal_of_read(consistency)
        {
            Some(corruption) => Err(self.refusal_for(&corruption)),
            None => Ok(()),
        }
    }

    pub(super) fn refusal_for(&self, corruption: &Damage) -> RequestError {
        RequestError::Corrupt(self.0.context.gate.with_node_id(corruption))
    }

    /// Runs a `read` of keys, unless corruption forbids it. The read itself may discover the corruption, so
    /// the check is repeated afterwards.
    pub(super) async fn if_servable<T>(
        &self,
        consistency: Consistency,
        read: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.require_servable(consistency)?;
        let result = read.await;
        self.require_servable(consistency)?;
        result
    }

    pub(super) fn storage_failed(&self, operation: Operation, error: StorageError) -> RequestError {
        self.0.context.shared.corruption.note(&error);
        self.request_error(operation, error)
    }

    pub(super) fn request_error(&self, operation: Operation, error: StorageError) -> RequestError {
        match error {
            full if full.is_full() => RequestError::DiskFull(full.to_string()),
            StorageError::Locked { .. } => RequestError::Locked(error.to_string()),
            StorageError::Pinned { .. } => RequestError::CheckpointBusy(error.to_string()),
            error => report_storage_failure(operation, self.0.context.space.dir(), error),
        }
    }

    /// The corruption that a read of the Raft log has met, if any.
    pub(crate) fn log_corruption(&self) -> Option<LogError> {
        self.0.context.log.corruption()
    }

    /// Scrubs the state machine now. Corruption is reported in the result, not as an error. With `accept`,
    /// the rows get a new row checksum as they are, and replace the rows of all other members.
    pub(crate) async fn scrub(&self, accept: bool) -> Result<Scrubbed, CommandError> {
        let context = &self.0.context;
        let corruption = &context.shared.corruption;
        let refused =
            |reason: &str| CommandError::Refused(format!("no row was accepted: {reason}"));
        if !accept || corruption.now().is_none() {
            let scrubbed = self.scrub_once(false).await?;
            let is_intact = scrubbed.damage.is_none() || corruption.now().is_none();
            if !accept || is_intact && corruption.is_alone() {
                return Ok(scrubbed);
            }
            if is_intact {
                return Err(refused("this node's data is not corrupt"));
            }
        }
        let checked = accept::require_no_intact_member(context).await;
        checked.map_err(|reason| refused(&reason))?;
        let scrubbed = self.scrub_once(true).await?;
        if scrubbed.damage.is_none() {
            accept::wait_for_members(context).await;
        }
        Ok(scrubbed)
    }

    async fn scrub_once(&self, accept: bool) -> Result<Scrubbed, RequestError> {
        let digests = self.0.service.comparison.digests();
        match digests.scrub(accept).await {
            Err(error) if error.corruption().is_none() => {
                Err(self.request_error(Operation::Scrub, error))
            }
            _ => {
                let scrubbed = digests.scrubber.last().ok_or(RequestError::Stopping);
                // Wait until corrupt log entries are purged: the operator may restart the node next, and a
                // start refuses a log with corrupt entries.
                let discarded = async {
                    while self.0.context.log.corrupt_up_to().is_some() {
                        sleep(PURGE_POLL).await;
                    }
                };
                let _ = timeout(PURGE_TIMEOUT, discarded).await;
                scrubbed
            }
        }
    }
}
