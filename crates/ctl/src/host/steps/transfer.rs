//! Chooses the member whose data all get in a rollback, and carries its files to another, as a stream.
//!
//! The stream has the Raft log and then the state machine, each behind its length in 8 bytes.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{aside, files, legacy_files};
use crate::error::CtlError;
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::detect::raft_log::stored_log::StoredLog;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::redb::tables::FileRole;

/// How far a stopped member has come.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoppedMember {
    /// Whether its state machine has all that it has applied.
    is_closed: bool,
    applied: Option<u64>,
}

impl StoppedMember {
    pub(super) fn read(record: &UpgradeRecord) -> Self {
        let dir = DataDir::new(&record.data_dir);
        let has_lost_writes = record.must_rejoin();
        if has_lost_writes && aside::is_setting_aside(&dir) || !durable::has_node_data(dir.path()) {
            return Self {
                is_closed: true,
                applied: None,
            };
        }
        let Ok(Some(data)) = DataSummary::read(&dir) else {
            return Self::default();
        };
        let log = StoredLog::peek(&data.log);
        let is_legacy = log.as_ref().is_ok_and(StoredLog::is_legacy);
        // The position of a member that has lost writes is far too high.
        let applied = data.applied.filter(|_| !(has_lost_writes && is_legacy));
        Self {
            is_closed: log.is_ok_and(|log| log.wal_mark().is_none()),
            applied: applied.map(|id| id.index),
        }
    }
}

/// The member that has applied most. Whoever asks about the same members gets the same one.
///
/// A member confirms a write only after it has applied it, and a clean stop makes that durable. So that
/// member has every confirmed write, and entries that it has not applied were never confirmed.
pub(super) fn most_advanced(members: &BTreeMap<u64, StoppedMember>) -> Result<u64, CtlError> {
    if let Some((id, _)) = members.iter().find(|(_, it)| !it.is_closed) {
        return Err(CtlError::Data(format!(
            "node {id} has not stopped cleanly, so acknowledged writes may be only in its Raft log. \
             Go forward with aspenctl upgrade --cluster first"
        )));
    }
    let best = members.iter().max_by_key(|(_, it)| it.applied);
    Ok(best.map_or(0, |(id, _)| *id))
}

/// Writes the files, whether they are in place yet or not.
pub(super) fn send(dir: &DataDir, out: &mut impl Write) -> Result<(), CtlError> {
    for name in [names::LEGACY_SQLITE_LOG, names::STATE_MACHINE_SQLITE] {
        let mut path = legacy_files::staging_dir(dir).path().join(name);
        if !durable::exists(&path) {
            path = dir.path().join(name);
        }
        let sent = durable::open(&path).and_then(|mut file| {
            out.write_all(&file.metadata()?.len().to_le_bytes())?;
            io::copy(&mut file, out)?;
            out.flush()
        });
        sent.map_err(CtlError::file("send", &path))?;
    }
    Ok(())
}

/// Reads the files. The swap is due once both are there and verified.
pub(super) fn receive(dir: &DataDir, input: &mut impl Read) -> Result<(), CtlError> {
    let new = legacy_files::empty_staging_dir(dir)?;
    for (target, role) in [
        (new.legacy_sqlite_log(), FileRole::RaftLog),
        (new.sqlite(), FileRole::StateMachine),
    ] {
        let temporary = names::temporary(&target);
        receive_file(&temporary, input)?;
        Source::open(&temporary, Arc::default())?.check_integrity(role)?;
        files::rename(&temporary, &target)?;
    }
    Ok(())
}

fn receive_file(path: &Path, input: &mut impl Read) -> Result<(), CtlError> {
    let mut file = durable::create_new(path)?;
    let mut length = [0; 8];
    let received = input.read_exact(&mut length).and_then(|()| {
        let length = u64::from_le_bytes(length);
        if io::copy(&mut input.take(length), &mut file)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    });
    received.map_err(CtlError::file("receive", path))?;
    Ok(durable::fsync(&file, path)?)
}
