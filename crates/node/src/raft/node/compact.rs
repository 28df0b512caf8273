//! An operator's compaction of the state machine: see `store::compaction`.

use std::path::Path;
use std::time::Instant;

use super::Node;
use crate::raft::{CommandError, Consistency, RequestError};
use crate::store::{self, StorageError};
use aspen_base::fs::durable;
use aspen_base::os::blocking_pool::OPERATORS;
use aspen_base::protocol::api::responses::Compacted;
use aspen_base::telemetry::storage_failure::Operation;
use aspen_base::telemetry::{events, milliseconds};
use aspen_migration::sqlite::{OpenError, SCHEMA_CORRUPT};

impl Node {
    /// Replaces the state machine's file with one that holds the live data only, while serving.
    pub(crate) async fn compact(&self) -> Result<Compacted, CommandError> {
        // Refuse at once during a repair, which holds the turn that `begin_compaction` would wait for.
        self.require_servable(Consistency::Stale)?;
        let Some(turn) = self.0.snapshot_files.begin_compaction().await else {
            let reason = "a compaction is under way; /status shows its progress";
            return Err(CommandError::NotYet(reason.to_owned()));
        };
        let node = self.clone();
        // The thread owns `turn`, so no other copy begins even if the caller stops waiting for the result.
        let compacting = OPERATORS.run(move || {
            let compacted = compact(&node, turn.path());
            let discarded = store::discard_snapshot(turn.path());
            compacted.and_then(|done| Ok(discarded.map(|()| done)?))
        });
        match compacting.await.map_err(|_| RequestError::Stopping)? {
            Ok(done) => Ok(done),
            Err(StorageError::Open(OpenError::Foreign { found, remedy, .. })) => {
                let remedy = remedy.as_deref().unwrap_or(SCHEMA_CORRUPT);
                Err(CommandError::Refused(format!(
                    "a compaction would lose {found}; {remedy}"
                )))
            }
            Err(error @ StorageError::InUse { .. }) => Err(CommandError::Refused(format!(
                "nothing was compacted: {error}, and try again"
            ))),
            Err(error @ StorageError::Behind(_)) => Err(CommandError::NotYet(error.to_string())),
            Err(error) => Err(self.storage_failed(Operation::Compaction, error).into()),
        }
    }
}

/// Compacts the state machine through a copy at `to`. The caller holds the `CompactionTurn`, and afterwards
/// removes any file that is left at `to`.
pub(super) fn compact(node: &Node, to: &Path) -> Result<Compacted, StorageError> {
    node.0.context.shared.corruption.ensure_intact()?;
    let machine = &node.0.context.state_machine;
    // Until a checkpoint, the newest pages are not in the file. The checkpoint also frees the space
    // of the write-ahead log, and fails before any work is done if another program reads.
    machine.checkpoint()?;
    let (began, before) = (Instant::now(), machine.sizes().database);
    // Close the file at once: closing it later would drop SQLite's locks on the new state machine.
    drop(durable::create_new(to)?);
    let compacted = machine.compact(to, &|range, bytes| node.read_log(range, bytes))?;
    let after = machine.sizes().database;
    if compacted {
        let milliseconds = milliseconds(began.elapsed());
        tracing::info!(
            target: "aspen::store",
            MESSAGE_ID = events::COMPACTED,
            ASPEN_BYTES = after,
            ASPEN_DURATION_MS = milliseconds,
            "Compacted the state machine in {milliseconds} ms: {before} -> {after} bytes"
        );
    }
    Ok(Compacted {
        compacted,
        database_bytes_before: before,
        database_bytes_after: after,
    })
}
