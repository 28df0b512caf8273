//! What a live migration needs of a node, and what must wait for its switch.

use std::ops::Range;

use tokio::time::timeout;

use super::{Node, request_error};
use crate::format::entry::{Change, Entry, Request};
use crate::fs::names::DataDir;
use crate::os::blocking_pool::{READS, blocking};
use crate::raft::identity::records;
use crate::raft::tasks::log_compaction::purge_old_cluster_entries;
use crate::raft::timing::REQUEST_TIME;
use crate::raft::{CommandError, RequestError};
use crate::storage::{StateMachine, StorageError};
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
            true => Err(request_error(StorageError::Migrating)),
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
        let founded = identity.and_then(|identity| identity.since);
        let Some(founded) = founded.filter(|founded| Some(*founded) > purged) else {
            return Ok(());
        };
        self.require_switched()?;
        if self.0.context.state_machine.relies_on_log() {
            return Ok(());
        }
        purge_old_cluster_entries(raft, log, &context.floor, founded)
            .await
            .map_err(failed)
    }

    /// Reads the keys on which the outcome of a write depends, while their pages are unchecked. In
    /// the log, a write that meets a damaged page would end this node, and each of its starts.
    pub(super) async fn check_keys_of(&self, request: &Request) -> Result<(), RequestError> {
        if !self.is_migrating() {
            return Ok(());
        }
        let keys = keys_read(request, |once| {
            keys_read(&once.change, |never| match *never {})
        });
        if keys.is_empty() {
            return Ok(());
        }
        let read = move |machine: &dyn StateMachine| {
            keys.chunks(1)
                .try_for_each(|key| machine.get(key).map(drop))
        };
        let checked = timeout(REQUEST_TIME, self.run_on(&READS, read)).await;
        checked.unwrap_or(Err(RequestError::Timeout))
    }
}

fn keys_read<O>(change: &Change<O>, of_wrapped: impl FnOnce(&O) -> Vec<String>) -> Vec<String> {
    match change {
        Change::Delete { key } | Change::CompareAndSet { key, .. } => vec![key.clone()],
        Change::Batch { delete, .. } => delete.clone(),
        Change::Transaction(it) => {
            let compared = it.expect.iter().map(|(key, _)| key);
            compared.chain(&it.delete).cloned().collect()
        }
        Change::Idempotent(wrapped) => of_wrapped(wrapped),
        Change::Set { .. }
        | Change::SetMulti { .. }
        | Change::Expire { .. }
        | Change::Name { .. }
        | Change::Level { .. } => Vec::new(),
    }
}
