//! Makes a substitute for a backup from the readable rows of a corrupt state machine, so that `rebuild`
//! can proceed as usual. The Raft log continues this *rows file*, and supplies the writes that were not
//! applied yet.
//!
//! The lost keys vanish without a log entry that deletes them. So the node bootstraps a new cluster, as
//! after a restore: watchers must then read everything again, and no new backup replaces an old backup,
//! which may still have the lost keys. The first start of the new cluster purges the log, so a copy of
//! the log is set aside with the corrupt file.
//!
//! The rows file gets its final name only when it is complete. If the repair is interrupted, the next
//! run reuses the rows file as long as the log continues it. That run does not read the corrupt file,
//! which may have been moved already.
//!
//! The result has these limits:
//!
//! - If the rows do not match their checksum and exactly one SQLite page fails its own, that page loses all its
//!   keys, even if only one value is wrong. If several pages fail, another program may have written them, so
//!   their readable keys are kept as unverified. A corrupt redb page always loses its keys.
//! - In a SQLite file without page checksums, or after another program's `VACUUM`, only the checksum of all rows
//!   can verify a key. If one row is wrong or lost, all keys are unverified.
//! - If both SQLite's list of free pages and the inner pages of a table are lost, a deleted key, an old value or
//!   an old TTL may come back, as unverified.
//! - A corrupt write-ahead log is read up to the corruption, and no key is verified. The later writes come from
//!   the Raft log. A missing write-ahead log may go unnoticed unless the Raft log is in the same directory.
//! - A page whose last write the disk has dropped still passes its checksum. If another page is corrupt as well,
//!   its old values can count as verified.
//! - If the file does not name the lost keys, the plan lists the range in which they lie.
//! - The node may forget an `Idempotency-Key`. A retry of that write then counts as a new write.
//! - A redb file keeps old versions of its pages, and only its inner pages record which version is current. If
//!   one of those is lost, the keys on which all versions agree are kept. Within that range, a deleted key or an
//!   old value may come back. Pages with a value that contains a zero byte, or is larger than 16 MiB, are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::new_cluster::bootstrap_cluster;
use super::repair_log::{RebuildError, RepairLog, UNFINISHED};
use crate::raft::identity::predecessors::Predecessors;
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::start::cluster_formation::initial_membership;
use crate::store;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::temporary_file::TemporaryFile;
use aspen_base::model::checksum::{CHECKSUM, RowChecksum};
use aspen_base::model::raft_metadata::{
    self, ACCEPTED_AT, FEATURE_LEVEL, LAST_APPLIED, LAST_MEMBERSHIP, LogId, RecordError,
    StoredMembership,
};
use aspen_migration::datafile::reader::{Source, salvage};
use aspen_migration::migration::MigrationError;
use aspen_migration::redb::tables::FileRole;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::rows::salvaged::{LostKeys, Salvaged, SalvagedSink};
use aspen_migration::rows::sink::StopScan;

/// The name of the rows file.
const ROWS: &str = "salvaged.db";
/// The file that holds the [`Loss`] as JSON, for the operator and for a run that resumes the salvage.
const LOSS: &str = "lost-keys.json";
/// The feature level that keys with a TTL need.
const LEVEL_OF_TTLS: u32 = 1;

/// What a salvage keeps, and what it gives up.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Loss {
    pub kept_keys: u64,
    /// How many of the kept keys are confirmed by a page checksum or by the row checksum.
    #[serde(default)]
    pub verified_keys: u64,
    /// The kept keys that are not verified. Empty if no key at all is verified, since it would list
    /// every key.
    #[serde(default)]
    pub unverified: BTreeSet<String>,
    pub lost: BTreeSet<LostKeys>,
    /// What else may be wrong afterwards, in whole sentences.
    pub warnings: Vec<String>,
}

impl Loss {
    /// What a salvage would lose, without changing anything. Reads the whole state machine, unless an
    /// interrupted salvage has recorded the answer. The node may be running.
    pub fn preview(dir: &DataDir, log: &RepairLog) -> Result<Self, RebuildError> {
        match Self::of_unfinished(dir, log) {
            Some(loss) => Ok(loss),
            None => Ok(FirstPass::of(log)?.loss),
        }
    }

    /// The loss that an interrupted salvage has recorded, if the log still continues its rows file.
    pub fn of_unfinished(dir: &DataDir, log: &RepairLog) -> Option<Self> {
        let rows = Salvage::rows_file(dir);
        log.continues(&rows).ok()?;
        let file = durable::open(&rows.with_file_name(LOSS)).ok()?;
        serde_json::from_reader(std::io::BufReader::new(file)).ok()
    }

    /// The path of the file that records the loss, in the directory `aside` of the corrupt files.
    pub fn file_in(aside: &Path) -> PathBuf {
        aside.join(LOSS)
    }
}

/// The result of reading the corrupt file once without copying anything. The copy needs a second pass,
/// because only the sum of all rows shows whether the rows on suspect pages are intact.
struct FirstPass {
    salvaged: Salvaged,
    /// The entry that the rows file will record as its last applied entry.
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
        // If the rows are intact but do not fit the log, this is the wrong file and not a corrupt one.
        // Refuse, because the right file may still exist.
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

/// The last applied entry according to the salvaged metadata. The position in the row checksum's record
/// is preferred, because that record is protected by its own hash.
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
pub struct Salvage {
    /// The loss that the operator has agreed to. The salvage fails if more keys turn out to be lost.
    pub loss: Loss,
    pub node_id: u64,
    /// The node's peer address in the new cluster.
    pub peer: String,
    pub recovery: RecoveryRecord,
}

impl Salvage {
    pub fn rows_file(dir: &DataDir) -> PathBuf {
        dir.path().join(UNFINISHED).join(ROWS)
    }

    /// Whether `state` is a node's state machine, and that node's Raft log has entries that the
    /// `salvaged` rows do not reflect. This happens, for example, when SQLite's write-ahead log was
    /// lost.
    pub fn is_behind_log(state: &Path, salvaged: &Salvaged) -> bool {
        let Ok(log) = RepairLog::read(&DataDir::new(durable::parent(state))) else {
            return false;
        };
        let applied = last_applied(&salvaged.other.records);
        log.state.file_name() == state.file_name()
            && applied.map_or(log.is_migrating, |applied| {
                Some(applied.index) < log.last().map(|last| last.index)
            })
    }

    /// Writes [`Self::rows_file`] and the record of the loss, unless an earlier run has done so.
    /// Changes none of the node's files.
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
            // Sending fails only if the writer has ended, and the writer reports its own error.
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

    /// The metadata of the rows file. No metadata record of the corrupt file is copied, because any of
    /// them may be wrong. The entries that bootstrap the new cluster supply the final membership and
    /// the cluster ID.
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
            // Mark the rows as accepted. Otherwise a start would look for the keys that the last
            // entries wrote, and some of those keys may be lost.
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

    /// Sets a copy of the Raft log aside, and then bootstraps the new cluster. The log must have been
    /// closed, so that its database file has every entry.
    pub(crate) fn bootstrap_cluster(&self, dir: &DataDir) -> Result<(), RebuildError> {
        let log = dir.raft_log();
        let copy = DataDir::new(dir.path().join(UNFINISHED)).raft_log();
        // Keep the copy of an earlier run: that run may already have added a new cluster to the log
        // itself.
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

    /// Removes the rows file from the directory `aside`, once the node has its own copy of the rows.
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
