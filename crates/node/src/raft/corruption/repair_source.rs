//! The second part of a scrub. It checks what a repair would rebuild the state machine from: the Raft log,
//! and a backup in the data directory.
//!
//! The state machine has just passed the first part, so corruption that is found here loses no data. The
//! node stops relying on the corrupt entries or the corrupt backup. If a repair is then impossible, the
//! node reports that until the next backup.
//!
//! If an entry is corrupt, the node purges the log up to its last backup or, if later entries are corrupt, to
//! its end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::backup_reach::BackupReach;
use crate::store::{StateMachine, StorageError};
use aspen_base::fs::durable;
use aspen_base::os::exit::Exit;
use aspen_base::os::throttle;
use aspen_base::telemetry::Chain;
use aspen_migration::datafile::reader::Source;
use aspen_migration::raft_log::{Log, LogError};
use aspen_migration::redb::tables::FileRole;

/// Corruption outside the state machine.
pub(super) struct Finding {
    pub(super) cause: String,
    /// What the node does about the corruption, if it can do anything.
    pub(super) remedy: Option<&'static str>,
}

/// Checks the log and then the local backup, and returns the first corruption that it finds. Fails only if
/// `stop` is set or the log is closing.
pub(super) fn check(
    machine: &StateMachine,
    log: &Log,
    backups: &BackupReach,
    stop: &Arc<AtomicBool>,
) -> Result<Option<Finding>, StorageError> {
    let stopped = || {
        throttle::rest();
        stop.load(Ordering::Relaxed) || log.is_closing()
    };
    backups.look_in_data_dir();
    let finding = check_log(machine, log, backups, &stopped);
    let finding = finding.or_else(|| check_backup(log, backups, stop));
    if stopped() {
        return Err(StorageError::Closed);
    }
    Ok(finding)
}

fn check_log(
    machine: &StateMachine,
    log: &Log,
    backups: &BackupReach,
    stopped: &dyn Fn() -> bool,
) -> Option<Finding> {
    let finding = |error: LogError, remedy| {
        let cause = Chain(&error).to_string();
        (!stopped()).then_some(Finding { cause, remedy })
    };
    if let Err(error) = log.scrub_records() {
        return finding(error, None);
    }
    let error = log.scrub_entries(0, stopped).err()?;
    if machine.relies_on_log() {
        return finding(error, None);
    }
    let suffices = |backup: &u64| log.scrub_entries(backup + 1, stopped).is_ok();
    let last = backups.last().filter(suffices);
    let last = last.or(log.bounds().last.map(|last| last.index))?;
    finding(
        error,
        Some("the node discards the corrupt part of the Raft log"),
    )
    .inspect(|_| log.mark_corrupt_up_to(last))
}

fn check_backup(log: &Log, backups: &BackupReach, stop: &Arc<AtomicBool>) -> Option<Finding> {
    let backup = backups.needed_local(log)?;
    durable::drop_page_cache(&backup.path);
    let role = FileRole::StateMachine;
    let source = Source::peek_until(&backup.path, role, Arc::clone(stop));
    let checked = source.and_then(|mut source| source.check_integrity(role));
    durable::drop_page_cache(&backup.path);
    let error = checked
        .err()
        .filter(|it| [Exit::Data, Exit::Io].contains(&it.exit()))?;
    backups.note_corrupt(&backup, log);
    Some(Finding {
        cause: Chain(&error).to_string(),
        remedy: Some("the node no longer counts on that backup"),
    })
}
