//! Rollback to the legacy release: makes a state machine and a Raft log that the legacy release can
//! open. They include every write since the migration.
//!
//! - [`CheckedLog::beside`] reads the vote from the node's own log, and fails if the log holds writes
//!   that the state machine lacks, because those would be lost. `inspect` calls it, and also finds the
//!   limits of the legacy release that matter for this data.
//! - [`convert`](crate::migration::convert::convert) makes the state machine in SQLite or in
//!   redb's format v2, under a temporary name, and reads it back.
//! - [`publish`] makes the log, which has no entries: it begins after the last
//!   applied one. The log is published before the state machine. So if the state machine exists,
//!   both files are complete.
//!
//! The same two files may be put on every node of a cluster. The only node-specific data in them is
//! the vote, which does no harm on another node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::limits::{DataShape, LegacyLimit, limits};
use crate::datafile::reader::Source;
use crate::datafile::writer::for_legacy::snapshot_length;
use crate::migration::MigrationError;
use crate::migration::convert::{Converted, IfExists, file_for_copy, rename_into_place};
use crate::migration::error::step::ForLegacyError;
use crate::migration::history::Record;
use crate::migration::progress::Control;
use crate::redb::build::v2;
use crate::redb::read::EntryScan;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::sink::StopScan;
use aspen_base::fs::{durable, names};
use aspen_base::model::entry::{
    COMMITTED, Entry, LAST_PURGED, Payload, Request, VOTE, Vote, WAL_MARK,
};
use aspen_base::model::raft_metadata::{self, LogId, RecordError};

/// Proof that the Raft log beside a state machine, if there is one, holds no unapplied writes.
/// It keeps the vote of that log.
#[derive(Debug, Default)]
pub struct CheckedLog {
    vote: Option<Vote>,
    /// The number of pairs in the log's largest `SetMulti`.
    most_pairs: usize,
}

/// What a rollback must know of its source before it writes.
pub(crate) struct Inspection {
    pub(crate) log: CheckedLog,
    /// The length of a legacy snapshot of the source.
    pub(crate) snapshot_bytes: u64,
    pub(crate) limits: Vec<LegacyLimit>,
}

/// Checks the state machine `source` and its log, for the legacy `backend`. Reads all rows.
pub(crate) fn inspect(
    source: &Path,
    backend: FileKind,
    control: &Control<'_>,
) -> Result<Inspection, MigrationError> {
    let mut opened = Source::open(source, control.stop.clone())?;
    let metadata = opened.metadata()?;
    let log = CheckedLog::beside(source, metadata.last_applied, control)?;
    opened.check_integrity(FileRole::StateMachine)?;
    let data = DataShape {
        snapshot_bytes: snapshot_length(&opened)?,
        members: metadata
            .membership
            .map_or(0, |it| it.membership.nodes.len()),
        most_pairs: log.most_pairs,
    };
    Ok(Inspection {
        log,
        snapshot_bytes: data.snapshot_bytes,
        limits: limits(backend, data),
    })
}

impl CheckedLog {
    /// Reads the log beside `source`, whose last applied entry is `applied`.
    ///
    /// # Errors
    /// When the log is unreadable or corrupt, was not closed cleanly, is missing although its
    /// write-ahead log exists, or holds writes or membership changes after that entry.
    pub fn beside(
        source: &Path,
        applied: Option<LogId>,
        control: &Control<'_>,
    ) -> Result<Self, MigrationError> {
        let own = source.with_file_name(names::RAFT_LOG);
        if !durable::exists(&own) && durable::exists(&names::raft_log_wal(&own)) {
            return Err(ForLegacyError::Missing(own).into());
        }
        // Check both names: if a legacy node on SQLite has left the database, its log is `raft-log.db`.
        let mut votes = Vec::new();
        let mut most_pairs = 0;
        for log in BTreeSet::from([own, log_of(source)]) {
            if durable::exists(&log) {
                let checked = Self::read(log, applied, control)?;
                votes.extend(checked.vote);
                most_pairs = most_pairs.max(checked.most_pairs);
            }
        }
        let vote = votes.into_iter().max_by_key(|vote| vote.term);
        Ok(Self { vote, most_pairs })
    }

    fn read(
        log: PathBuf,
        applied: Option<LogId>,
        control: &Control<'_>,
    ) -> Result<Self, MigrationError> {
        let corrupt = |source| ForLegacyError::Corrupt {
            log: log.clone(),
            source,
        };
        let mut opened = Source::open(&log, control.stop.clone())?;
        let records = opened.log_records()?;
        if records.contains_key(WAL_MARK) {
            return Err(ForLegacyError::NotStopped(log).into());
        }
        // A corrupt entry could hide a write that the state machine lacks.
        opened.check_integrity(FileRole::RaftLog)?;
        let vote = records.get(VOTE).map(|vote| Vote::decode(vote));
        let vote = vote.transpose().map_err(corrupt)?;
        let (mut writes, mut decode_error) = (0, None);
        let mut most_pairs = 0;
        opened.scan_entries(EntryScan::From(0), &mut |index, bytes| {
            let entry = Entry::decode(bytes);
            if let Ok(entry) = &entry
                && let Payload::Normal(Request::SetMulti { pairs }) = &entry.payload
            {
                most_pairs = most_pairs.max(pairs.len());
            }
            if applied.is_some_and(|applied| index <= applied.index) {
                return Ok(());
            }
            match entry {
                Ok(entry) => writes += u64::from(entry.payload != Payload::Blank),
                Err(error) => decode_error = Some(error),
            }
            StopScan::when(decode_error.is_some())
        })?;
        match (decode_error, writes) {
            (Some(error), _) => Err(corrupt(error).into()),
            (None, 0) => Ok(Self { vote, most_pairs }),
            (None, writes) => Err(ForLegacyError::Unapplied { log, writes }.into()),
        }
    }

