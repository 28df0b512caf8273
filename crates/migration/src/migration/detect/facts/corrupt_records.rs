//! Finds corruption in the header and the metadata records of a state machine. A start acts on those
//! records before any scrub has checked them.
//!
//! A corrupt record may still decode, and the row checksum covers only all rows together. Reading all
//! rows at each start would be slow, so the records are compared with the Raft log, and all rows are read
//! only if the log contradicts a record. A contradiction can also have harmless causes, so the row
//! checksum decides.
//!
//! Limits:
//!
//! - If corruption raises the last applied index to one that the Raft log has, only `last_writes` can notice.
//!   If it finds no differing write, the start assumes that a program without checksums has written to the
//!   file, and reports nothing. Only a comparison of the members then finds rows that differ.
//! - `aspenctl verify` does not compare the state machine with the Raft log. If the last applied entry is
//!   corrupt, the command may report only that the file has no checksums.
//! - A corrupt feature level can look like that of a later release. If the node has never run one, `aspenctl
//!   repair` fixes it.

use std::os::unix::fs::FileExt as _;

use crate::datafile::reader::Source;
use crate::migration::detect::raft_log::log_consistency::LogAndState;
use crate::migration::detect::raft_log::stored_log::StoredLog;
use crate::redb::header::Header;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::sqlite::{ROLLBACK_MODE, WAL_MODE, WRITE_VERSION_AT};
use aspen_base::model::checksum::{CHECKSUM, RowChecksum, RowSum};
use aspen_base::model::log_records::COMMITTED_MEMBERSHIP;
use aspen_base::model::raft_metadata::{self, LogId};

/// Fails if `state` can be read, but no node could run on it. This needs no checksum.
pub fn require_usable(state: &Source, metadata: &Metadata) -> Result<(), SourceError> {
    if state.identity().kind == FileKind::Sqlite {
        require_write_version(state)?;
    } else {
        require_redb_header(state)?;
    }
    require_all_voters(state, metadata)
}

/// Checks the write version in the header of a SQLite file. SQLite reads a file whatever that byte says,
/// so no read would reveal that it is corrupt.
fn require_write_version(state: &Source) -> Result<(), SourceError> {
    let mut header = [0; WRITE_VERSION_AT + 1];
    let read = state.file().read_exact_at(&mut header, 0);
    read.map_err(SourceError::read(state.path()))?;
    match header[WRITE_VERSION_AT] {
        ROLLBACK_MODE | WAL_MODE => Ok(()),
        other => {
            let defect = format!("its header has the unknown write version {other}");
            Err(SourceError::wrong_rows(state.path(), defect))
        }
    }
}

/// Checks the parts of a redb header that redb needs, but that Aspen's own reader of redb files ignores.
fn require_redb_header(state: &Source) -> Result<(), SourceError> {
    let header = Header::read(state.file()).and_then(|header| {
        header.check_slot_versions()?;
        Ok(header)
    });
    let header = header.map_err(SourceError::header(state.path()))?;
    if header.counts_pages() {
        return Ok(());
    }
    Err(SourceError::wrong_rows(
        state.path(),
        "its header counts no page",
    ))
}

fn require_all_voters(state: &Source, metadata: &Metadata) -> Result<(), SourceError> {
    let Some(stored) = &metadata.membership else {
        return Ok(());
    };
    let members = &stored.membership;
    let mut voters = members.configs.iter().flatten();
    match voters.find(|id| !members.nodes.contains_key(id)) {
        Some(id) => {
            let defect = format!("its list of members lacks the voter {id}");
            Err(SourceError::wrong_rows(state.path(), defect))
        }
        None => Ok(()),
    }
}

/// Whether `log` contradicts the membership or the cluster ID in the state machine's `metadata`.
pub(super) fn is_contradicted(metadata: &Metadata, log: &StoredLog, fit: &LogAndState) -> bool {
    let Some(applied) = metadata.last_applied else {
        return false;
    };
    let Some(membership) = &metadata.membership else {
        return true;
    };
    let committed = log.records.get(COMMITTED_MEMBERSHIP);
    let committed = committed.and_then(|record| raft_metadata::membership(record).ok());
    let has_other_members = committed.is_some_and(|committed| {
        let is_applied = committed.log_id.is_some_and(|id| id.index <= applied.index);
        is_applied && committed != *membership
    });
    has_other_members || fit.cluster_mismatch().is_some()
}

/// The entry at which the row checksum was stored, if the state machine's record of its last applied
/// entry looks corrupt: it names another entry, and the node could not go on from that one with this log.
pub(super) fn disputed_position(metadata: &Metadata, fit: &LogAndState) -> Option<LogId> {
    let position = RowChecksum::position_in(metadata.records.get(CHECKSUM)?)?;
    let cannot_go_on =
        fit.applied.is_none() || fit.position_mismatch().is_some() || fit.differing_entry.is_some();
    (cannot_go_on && fit.applied != Some(position)).then_some(position)
}

/// Fails if the rows still match the row checksum that was stored at `position`: the record of the last
/// applied entry is then corrupt. If the rows have changed, a program that does not maintain the row
/// checksum has applied more entries, and a repair would undo them.
pub(super) fn require_rows_changed_since(
    state: &Source,
    position: LogId,
) -> Result<(), SourceError> {
    let metadata = state.metadata()?;
    let mut rows = sum_of_pairs(state)?;
    state.scan_idempotency(&mut |index, key, record| {
        rows += RowSum::idempotent(index, key, record);
        Ok(())
    })?;
    let found = RowChecksum::whole(Some(position), metadata.sum_with(rows));
    if metadata.records.get(CHECKSUM) != Some(&found.encode()) {
        return Ok(());
    }
    let defect = format!("its last applied entry has changed from {position}");
    Err(SourceError::wrong_rows(state.path(), defect))
}

/// Reads all rows, and compares them with the row checksum. A SQLite file gets its full integrity check.
pub(super) fn ensure_intact_rows(state: &mut Source) -> Result<(), SourceError> {
    if state.identity().kind == FileKind::Sqlite {
        return state.check_integrity(FileRole::StateMachine);
    }
    state.require_checksum(sum_of_pairs(state)?).map(drop)
}

fn sum_of_pairs(state: &Source) -> Result<RowSum, SourceError> {
    let mut sum = RowSum::default();
    state.scan(&mut |key, value| {
        sum += RowSum::pair(key, value);
        Ok(())
    })?;
    Ok(sum)
}
