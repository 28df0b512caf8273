//! Records about this node in the log's metadata table, in addition to Raft's own records.

use std::collections::BTreeMap;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::raft::start_error::StartError;
pub(crate) use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::log_records::{
    COMMITTED_MEMBERSHIP, IDENTITY, INCARNATION, INSTALLING, PEER_INCARNATIONS,
};
use aspen_base::model::raft_metadata::{self, LogId, StoredMembership};
use aspen_base::protocol::peer::Process;
use aspen_migration::raft_log::{Done, Log};

/// Key of the reason why this node is fenced at every start: its log or all its data was lost, or its
/// cluster was replaced.
const ORPHANED: &str = "orphaned";

/// Key of a flag that qualifies [`ORPHANED`]. A non-empty value means that another cluster has the data
/// that clients want, so this node does not even answer stale reads. If a recovery on a member is the
/// cause, the value is that member's ID: 8 bytes, little-endian.
const SUPERSEDED: &str = "superseded";

/// Key of the start history: the number of starts on this data, then one mark for each recent
/// start, the newest first. A mark is the [short session](Process::short_session) of the process.
/// Each value has 8 bytes, little-endian.
const STARTS: &str = "starts";

/// The maximum number of marks in the start history. A peer detects an older copy of this data by
/// the mark of the last start that it saw. It cannot do that once the mark has left the history.
const MAX_MARKS: usize = 64;

/// Key of the latest runs on this data, the newest first, as JSON: the mark of each, and the index of the
/// log's last entry at its start.
const RUNS: &str = "runs";

/// Key of the last process of each other node by ID: JSON.
const LAST_PROCESSES: &str = "last_met";

/// Key of the time at which a backup of this node was last verified and stored, in seconds since
/// 1970: 8 bytes, little-endian.
const LAST_BACKUP: &str = "last_backup";

/// The identity that the log records.
pub(crate) fn recorded(log: &Log, path: &Path) -> Result<Option<NodeIdentity>, StartError> {
    read_json(log, IDENTITY, path)
}

/// Records the identity.
pub(crate) fn record(log: &Log, identity: &NodeIdentity, path: &Path) -> Result<(), StartError> {
    let bytes = serde_json::to_vec(identity).map_err(|source| identity_corrupt(path, source))?;
    Ok(log.set_meta(IDENTITY, &bytes)?)
}

/// Returns the incarnation of this data, and creates one if there is none.
pub(crate) fn incarnation(log: &Log) -> Result<u128, StartError> {
    if let Some(bytes) = log.meta(INCARNATION)?
        && let Ok(bytes) = bytes.try_into()
    {
        return Ok(u128::from_le_bytes(bytes));
    }
    let incarnation: u128 = rand::random();
    log.set_meta(INCARNATION, &incarnation.to_le_bytes())?;
    Ok(incarnation)
}

/// Counts a start of this data. Returns the number of starts, and the marks of the latest ones.
/// Fails with [`StartError::Full`] instead of waiting for space.
pub(crate) fn count_start(log: &Log, process: Process) -> Result<(u64, Vec<u64>), StartError> {
    let stored = log.meta(STARTS)?.unwrap_or_default();
    let mut history = stored.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let starts = history.next().unwrap_or(0) + 1;
    let marks = std::iter::once(process.short_session()).chain(history);
    let marks: Vec<_> = marks.take(MAX_MARKS).collect();
    let record = [&[starts], &marks[..]].concat();
    let record: Vec<_> = record.into_iter().flat_map(u64::to_le_bytes).collect();
    if log.set_meta_if_space(STARTS, &record)? {
        Ok((starts, marks))
    } else {
        Err(StartError::Full(log.stalled().unwrap_or_default()))
    }
}

/// Adds the run of `process` to the latest runs on this data, and returns them. Does not wait for the disk,
/// because the log stores the record before any entry of this run.
pub(crate) fn add_run(log: &Log, process: Process) -> Result<Vec<(u64, u64)>, StartError> {
    let stored = serde_json::from_slice(&log.meta(RUNS)?.unwrap_or_default());
    let mut runs: Vec<_> = stored.unwrap_or_default();
    let last = log.bounds().last.map_or(0, |last| last.index);
    runs.insert(0, (process.short_session(), last));
    runs.truncate(MAX_MARKS);
    if let Ok(bytes) = serde_json::to_vec(&runs) {
        log.save_meta(RUNS, &bytes, Box::new(drop));
    }
    Ok(runs)
}

/// The last known process of each peer.
pub(crate) fn last_processes(log: &Log, path: &Path) -> Result<BTreeMap<u64, Process>, StartError> {
    Ok(read_json(log, LAST_PROCESSES, path)?.unwrap_or_default())
}

/// Records the last known process of each peer. Does not wait for the disk: otherwise a restarted
/// peer could not connect while this node's disk is full.
pub(crate) fn save_last_processes(log: &Log, last: &BTreeMap<u64, Process>) {
    if let Ok(bytes) = serde_json::to_vec(last) {
        log.save_meta(LAST_PROCESSES, &bytes, Box::new(drop));
    }
}

