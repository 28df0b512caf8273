//! Finds out how a node can recover from a corrupt state machine or Raft log, and expresses that as a
//! `NodeState`. The code that finds corruption knows only the file that it reads, but the node's other
//! file often allows a recovery that loses less than restoring a backup.
//!
//! The result depends on the directory alone, so the start, the dry run and `aspenctl verify` agree.

use std::path::Path;

use super::commands::{drop_commit_command, restore_in, set_files_aside, set_node_aside};
use super::{between_clusters, restored};
use crate::datafile::reader::{Source, legacy_node_ids};
use crate::migration::MigrationError;
use crate::migration::convert::backup::local;
use crate::migration::detect::decide::inspect::InspectError;
use crate::migration::detect::facts::contents::identity_in;
use crate::migration::detect::facts::data_files::log_of;
use crate::migration::detect::facts::prior_data::{PriorData, is_legacy_node, nightly_backups};
use crate::migration::detect::raft_log::stored_log::StoredLog;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use crate::sqlite::OpenError;
use crate::sqlite::read::SqliteError;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::log_records::{LAST_BACKUP_INDEX, PEER_INCARNATIONS, stored_index};
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::advice::{
    BEFORE_LEGACY_STEP, MissingData, NewCluster, NodeState, RepairCommand, next_step,
};
use aspen_base::telemetry::Chain;

/// The message of `error`. If the error is about a corrupt file, the operator's next step is appended.
pub fn explain(error: &MigrationError) -> String {
    explain_with(error, with_next_step)
}

/// Like [`explain`], for an error in reading a backup.
pub fn explain_for_backup(error: &MigrationError) -> String {
    explain_with(error, |finding, _| {
        format!("{finding}. {}", next_step(&NodeState::CorruptBackup))
    })
}

fn explain_with(error: &MigrationError, advise: fn(&str, &Path) -> String) -> String {
    let finding = Chain(error).to_string();
    let Some(path) = corrupt_file(error) else {
        return finding;
    };
    let text = advise(&finding, path);
    if let Some(SourceError::LastCommitCorrupt { .. }) = error.source_error()
        && let Some(drop_commit) = drop_commit_command(path)
    {
        return format!(
            "{text}. {}",
            next_step(&NodeState::TornCommit { drop_commit })
        );
    }
    text
}

/// Appends the operator's next step to `finding`, a message which says that `path` is corrupt.
pub fn with_next_step(finding: &str, path: &Path) -> String {
    let advice = advice_for(&state_without(path), path);
    format!("{finding}. Check its disk (journalctl -k). {advice}")
}

fn advice_for(state: &NodeState, path: &Path) -> String {
    let step = next_step(state);
    let is_member = matches!(state, NodeState::LostLegacyMember { .. });
    if !is_member && has_legacy_data(&DataDir::new(durable::parent(path))) {
        return format!("{BEFORE_LEGACY_STEP}. {step}");
    }
    step
}

/// Whether a legacy node has run in `dir`, and this release has not converted its files.
pub fn has_legacy_data(dir: &DataDir) -> bool {
    match StoredLog::peek(&dir.raft_log()) {
        Ok(log) => log.is_legacy(),
        Err(_) if durable::exists(&dir.legacy_sqlite_log()) => true,
        Err(_) => is_legacy_node(dir.path()) && durable::exists(&dir.redb()),
    }
}

/// The Raft log of the legacy node in `dir`, if the corrupt state machine `state` can be recovered
/// neither from that log nor from other members, so that its keys have to be salvaged. Otherwise `None`.
pub fn legacy_log_for_salvage(dir: &DataDir, state: &Path) -> Option<StoredLog> {
    let log = StoredLog::peek(&log_of(dir, state))
        .ok()
        .filter(StoredLog::is_legacy)?;
    let node = without_legacy_state(dir, state, &log)?;
    matches!(node, NodeState::LegacyKeysLost { .. }).then_some(log)
}

