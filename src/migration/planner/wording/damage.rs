//! The way out of a damaged file that loses least. A reader knows only its own file, and so advises a
//! backup. The node's other file often allows more.
//!
//! The way depends on the directory alone, so the start, the dry run and `aspenctl verify` agree.

use std::path::Path;

use super::commands::{set_files_aside, set_node_aside};
use crate::format::log_records::PEER_INCARNATIONS;
use crate::format::raft_metadata::RecordError;
use crate::format::sqlite::OpenError;
use crate::fs::names::{self, DataDir};
use crate::fs::{durable, shell_quote};
use crate::migration::MigrationError;
use crate::migration::error::step::REMEDY;
use crate::migration::planner::contents::identity_in;
use crate::migration::planner::data_files::log_of;
use crate::migration::planner::decide::inspect::InspectError;
use crate::migration::planner::signs_of_data::is_legacy_node;
use crate::migration::planner::stored_log::StoredLog;
use crate::os::exit::Exit;
use crate::statefile::reader::sqlite::SqliteError;
use crate::statefile::reader::{CommitChoice, FileRole, Source, SourceError, legacy_node_ids};
use crate::telemetry::Chain;

/// The advice of the readers.
pub(crate) const RESTORE: &str = "restore it from a backup";

/// The message of `error`, with the best way out if that is damage in a node's file.
pub(crate) fn explain(error: &MigrationError) -> String {
    let text = Chain(error).to_string();
    match damaged_file(error) {
        Some(path) => with_way_out(text, path, REMEDY),
        None => text,
    }
}

/// `text` says that `path` is damaged. If there is a better way out, this takes the place of the advice
/// to restore a backup, and of the `general_advice` for a log.
pub(crate) fn with_way_out(text: String, path: &Path, general_advice: &str) -> String {
    let dir = DataDir::new(durable::parent(path)).absolute();
    if durable::exists(&dir.live_migration_unfinished()) {
        if names::is_among(path, &[dir.redb()]) {
            return in_live_migration(&text);
        }
        return text;
    }
    let Some(way) = way_out(path) else {
        return text;
    };
    let mut finding = text.replace(
        ", or remove it: a start then names the data that is left",
        "",
    );
    finding = finding.replace("; if it is damaged, restore", "; restore");
    for advice in [RESTORE, general_advice] {
        for separator in [". What to do if it is damaged: ", "; ", ": "] {
            finding = finding.replace(&format!("{separator}{advice}"), "");
        }
    }
    format!("{finding}. Check its disk (journalctl -k). {way}")
}

/// The way out of damage in `path`, if that is a node's file and its other files allow one.
pub(crate) fn way_out(path: &Path) -> Option<String> {
    let dir = DataDir::new(durable::parent(path)).absolute();
    if durable::exists(&dir.live_migration_unfinished()) {
        return None;
    }
    let file = dir.path().join(path.file_name()?);
    if [dir.redb(), dir.sqlite()].contains(&file) {
        return without_state(&dir, &file);
    }
    if [dir.raft_log(), dir.legacy_sqlite_log()].contains(&file) {
        return without_log(&dir, &file);
    }
    None
}

/// `text` says that a backup is damaged.
pub(crate) fn in_backup(text: &str) -> String {
    text.replace(RESTORE, "use another backup")
}

/// `text` says that the source of an unfinished live migration is damaged.
pub(crate) fn in_live_migration(text: &str) -> String {
    text.replace(
        RESTORE,
        "only the Raft log has the writes since the live migration began, so keep that, and \
         follow \"If the source is damaged\" in migrate/live-migration.md",
    )
}

fn damaged_file(error: &MigrationError) -> Option<&Path> {
    if error.exit() != Exit::Data || error.is_set_back() {
        return None;
    }
    match error {
        MigrationError::RaftLog(error) => return Some(error.path()),
        MigrationError::Inspect(InspectError::Sqlite(SqliteError::Read { path, .. })) => {
            return Some(path);
        }
        MigrationError::Inspect(InspectError::Open(error)) => return damaged_database(error),
        _ => {}
    }
    match error.source_error()? {
        SourceError::SqliteOpen(error) => damaged_database(error),
        SourceError::NotADatabase { path, .. }
        | SourceError::Header { path, .. }
        | SourceError::Damaged { path, .. }
        | SourceError::LastCommitDamaged { path, .. }
        | SourceError::SqliteDamaged { path, .. }
        | SourceError::Sqlite(SqliteError::Read { path, .. })
        | SourceError::Record {
            path,
            source: RecordError::Damaged { .. },
        } => Some(path),
        _ => None,
    }
}

fn damaged_database(error: &OpenError) -> Option<&Path> {
    match error {
        OpenError::Sqlite { path, .. }
        | OpenError::NoTable { path, .. }
        | OpenError::Empty(path) => Some(path),
        OpenError::Foreign { path, cure, .. } if cure == RESTORE => Some(path),
        _ => None,
    }
}

