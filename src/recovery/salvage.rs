//! Makes a stand-in for a backup from the readable rows of a corrupt state machine, so that `rebuild` can go on
//! as usual. The Raft log continues that file, and supplies the writes that were not applied yet.
//!
//! Keys vanish without an entry, so the node founds a new cluster, as after a restore: watchers must read
//! everything again, and no new backup replaces an old one, which may have the lost keys. That purges the
//! log, so a copy of the log is set aside with the corrupt file.
//!
//! The file of the rows gets its name last. While the log continues it, another run uses it and does not
//! read the corrupt file, which may have been moved already.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::new_cluster::bootstrap_cluster;
use super::repair_log::{RebuildError, RepairLog, UNFINISHED};
use crate::datafile::reader::{Source, salvage};
use crate::fs::durable::{self, DurableError};
use crate::fs::names::{self, DataDir};
use crate::fs::temporary_file::TemporaryFile;
use crate::migration::MigrationError;
use crate::model::checksum::{CHECKSUM, RowChecksum};
use crate::model::raft_metadata::{
    self, ACCEPTED_AT, FEATURE_LEVEL, LAST_APPLIED, LAST_MEMBERSHIP, LogId, RecordError,
    StoredMembership,
};
use crate::raft::identity::predecessors::Predecessors;
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::start::cluster_formation::initial_membership;
use crate::redb::tables::FileRole;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::salvaged::{LostKeys, Salvaged, SalvagedSink};
use crate::rows::sink::StopScan;
use crate::store;

const ROWS: &str = "salvaged.db";
/// The [`Loss`], for the operator and for another run.
const LOSS: &str = "lost-keys.json";
/// The feature level that keys with a TTL need.
const LEVEL_OF_TTLS: u32 = 1;

/// What a salvage keeps, and what it gives up.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(crate) kept_keys: u64,
    /// How many of the kept keys are verified.
    #[serde(default)]
    pub(crate) verified_keys: u64,
    /// The other kept keys. They are not listed if no key is verified.
    #[serde(default)]
    pub(crate) unverified: BTreeSet<String>,
    pub(crate) lost: BTreeSet<LostKeys>,
    /// What else may be wrong afterwards, in whole sentences.
    pub(crate) warnings: Vec<String>,
}

impl Loss {
    /// Reads all of the state machine, whose node may be running.
    pub(crate) fn preview(dir: &DataDir, log: &RepairLog) -> Result<Self, RebuildError> {
        match Self::of_unfinished(dir, log) {
            Some(loss) => Ok(loss),
            None => Ok(FirstPass::of(log)?.loss),
        }
    }

    /// That of an interrupted salvage, if the log still continues its rows.
    pub(crate) fn of_unfinished(dir: &DataDir, log: &RepairLog) -> Option<Self> {
        let rows = Salvage::rows_file(dir);
        log.continues(&rows).ok()?;
        let file = durable::open(&rows.with_file_name(LOSS)).ok()?;
        serde_json::from_reader(std::io::BufReader::new(file)).ok()
    }

    /// Where it is recorded, in the directory of the corrupt files.
    pub(crate) fn file_in(aside: &Path) -> PathBuf {
        aside.join(LOSS)
    }
}

/// The result of a first pass. Only at its end is it known whether the suspect rows are intact.
struct FirstPass {
    salvaged: Salvaged,
    /// The last entry that counts as applied.
    position: LogId,
    loss: Loss,
}