/// The next step for the corrupt state machine `path`, if there is a step that may recover all its data.
pub fn lossless_recovery(path: &Path) -> Option<String> {
    let state = state_without(path);
    let loses_nothing = matches!(
        state,
        NodeState::CorruptState {
            repair: RepairCommand::Lossless(_),
            ..
        } | NodeState::CorruptState {
            has_other_members: true,
            ..
        } | NodeState::CorruptLegacyState { .. }
            | NodeState::LostLegacyMember { .. }
    );
    loses_nothing.then(|| advice_for(&state, path))
}

/// The next step if `aspenctl repair` can rebuild the state machine `path`.
pub(super) fn repair_of(path: &Path) -> Option<String> {
    let state = state_without(path);
    matches!(
        state,
        NodeState::CorruptState {
            repair: RepairCommand::Lossless(_),
            ..
        }
    )
    .then(|| next_step(&state))
}

/// The next step if there is no [`lossless_recovery`], and `path` belongs to a node.
pub fn lossy_recovery(path: &Path) -> Option<String> {
    let state = state_without(path);
    matches!(
        state,
        NodeState::CorruptState { .. } | NodeState::LegacyKeysLost { .. }
    )
    .then(|| advice_for(&state, path))
}

/// The state of a node that cannot use the file `path`.
pub(super) fn state_without(path: &Path) -> NodeState {
    let dir = DataDir::new(durable::parent(path)).absolute();
    let file = dir.path().join(path.file_name().unwrap_or_default());
    let is_live = durable::exists(&dir.live_migration_unfinished());
    let is_log = [dir.raft_log(), dir.legacy_sqlite_log()].contains(&file);
    let known = if is_live {
        let repair = shell_quote::repair(dir.path());
        (file == dir.redb()).then_some(NodeState::CorruptLiveSource { repair })
    } else if is_log {
        without_log(&dir, &file)
    } else if [dir.redb(), dir.sqlite()].contains(&file) {
        without_state(&dir, &file)
    } else {
        None
    };
    match known {
        Some(state) => state,
        None if is_log => NodeState::CorruptLog,
        None if durable::metadata(&file).is_ok_and(|file| file.len() == 0) => NodeState::EmptyFile,
        None => NodeState::CorruptFile,
    }
}

fn corrupt_file(error: &MigrationError) -> Option<&Path> {
    if error.exit() != Exit::Data || error.has_lost_writes() {
        return None;
    }
    match error {
        MigrationError::RaftLog(error) => return Some(error.path()),
        MigrationError::Inspect(InspectError::Sqlite(
            SqliteError::Read { path, .. } | SqliteError::Row { path, .. },
        )) => {
            return Some(path);
        }
        MigrationError::Inspect(InspectError::Open(error)) | MigrationError::Open(error) => {
            return corrupt_database(error);
        }
        _ => {}
    }
    corrupt_source(error.source_error()?)
}

/// The file that `error` reports as corrupt. `None` if the error is not about corruption, as when the
/// operating system has failed.
pub fn corrupt_source(error: &SourceError) -> Option<&Path> {
    match error {
        SourceError::Engine(_) => match error.engine() {
            Some(SqliteError::Read { path, .. } | SqliteError::Row { path, .. }) => Some(path),
            None => corrupt_database(error.engine()?),
        },
        SourceError::SqliteForRedb(path)
        | SourceError::NotADatabase { path, .. }
        | SourceError::Header { path, .. }
        | SourceError::Corrupt { path, .. }
        | SourceError::LastCommitCorrupt { path, .. }
        | SourceError::CorruptRows { path, .. }
        | SourceError::Record {
            path,
            source: RecordError::Corrupt { .. },
        } => Some(path),
        _ => None,
    }
}

/// Like [`corrupt_source`], for a SQLite database that cannot be opened.
pub fn corrupt_database(error: &OpenError) -> Option<&Path> {
    match error {
        OpenError::Sqlite { path, .. }
        | OpenError::NoTable { path, .. }
        | OpenError::Empty(path) => Some(path),
        OpenError::Foreign {
            path, remedy: None, ..
        } => Some(path),
        _ => None,
    }
}