/// The incarnation of each known peer, by node ID.
pub(crate) fn peer_incarnations(log: &Log, path: &Path) -> Result<BTreeMap<u64, u128>, StartError> {
    Ok(read_json(log, PEER_INCARNATIONS, path)?.unwrap_or_default())
}

/// Records the incarnations of the known peers.
pub(crate) fn record_incarnations(
    log: &Log,
    incarnations: &BTreeMap<u64, u128>,
    path: &Path,
) -> Result<(), StartError> {
    let bytes =
        serde_json::to_vec(incarnations).map_err(|source| identity_corrupt(path, source))?;
    Ok(log.set_meta(PEER_INCARNATIONS, &bytes)?)
}

/// Prepares this data for a new cluster: forgets all known peers, clears the record of
/// [`record_orphaned`], and gives this node a new incarnation.
pub(crate) fn forget_others(log: &Log, path: &Path) -> Result<(), StartError> {
    record_incarnations(log, &BTreeMap::new(), path)?;
    log.set_meta(SUPERSEDED, b"")?;
    log.set_meta(ORPHANED, b"")?;
    Ok(log.set_meta(INCARNATION, &rand::random::<u128>().to_le_bytes())?)
}

/// When a backup of this node was last verified and stored, in seconds since 1970.
pub(crate) fn last_backup(log: &Log) -> Result<Option<u64>, StartError> {
    let bytes = log.meta(LAST_BACKUP)?;
    let bytes = bytes.and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
    Ok(bytes.map(u64::from_le_bytes))
}

/// Records the time of the last backup without waiting. Calls `done` when the record is durable,
/// or with the error if it cannot be saved.
pub(crate) fn save_last_backup(log: &Log, at: u64, done: Done) {
    log.save_meta(LAST_BACKUP, &at.to_le_bytes(), done);
}

/// The membership that [`save_committed_membership`] has saved, if it can be read.
pub(crate) fn committed_membership(log: &Log) -> Option<StoredMembership> {
    let record = log.meta(COMMITTED_MEMBERSHIP).ok()??;
    raft_metadata::membership(&record).ok()
}

/// Saves the last committed membership for the checks of the next start. Does not wait for the disk:
/// without the record, a start only takes longer or checks less.
pub(crate) fn save_committed_membership(log: &Log, membership: &StoredMembership) {
    if let Ok(record) = raft_metadata::encode_membership(membership) {
        log.save_meta(COMMITTED_MEMBERSHIP, &record, Box::new(drop));
    }
}

fn read_json<T: DeserializeOwned>(
    log: &Log,
    key: &'static str,
    path: &Path,
) -> Result<Option<T>, StartError> {
    let value = log.meta(key)?.map(|bytes| serde_json::from_slice(&bytes));
    value
        .transpose()
        .map_err(|source| identity_corrupt(path, source))
}

fn identity_corrupt(path: &Path, source: serde_json::Error) -> StartError {
    StartError::Identity {
        path: path.to_owned(),
        source,
    }
}

/// Records which snapshot is about to replace the state machine.
pub(crate) fn record_installing(log: &Log, position: LogId) -> Result<(), StartError> {
    let bytes = raft_metadata::encode_position(INSTALLING, position)?;
    Ok(log.set_meta(INSTALLING, &bytes)?)
}

/// The last entry of the snapshot that was installed last, or was about to be installed.
pub(crate) fn installing(log: &Log) -> Result<Option<LogId>, StartError> {
    let bytes = log.meta(INSTALLING)?;
    let position = bytes.map(|bytes| raft_metadata::position(INSTALLING, &bytes));
    Ok(position.transpose()?)
}

/// Records that the original log of this data is missing. Every later start then fences the node for
/// this `reason`, until a new cluster is bootstrapped on the data.
pub(crate) fn record_orphaned(log: &Log, reason: &str) -> Result<(), StartError> {
    Ok(log.set_meta(ORPHANED, reason.as_bytes())?)
}

/// Like [`record_orphaned`], and also records that another cluster has superseded this data, after a
/// recovery on node `by` if there was one. Does not wait for the disk.
pub(crate) fn save_superseded(log: &Log, reason: &str, by: Option<u64>) {
    let flag = by.map_or(vec![1], |id| id.to_le_bytes().to_vec());
    log.save_meta(ORPHANED, reason.as_bytes(), Box::new(drop));
    log.save_meta(SUPERSEDED, &flag, Box::new(drop));
}

/// Takes [`save_superseded`] back. Does not wait for the disk.
pub(crate) fn clear_superseded(log: &Log) {
    log.save_meta(ORPHANED, b"", Box::new(drop));
    log.save_meta(SUPERSEDED, b"", Box::new(drop));
}

/// The flag of [`save_superseded`], if this node is [`orphaned`] for that reason.
pub(crate) fn superseded(log: &Log) -> Result<Option<Vec<u8>>, StartError> {
    Ok(log.meta(SUPERSEDED)?.filter(|flag| !flag.is_empty()))
}

/// The reason that [`record_orphaned`] has recorded, if any.
pub(crate) fn orphaned(log: &Log) -> Result<Option<String>, StartError> {
    let reason = log.meta(ORPHANED)?.filter(|reason| !reason.is_empty());
    Ok(reason.map(String::from_utf8_lossy_owned))
}
