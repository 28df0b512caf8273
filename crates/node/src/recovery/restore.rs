//! Guards the data directory during `aspenctl restore`, and cleans up after a restore that was killed.
//!
//! `restore` creates the Raft log first, and publishes the state machine last: that is the commit
//! point. If `restore` is killed earlier, it leaves a log with nothing but the first entries of a
//! new cluster. The next `restore` recognises such a log and replaces it.
//!
//! A marker file exists during the whole restore, so that no node starts meanwhile without data.
//! The marker also explains a write-ahead log that has no Raft log beside it. With the marker, a
//! killed `restore` left that file, and it is removed. Without the marker, it holds a node's data.

use std::path::{Path, PathBuf};

use super::new_cluster::{self, NewClusterError};
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::names::{self, DataDir};

/// Why a restore cannot begin in a directory.
#[derive(Debug)]
pub enum NotRestorable {
    /// This file holds data of a node.
    HasData(PathBuf),
    /// The Raft log in the directory cannot be read.
    Log(NewClusterError),
    /// The marker cannot be made, or the files of a killed restore cannot be removed.
    File(DurableError),
}

/// Prevents the node from starting until the restore has succeeded or failed: see
/// `names::RESTORING`.
pub struct RestoreMarker(PathBuf);

impl Drop for RestoreMarker {
    fn drop(&mut self) {
        // A marker that remains beside a state machine does no harm.
        let _ = durable::remove(&self.0).and_then(|_| durable::fsync_parent(&self.0));
    }
}

/// Marks `dir` as being restored, and removes what a killed restore has left. The caller must hold the
/// directory's lock.
pub fn begin(dir: &DataDir) -> Result<RestoreMarker, NotRestorable> {
    let has_leftover_log = require_empty(dir)?;
    let marker = create_marker(dir).map_err(NotRestorable::File)?;
    if has_leftover_log {
        remove_log(&dir.raft_log()).map_err(NotRestorable::File)?;
    }
    Ok(marker)
}

fn create_marker(dir: &DataDir) -> Result<RestoreMarker, DurableError> {
    let marker = dir.restoring();
    // An existing marker is from a restore that was killed.
    if !durable::exists(&marker) {
        let file = durable::create_new(&marker)?;
        durable::fsync(&file, &marker)?;
        durable::fsync_parent(&marker)?;
    }
    Ok(RestoreMarker(marker))
}

/// Fails if the directory holds a node's data. Returns whether a killed restore left a log, or a
/// part of one.
fn require_empty(dir: &DataDir) -> Result<bool, NotRestorable> {
    for path in [dir.sqlite(), dir.redb(), dir.memory_snapshot()] {
        if durable::exists(&path) {
            return Err(NotRestorable::HasData(path));
        }
    }
    let log = dir.raft_log();
    if durable::exists(&log) {
        if !new_cluster::owner(&log)
            .map_err(NotRestorable::Log)?
            .only_founded
        {
            return Err(NotRestorable::HasData(log));
        }
        return Ok(true);
    }
    let wal = names::raft_log_wal(&log);
    let has_wal = durable::exists(&wal);
    if has_wal && !durable::exists(&dir.restoring()) {
        // There is no marker, so no restore left this write-ahead log. It belongs to a Raft log
        // that was moved away, and holds the newest entries of that log.
        return Err(NotRestorable::HasData(wal));
    }
    Ok(has_wal)
}

/// Removes the Raft log of a restore that has not reached its commit point.
pub fn remove_log(log: &Path) -> Result<(), DurableError> {
    durable::remove(log)?;
    durable::remove(&names::raft_log_wal(log))?;
    durable::fsync_parent(log)
}
