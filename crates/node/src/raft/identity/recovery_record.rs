//! The record of a recovery: how a cluster was bootstrapped on the data of another one.

use serde::{Deserialize, Serialize};

use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::model::log_records::RECOVERY;
use aspen_migration::raft_log::{Log, LogError};

/// The record of how a cluster was bootstrapped on the data of another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// `restore`, `new-cluster` or `repair --salvage`.
    pub command: String,
    /// The name and version of the program that bootstrapped the cluster.
    pub program: String,
    /// The ID of the user who ran the program.
    pub uid: u32,
    /// The host on which the program ran.
    pub host: String,
    /// When the program started, in RFC 3339 format, UTC.
    pub at: String,
    /// Where the data came from: a backup, or the cluster that was lost.
    pub from: String,
    /// The ID of the new cluster.
    pub cluster_id: String,
    /// Which data may be missing, as text for people.
    pub missing: String,
}

impl RecoveryRecord {
    /// Adds a line to `recoveries.jsonl`. Call this before the recovery's commit point, so that every
    /// new cluster has a line. If the command is killed after this call and before the commit point,
    /// the line names a cluster that was never created.
    pub fn append_to_history(&self, dir: &DataDir) -> Result<(), durable::DurableError> {
        // Strings and numbers always encode.
        let line = serde_json::to_string(self).unwrap_or_default() + "\n";
        durable::append(&dir.recoveries(), line.as_bytes())
    }
}

/// The recovery that bootstrapped this log's cluster, if there was one. A record that does not parse is
/// assumed to come from a later release, and is ignored.
pub(crate) fn read(log: &Log) -> Result<Option<RecoveryRecord>, LogError> {
    let record = log.meta(RECOVERY)?;
    Ok(record.and_then(|json| serde_json::from_slice(&json).ok()))
}