    /// The rows of the metadata table of a log that begins after `applied`.
    fn records(&self, applied: Option<LogId>) -> Result<BTreeMap<String, Vec<u8>>, RecordError> {
        let mut records = BTreeMap::new();
        if let Some(applied) = applied {
            for name in [COMMITTED, LAST_PURGED] {
                let position = raft_metadata::encode_position(name, applied)?;
                records.insert(name.to_owned(), position);
            }
        }
        // The vote must not be older than the last applied entry. If the node's own vote is older
        // or missing, write a committed vote for the leader that made that entry.
        let leader = applied.map(|applied| Vote {
            term: applied.term,
            node_id: applied.node_id,
            committed: true,
        });
        let is_recent = |vote: &Vote| leader.is_none_or(|leader| vote.term >= leader.term);
        if let Some(vote) = self.vote.filter(is_recent).or(leader) {
            records.insert(VOTE.to_owned(), vote.encode()?);
        }
        Ok(records)
    }
}

/// The backend of the legacy release for which `target` is meant. Its name decides.
pub(crate) fn backend_of(target: &Path) -> FileKind {
    if target.ends_with(names::STATE_MACHINE_SQLITE) {
        FileKind::Sqlite
    } else {
        FileKind::Redb
    }
}

/// The Raft log that a legacy node opens with the state machine `target`.
#[must_use]
pub(crate) fn log_of(target: &Path) -> PathBuf {
    durable::parent(target).join(match backend_of(target) {
        FileKind::Sqlite => names::LEGACY_SQLITE_LOG,
        _ => names::RAFT_LOG,
    })
}

/// Fails if a Raft log or its write-ahead log exists beside `target`, for any backend. The error has its
/// own message, because the usual "target exists" could make an operator remove the log and lose writes.
pub(crate) fn require_no_log(target: &Path) -> Result<(), ForLegacyError> {
    let parts = [
        names::RAFT_LOG,
        names::RAFT_LOG_WAL,
        names::LEGACY_SQLITE_LOG,
    ];
    let parts = parts.map(|name| durable::parent(target).join(name));
    match parts.into_iter().find(|part| durable::exists(part)) {
        Some(part) => Err(ForLegacyError::LogExists(part)),
        None => Ok(()),
    }
}

/// Makes the Raft log beside `target`, and gives both files their names.
///
/// # Errors
/// When anything fails or `control` says to stop. Neither file is there then, unless the state
/// machine stays at `target` (see [`Converted::publish_to`]). In that case its log stays too.
pub fn publish(
    converted: Converted,
    target: &Path,
    log: &CheckedLog,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    let path = log_of(target);
    let corrupt = |source| ForLegacyError::Corrupt {
        log: path.clone(),
        source,
    };
    let records = log
        .records(converted.record.last_applied)
        .map_err(corrupt)?;
    let copy = converted.handle_of_copy()?;
    write_log(&path, &records, &converted.source).map_err(|error| error.normalize(&path, 0))?;
    let published = converted.publish_to(target, IfExists::Fail, control);
    let (_, record, _) = published.inspect_err(|_| {
        // A node needs both files, so the log stays if the copy may still be at `target`. The name
        // alone proves nothing: another program's file may have it.
        if matches!(durable::is_name_of(target, &copy), Ok(false)) {
            let _ = durable::remove(&path);
        }
    })?;
    Ok(record)
}

fn write_log(
    path: &Path,
    records: &BTreeMap<String, Vec<u8>>,
    source: &Source,
) -> Result<(), MigrationError> {
    let temporary = file_for_copy(source, path)?;
    v2::build_log(&temporary.path, &temporary.file, records)?;
    temporary.lock_and_check_name()?;
    durable::fsync(&temporary.file, &temporary.path)?;
    rename_into_place(&temporary, path, None)?;
    // Remove the log on failure: the next attempt would refuse to replace it.
    Ok(durable::fsync_parent(path).inspect_err(|_| drop(durable::remove(path)))?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A node that forgot a vote could vote twice in one term.
    #[test]
    fn a_vote_is_kept_unless_it_is_older_than_the_last_applied_entry() {
        let vote = |term, node_id, committed| Vote {
            term,
            node_id,
            committed,
        };
        let applied = LogId::of(5, 1, 9);
        for (own, written) in [
            (vote(4, 2, false), vote(5, 1, true)),
            (vote(5, 2, false), vote(5, 2, false)),
            (vote(6, 2, false), vote(6, 2, false)),
        ] {
            let log = CheckedLog {
                vote: Some(own),
                ..CheckedLog::default()
            };
            let records = log.records(Some(applied)).unwrap();
            assert_eq!(Vote::decode(&records[VOTE]).unwrap(), written);
        }
    }
}