/// How the node in `dir` gets its data back without the damaged `state`.
fn without_state(dir: &DataDir, state: &Path) -> Option<String> {
    if durable::exists(&dir.redb()) && durable::exists(&dir.sqlite()) {
        return None;
    }
    let log = StoredLog::peek(&log_of(dir, state)).ok()?;
    if log.is_legacy() {
        return without_legacy_state(dir, state, &log);
    }
    let repair = format!("{} --yes", shell_quote::repair(dir.path()));
    let Some(purged) = log.purged else {
        return Some(format!(
            "The Raft log has every write, so a repair loses nothing. Run this, and start the node: \
             {repair}"
        ));
    };
    let id = identity_in(&log).ok().flatten().map(|it| it.node_id);
    if has_other_members(&log, id) {
        return Some(format!(
            "If you have a backup of entry {} or later, or if no other member is sound, run `{repair}`. \
             Otherwise, replace this member. {}",
            purged.index,
            replace_member(dir, id)
        ));
    }
    Some(format!(
        "With a backup of entry {} or later, a repair loses nothing. It looks for one, and names the \
         other ways if there is none. Run this, and start the node: {repair}",
        purged.index
    ))
}

/// The same for the files of a legacy node, which `aspenctl repair` does not take.
fn without_legacy_state(dir: &DataDir, state: &Path, log: &StoredLog) -> Option<String> {
    let begins_at_zero = log.purged.is_none() && log.first.is_some_and(|it| it.index == 0);
    // A torn legacy log is taken only beside the state machine that shows it to be harmless.
    let stands_alone = log.commit() == CommitChoice::Last;
    let has_usual_name = log.path() == dir.raft_log();
    if !begins_at_zero || !stands_alone || !has_usual_name && durable::exists(&dir.raft_log()) {
        let id = legacy_id(dir);
        return has_other_members(log, id).then(|| replace_member(dir, id));
    }
    let mut commands = vec![set_files_aside(dir.path(), &names::with_companions(state))];
    if !has_usual_name {
        let [from, to] = [log.path(), &dir.raft_log()].map(shell_quote::path);
        commands.push(format!("mv -T {from} {to}"));
    }
    if is_legacy_node(dir.path()) {
        commands.push(format!("touch {}", shell_quote::path(&dir.start_empty())));
    }
    Some(format!(
        "The Raft log has every write, so a start can make the state machine again, and loses \
         nothing. Stop the node, run this, and start it: {}",
        commands.join(" && ")
    ))
}

fn has_other_members(log: &StoredLog, id: Option<u64>) -> bool {
    let voted_for_other = log
        .vote
        .zip(id)
        .is_some_and(|(vote, id)| vote.node_id != id);
    let met = log.records.get(PEER_INCARNATIONS);
    voted_for_other || met.is_some_and(|peers| peers != b"{}")
}

/// How the node in `dir` goes on without the damaged `log`.
fn without_log(dir: &DataDir, log: &Path) -> Option<String> {
    let states = [dir.redb(), dir.sqlite()].into_iter();
    let states = states.filter_map(|path| {
        let state = Source::peek(&path, FileRole::StateMachine).ok()?;
        Some((state.metadata_without_ttls().ok()?, state))
    });
    let (metadata, state) = states.max_by_key(|(it, _)| it.last_applied.map(|id| id.index))?;
    let applied = metadata.last_applied?;
    let members = metadata.membership?.membership.nodes;
    if members.len() > 1 {
        return Some(replace_member(dir, legacy_id(dir)));
    }
    // A torn state machine needs its log.
    if state.commit() == CommitChoice::BeforeTorn {
        return None;
    }
    let id = members.keys().next()?;
    let mut files = vec![log.to_owned(), names::raft_log_wal(log)];
    if metadata.cluster.is_none() && matches!(state.newest_record(), Ok(None)) {
        // With this file, a start would look for the legacy node's log.
        files.push(dir.legacy_metadata());
    }
    Some(format!(
        "This is the only node, and its state machine has applied up to {applied}. That is every \
         confirmed write if the node had stopped cleanly; after a crash, the last writes may be \
         missing. To go on without the log, stop the node, run this (mv, never rm), and start it \
         with node.id = {id}: {}",
        set_files_aside(dir.path(), &files)
    ))
}

fn legacy_id(dir: &DataDir) -> Option<u64> {
    legacy_node_ids(&dir.legacy_metadata()).first().copied()
}

fn replace_member(dir: &DataDir, id: Option<u64>) -> String {
    let id = id.map_or("ID".to_owned(), |id| id.to_string());
    format!(
        "The other members of its cluster have every confirmed write, so do not restore a backup \
         while they serve. Run `aspenctl members remove {id}` on one of them, move this node's files \
         away with the command below, start it with an id that was never used and cluster.join = \
         true, and add it with `aspenctl members add`. To move the files away: {}",
        set_node_aside(dir.path())
    )
}