impl FirstPass {
    fn of(log: &RepairLog) -> Result<Self, RebuildError> {
        let mut keys = 0;
        let mut expiring = BTreeSet::new();
        let read = read_rows(&log.state, &mut |key, _, ttl| {
            keys += 1;
            expiring.extend(ttl.map(|_| key.to_owned()));
            Ok(())
        });
        let mut salvaged = read.map_err(MigrationError::from)?;
        salvaged
            .other
            .expiries
            .retain(|key, _| expiring.contains(key) && !salvaged.corrupt.contains(key));
        // Intact rows that do not fit the log are a misplaced file, and the right one may still exist.
        if salvaged.matches_checksum == Some(true)
            && let Err(RebuildError::LogMismatch(reason)) = log.continues(&log.state)
            && Source::peek(&log.state, FileRole::StateMachine)
                .and_then(|mut state| state.check_integrity(FileRole::StateMachine))
                .is_ok()
        {
            return Err(RebuildError::LogMismatch(format!(
                "{reason}. The file is not corrupt, so there is nothing to salvage; aspen-node --dry-run says what to do"
            )));
        }
        let applied = last_applied(&salvaged.other.records);
        let Some(position) = log.position_for(applied)? else {
            return Err(RebuildError::LogMismatch(
                "the Raft log is empty".to_owned(),
            ));
        };
        let mut lost = BTreeSet::from_iter(std::mem::take(&mut salvaged.lost_one_by_one));
        lost.extend(salvaged.corrupt.iter().map(|key| LostKeys::one(key)));
        let is_position_known = applied == Some(position);
        salvaged.lacks_writes |= !is_position_known;
        let mut loss = Loss {
            kept_keys: keys - salvaged.corrupt.len() as u64,
            verified_keys: salvaged.verified_of(keys),
            lost,
            ..Loss::default()
        };
        if loss.verified_keys > 0 {
            loss.unverified = &salvaged.suspect - &salvaged.corrupt;
        }
        loss.warnings = warnings(&salvaged, &loss, is_position_known);
        Ok(Self {
            salvaged,
            position,
            loss,
        })
    }
}

fn read_rows(state: &Path, sink: SalvagedSink<'_>) -> Result<Salvaged, SourceError> {
    salvage::salvage(state, Source::peek(state, FileRole::StateMachine), sink)
}

/// The record of the checksum comes first, because a hash protects it.
fn last_applied(records: &BTreeMap<String, Vec<u8>>) -> Option<LogId> {
    let protected = records
        .get(CHECKSUM)
        .and_then(|record| RowChecksum::position_in(record));
    protected.or_else(|| raft_metadata::last_applied(records.get(LAST_APPLIED)?).ok()?)
}

fn warnings(salvaged: &Salvaged, loss: &Loss, is_position_known: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    if loss.verified_keys < loss.kept_keys {
        warnings.push("No checksum confirms the unverified keys, so some may be wrong. The node will serve them like any other.");
    }
    if salvaged.has_orphans {
        warnings
            .push("Some pages may be outdated, so a deleted key or a former value may come back.");
    }
    if !salvaged.has_all_ttls {
        warnings.push("Not all TTLs can be read, so keys may become permanent. Check your locks.");
    }
    if !is_position_known {
        warnings.push(
            "The file does not show where the Raft log continues it, so the last writes may be missing.",
        );
    }
    warnings.into_iter().map(str::to_owned).collect()
}

/// What `aspenctl repair --salvage` adds to a rebuild.
#[derive(Debug)]
pub(crate) struct Salvage {
    /// What the operator has agreed to.
    pub(crate) loss: Loss,
    pub(crate) node_id: u64,
    pub(crate) peer: String,
    pub(crate) recovery: RecoveryRecord,
}

impl Salvage {
    pub(crate) fn rows_file(dir: &DataDir) -> PathBuf {
        dir.path().join(UNFINISHED).join(ROWS)
    }

    /// Whether `state` belongs to a node whose Raft log has later entries than the rows of `salvaged`, as
    /// after the loss of a write-ahead log.
    pub(crate) fn is_behind_log(state: &Path, salvaged: &Salvaged) -> bool {
        let Ok(log) = RepairLog::read(&DataDir::new(durable::parent(state))) else {
            return false;
        };
        let applied = last_applied(&salvaged.other.records);
        log.state.file_name() == state.file_name()
            && applied.map_or(log.is_migrating, |applied| {
                Some(applied.index) < log.last().map(|last| last.index)
            })
    }

