//! What a live migration needs of a node, and what must wait for its switch.

use std::ops::Range;

use super::Node;
use crate::format::entry::Entry;
use crate::fs::names::DataDir;
use crate::os::blocking_pool::blocking;
use crate::raft::identity::records;
use crate::raft::tasks::log_compaction::purge_old_cluster_entries;
use crate::raft::{CommandError, RequestError};
use crate::storage::StorageError;
use crate::telemetry::Chain;

impl Node {
    /// This node's [`ReadLog`](crate::storage::ReadLog). It may wait for the disk.
    ///
    /// # Errors
    /// When the Raft log cannot be read.
    pub fn read_log(&self, range: Range<u64>, bytes: u64) -> Result<Vec<Entry>, String> {
        let entries = self.0.context.log.read(range, bytes);
        entries.map_err(|error| Chain(&error).to_string())
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.0.context.state_machine.is_migrating()
    }

    pub(super) fn require_switched(&self) -> Result<(), RequestError> {
        match self.is_migrating() {
            true => Err(RequestError::Storage(StorageError::Migrating.into())),
            false => Ok(()),
        }
    }

    /// The founder of a recovered cluster must [purge](purge_old_cluster_entries) before it adds a
    /// member. Its start could not, if it began a live migration.
    pub(super) async fn prepare_for_new_member(&self) -> Result<(), CommandError> {
        if self.0.recovery.is_none() {
            return Ok(());
        }
        let context = &self.0.context;
        let (log, dir) = (context.log.clone(), DataDir::new(context.space.dir()));
        let identity = blocking(move || records::recorded(&log, &dir.raft_log())).await;
        let failed = |error| CommandError::NotYet(Chain(&error).to_string());
        let identity = identity
            .map_err(|_| RequestError::Stopping)?
            .map_err(failed)?;
        let (raft, log) = (&context.raft, &context.log);
        let purged = log.bounds().last_purged.map(|purged| purged.index);
        let bootstrapped = identity.and_then(|identity| identity.since);
        let Some(bootstrapped) = bootstrapped.filter(|bootstrapped| Some(*bootstrapped) > purged)
        else {
            return Ok(());
        };
        self.require_switched()?;
        if self.0.context.state_machine.relies_on_log() {
            return Ok(());
        }
        purge_old_cluster_entries(raft, log, &context.floor, bootstrapped)
            .await
            .map_err(failed)
    }
}