fn without_state(dir: &DataDir, state: &Path) -> Option<NodeState> {
    if durable::exists(&dir.redb()) && durable::exists(&dir.sqlite()) {
        return None;
    }
    let log = StoredLog::peek(&log_of(dir, state)).ok()?;
    if log.is_legacy() {
        return without_legacy_state(dir, state, &log);
    }
    let last_backup = stored_index(log.records.get(LAST_BACKUP_INDEX).map(Vec::as_slice));
    let last_backup = last_backup.max(local::newest(dir).map(|it| it.applied));
    let has_source = log.purged.map(|purged| purged.index) <= last_backup;
    Some(recovery(dir, state, &log, has_source))
}

/// The state of a node that cannot use its state machine `state`. `has_source` says whether a repair can
/// rebuild every write, from `log` alone or from a backup that `log` continues.
pub fn recovery(dir: &DataDir, state: &Path, log: &StoredLog, has_source: bool) -> NodeState {
    let has_other_members = is_of_member(log);
    let may_have_keys = durable::metadata(state).is_ok_and(|file| file.len() > 0);
    if has_source || has_other_members || may_have_keys {
        let repair = RepairCommand::new(shell_quote::repair(dir.path()), has_source);
        return NodeState::CorruptState {
            repair,
            has_other_members,
        };
    }
    after_total_loss(dir, log)
}

/// The state of a single node whose state machine can be neither repaired nor salvaged. The advice is to
/// restore the best backup that can be found.
pub fn after_total_loss(dir: &DataDir, log: &StoredLog) -> NodeState {
    let Ok(Some(identity)) = identity_in(log) else {
        return NodeState::Missing(MissingData::NothingLeft);
    };
    let id = identity.node_id;
    let mut files = PriorData::around(&dir.absolute(), id, &[]).state_files();
    files.extend(
        nightly_backups().filter(|file| file.cluster.as_ref() == Some(&identity.cluster_id)),
    );
    let own = log
        .committed_members()
        .and_then(|mut stored| stored.membership.nodes.remove(&id));
    let restore = |from: &Path| {
        restore_in(
            dir.path(),
            from,
            id,
            own.as_ref().map(|own| own.addr.as_str()),
        )
    };
    if let Some(again) = restored::restore_again(dir, Some(log), &files, restore) {
        return NodeState::Missing(again);
    }
    between_clusters::prefer_own(&mut files, log);
    if let Some(choices) = between_clusters::choices(&files, |file| restore(&file.path)) {
        return NodeState::Missing(choices);
    }
    NodeState::Missing(match files.iter().max_by_key(|file| file.applied) {
        Some(file) => MissingData::BackupLeft(NewCluster {
            data: file.with_loss(),
            restore: restore(&file.path),
        }),
        None => MissingData::OnlyLogLeft {
            dir: dir.path().display().to_string(),
            restore: restore(Path::new("BACKUP")),
        },
    })
}

/// Whether `log`, which is not a legacy one, shows that its node has other members.
pub fn is_of_member(log: &StoredLog) -> bool {
    let identity = identity_in(log).ok().flatten();
    let id = identity.map(|identity| identity.node_id);
    // The log remembers the peers that the node has met, but they may have been removed since.
    let is_left_alone =
        || matches!(log.latest_members(), Ok(Some(members)) if members.nodes.keys().eq(&id));
    has_other_members(log, id) && !is_left_alone()
}