    /// Makes [`Self::rows_file`], unless an earlier run has. It changes none of the node's files.
    pub(crate) fn save_rows(&self, dir: &DataDir, log: &RepairLog) -> Result<(), RebuildError> {
        if Loss::of_unfinished(dir, log).is_some() {
            return Ok(());
        }
        let first_pass = FirstPass::of(log)?;
        if let Some(more) = first_pass.loss.lost.difference(&self.loss.lost).next() {
            return Err(RebuildError::LogMismatch(format!(
                "the file has changed since the plan, and has also lost {more}"
            )));
        }
        let rows = Self::rows_file(dir);
        durable::create_dir(durable::parent(&rows))?;
        durable::remove(&rows)?;
        let metadata = self
            .metadata(&first_pass, log)
            .map_err(|error| RebuildError::LogMismatch(error.to_string()))?;
        let temporary = TemporaryFile::create(&rows).map_err(MigrationError::from)?;
        let (state, salvaged) = (&log.state, &first_pass.salvaged);
        store::write_snapshot(&temporary.path, &metadata, &Arc::default(), |sender| {
            let mut sent = Ok(());
            let read = read_rows(state, &mut |key, value, _| {
                if !salvaged.corrupt.contains(key) {
                    sent = sender.row(key, value);
                }
                StopScan::when(sent.is_err())
            });
            // A writer that has ended reports its own error.
            if sent.is_err() {
                return Ok(());
            }
            let again = read?;
            if again.lost != salvaged.lost || again.suspect != salvaged.suspect {
                return Err(SourceError::wrong_rows(state, "two reads of it differ").into());
            }
            let mut writes = salvaged.other.idempotent_writes.iter();
            let _ = writes
                .try_for_each(|(index, (key, record))| sender.idempotent(*index, key, record));
            Ok(())
        })
        .map_err(Box::new)?;
        let loss_file = rows.with_file_name(LOSS);
        durable::remove(&loss_file)?;
        // Strings and numbers always encode.
        let loss = serde_json::to_string_pretty(&first_pass.loss).unwrap_or_default() + "\n";
        durable::append(&loss_file, loss.as_bytes())?;
        publish(&temporary, &rows)
    }

    /// No record of the corrupt file is copied. The entries that bootstrap the cluster supply what is left out.
    fn metadata(&self, first_pass: &FirstPass, log: &RepairLog) -> Result<Metadata, RecordError> {
        let position = first_pass.position;
        let committed = log
            .committed_members()
            .filter(|members| members.log_id <= Some(position));
        let members = committed.unwrap_or_else(|| StoredMembership {
            log_id: Some(position),
            membership: initial_membership(&BTreeMap::from([(self.node_id, self.peer.clone())])),
        });
        let mut records = vec![
            (
                LAST_APPLIED,
                raft_metadata::encode_last_applied(Some(position))?,
            ),
            (LAST_MEMBERSHIP, raft_metadata::encode_membership(&members)?),
            // Otherwise a start would expect the keys that the last entries have written.
            (ACCEPTED_AT, position.index.to_le_bytes().to_vec()),
        ];
        let expiries = first_pass.salvaged.other.expiries.clone();
        if !expiries.is_empty() {
            records.push((
                FEATURE_LEVEL,
                raft_metadata::encode_feature_level(LEVEL_OF_TTLS)?,
            ));
        }
        let records = records
            .into_iter()
            .map(|(name, record)| (name.to_owned(), record));
        Ok(Metadata {
            expiries,
            ..Metadata::new(records.collect())?
        })
    }

    /// The Raft log must have been closed, so that its file has every entry.
    pub(crate) fn bootstrap_cluster(&self, dir: &DataDir) -> Result<(), RebuildError> {
        let log = dir.raft_log();
        let copy = DataDir::new(dir.path().join(UNFINISHED)).raft_log();
        // The copy of an earlier run is the one from before any new cluster.
        if !durable::exists(&copy) {
            let original = durable::open(&log)
                .map_err(SourceError::read(&log))
                .map_err(MigrationError::from)?;
            let temporary = TemporaryFile::create(&copy).map_err(MigrationError::from)?;
            durable::copy(&original, &temporary.file, &temporary.path, &mut |_| Ok(()))?;
            publish(&temporary, &copy)?;
        }
        self.recovery.append_to_history(dir)?;
        let others = Predecessors::default();
        bootstrap_cluster(&log, None, self.node_id, &self.peer, &self.recovery, others)
            .map_err(Box::new)?;
        Ok(())
    }

    /// Removes the rows from the directory of the corrupt files, once the node has them.
    pub(crate) fn remove_work_files(aside: &Path) -> Result<(), DurableError> {
        for file in names::with_companions(&aside.join(ROWS)) {
            if durable::exists(&file) {
                durable::remove(&file)?;
            }
        }
        Ok(())
    }
}

fn publish(temporary: &TemporaryFile, path: &Path) -> Result<(), RebuildError> {
    durable::fsync(&temporary.file, &temporary.path)?;
    durable::rename_examined(&temporary.path, path, &temporary.file)?;
    Ok(durable::fsync_parent(path)?)
}