fn without_legacy_state(dir: &DataDir, state: &Path, log: &StoredLog) -> Option<NodeState> {
    let begins_at_zero = log.purged.is_none() && log.first.is_some_and(|it| it.index == 0);
    // A start accepts a legacy log with a torn commit only if the state machine shows that no write is
    // lost. So such a log cannot be used once the state machine is set aside.
    let stands_alone = log.commit() == CommitChoice::Last;
    let has_usual_name = log.path() == dir.raft_log();
    if !begins_at_zero || !stands_alone || !has_usual_name && durable::exists(&dir.raft_log()) {
        return without_whole_legacy_log(dir, state, log);
    }
    let mut commands = vec![set_files_aside(dir.path(), &names::with_companions(state))];
    if !has_usual_name {
        let [from, to] = [log.path(), &dir.raft_log()].map(shell_quote::path);
        commands.push(format!("mv -T {from} {to}"));
    }
    if is_legacy_node(dir.path()) {
        commands.push(format!("touch {}", shell_quote::path(&dir.start_empty())));
    }
    let set_aside = commands.join(" && ");
    Some(NodeState::CorruptLegacyState { set_aside })
}

fn without_whole_legacy_log(dir: &DataDir, state: &Path, log: &StoredLog) -> Option<NodeState> {
    let in_state = || {
        let state = Source::peek(state, FileRole::StateMachine).ok()?;
        Some(state.metadata_without_ttls().ok()?.membership?.membership)
    };
    // Look at the membership too: a leader has voted for itself, so its vote does not reveal other
    // members.
    let members = log.latest_members().ok().flatten().or_else(in_state);
    if members.is_some_and(|members| members.nodes.len() > 1)
        || has_other_members(log, legacy_id(dir))
    {
        return Some(lost_legacy_member(dir));
    }
    if durable::metadata(state).is_ok_and(|file| file.len() == 0) {
        return None;
    }
    Some(NodeState::LegacyKeysLost {
        repair: shell_quote::repair(dir.path()),
        restore: restore_in(dir.path(), Path::new("BACKUP"), log.vote?.node_id, None),
    })
}

fn has_other_members(log: &StoredLog, id: Option<u64>) -> bool {
    let voted_for_other = log
        .vote
        .zip(id)
        .is_some_and(|(vote, id)| vote.node_id != id);
    let met = log.records.get(PEER_INCARNATIONS);
    voted_for_other || met.is_some_and(|peers| peers != b"{}")
}

fn without_log(dir: &DataDir, log: &Path) -> Option<NodeState> {
    let states = [dir.redb(), dir.sqlite()].into_iter();
    let states = states.filter_map(|path| {
        let state = Source::peek(&path, FileRole::StateMachine).ok()?;
        Some((state.metadata_without_ttls().ok()?, state))
    });
    let (metadata, state) = states.max_by_key(|(it, _)| it.last_applied.map(|id| id.index))?;
    metadata.last_applied?;
    let members = metadata.membership?.membership.nodes;
    if members.len() > 1 && metadata.cluster.is_some() {
        return Some(NodeState::LostMember);
    }
    if members.len() > 1 {
        return Some(lost_legacy_member(dir));
    }
    // A state machine with a torn commit cannot be used without its log.
    if state.commit() == CommitChoice::BeforeTorn {
        return None;
    }
    let (id, own) = members.first_key_value()?;
    if metadata.cluster.is_some() && state.path() == dir.sqlite() {
        let command = restore_in(dir.path(), state.path(), *id, Some(&own.addr));
        return Some(NodeState::CorruptLogOfSingleNode { id: *id, command });
    }
    let mut files = vec![log.to_owned(), names::raft_log_wal(log)];
    if metadata.cluster.is_none() && matches!(state.newest_record(), Ok(None)) {
        // Set this file aside too. While it exists, a start refuses to go on without the legacy node's
        // log.
        files.push(dir.legacy_metadata());
    }
    Some(NodeState::CorruptLogOfSingleNode {
        id: *id,
        command: set_files_aside(dir.path(), &files),
    })
}

fn legacy_id(dir: &DataDir) -> Option<u64> {
    legacy_node_ids(&dir.legacy_metadata()).first().copied()
}

fn lost_legacy_member(dir: &DataDir) -> NodeState {
    NodeState::LostLegacyMember {
        id: legacy_id(dir),
        set_aside: set_node_aside(dir.path()),
    }
}
