//! The refusals of the decision table: what is known about the files, and the commands for every
//! solution. Text after a command begins with `#`, so that the command can be pasted with the rest of
//! its line.

use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::commands::set_database_aside;
use crate::datafile::reader::Source;
use crate::migration::convert::backup;
use crate::migration::detect::decide::inspect::Inventory;
use crate::migration::detect::decide::table::StartRefusal;
use crate::migration::error::Refused;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::shell_quote::{self, COPY};
use aspen_base::model::rfc3339;

/// Explains `refusal`. Reads, but changes nothing.
pub(super) fn explain(refusal: StartRefusal, dir: &DataDir, inventory: &Inventory) -> Refused {
    let (redb, sqlite) = (dir.redb(), dir.sqlite());
    let (redb_name, sqlite_name) = (redb.display(), sqlite.display());
    // Paths for use in a command line.
    let new_redb_name = shell_quote::path(&durable::unused_name(names::with_suffix(
        &redb,
        ".set-aside",
    )));
    let move_sqlite = set_database_aside(&sqlite);
    let (redb_arg, sqlite_arg) = (shell_quote::path(&redb), shell_quote::path(&sqlite));
    let explanation = match refusal {
        StartRefusal::Conflict => format!(
            "there are two state machines, and SQLite's was not made from the other as it is now: \
             {}, and {}. \
             Nothing was changed. Decide which one holds the data, then start this release again, or \
             repeat aspenctl upgrade. Do not start the legacy program. \
             To go on with SQLite: mv {redb_arg} {new_redb_name} # \
             To migrate redb again: {move_sqlite}",
            describe(&redb),
            describe(&sqlite),
        ),
        StartRefusal::MigratedAway if durable::exists(&dir.live_migration_unfinished()) => format!(
            "storage_backend = \"redb\", but the live migration has already made {sqlite_name}, and \
             only has to add the newest writes. Let it finish: set storage_backend = \"sqlite\", and \
             start the node. After that, the ways of migrate/upgrade.md are open"
        ),
        StartRefusal::MigratedAway => {
            let back_to_backup = backup_of(&redb, inventory).map_or_else(String::new, |backup| {
                format!(
                    " To go back by the backup, if the Raft log has all later writes: \
                     {move_sqlite} && {COPY} {} {redb_arg} #",
                    shell_quote::path(&backup)
                )
            });
            format!(
                "storage_backend = \"redb\", but there is no {redb_name}: the data is in \
                 {sqlite_name}{}. \
                 To go on with SQLite: set storage_backend = \"sqlite\".{back_to_backup} \
                 To go back by conversion, with all writes: aspen-migrate --source {sqlite_arg} \
                 --target {redb_arg} --full-verify && {move_sqlite}",
                migrated_on(inventory),
            )
        }
        StartRefusal::RollbackUnfinished => format!(
            "storage_backend = \"redb\", and both {redb_name} and {sqlite_name}{} are there. \
             To finish a rollback: {move_sqlite} # Writes that redb lacks then come from the Raft \
             log, if it has them all; else convert the database with aspen-migrate. \
             To go on with SQLite: set storage_backend = \"sqlite\"",
            migrated_on(inventory),
        ),
        StartRefusal::BackupInPlace => format!(
            "{sqlite_name} is a backup that was made of a running node. This node's Raft log \
             does not continue from it, and other nodes hold other data. Nothing was changed. \
             To begin a new cluster with it: aspenctl restore --from {sqlite_arg} --data-dir {} \
             --node-id ID # To go on with this node's own data, put its state machine back, or \
             empty the directory and add the node again",
            shell_quote::path(&names::with_suffix(dir.path(), ".restored"))
        ),
        StartRefusal::RestoreUnfinished => unfinished_restore(dir),
        StartRefusal::OrphanedCompanions => format!(
            "{} that is not there ({sqlite_name}), and SQLite would replay such a file into a \
             new database. If the database was moved, move it back. \
             If it was removed, remove its remaining files too: {}",
            describe_orphans(&inventory.orphans),
            shell_quote::remove(&inventory.orphans)
        ),
    };
    Refused {
        refusal,
        explanation,
    }
}

/// Explains why the SQLite database in `state-machine.redb` cannot be renamed to `state-machine.db`.
/// `in_the_way` lists the files that already have that name, or the name of one of its companion files.
pub(super) fn explain_misnamed(
    refusal: StartRefusal,
    dir: &DataDir,
    in_the_way: Vec<PathBuf>,
) -> Refused {
    let (redb, sqlite) = (dir.redb(), dir.sqlite());
    let explanation = match refusal {
        StartRefusal::MigratedAway => format!(
            "storage_backend = \"redb\", but {} holds SQLite, as the last versions of the legacy \
             release wrote it. Set the backend to sqlite, also in ASPEN_STORAGE_BACKEND: the next \
             start then renames the file",
            redb.display()
        ),
        StartRefusal::Conflict => format!(
            "there are two state machines: {}, which is SQLite despite its name, and {}. \
             Nothing was changed. Decide which one holds the data, then start this release again, or \
             repeat aspenctl upgrade. Do not start the legacy program. \
             To go on with the first: {} # To go on with the second: {}",
            describe(&redb),
            describe(&sqlite),
            set_database_aside(&sqlite),
            set_database_aside(&redb),
        ),
        _ => {
            let inventory = Inventory {
                orphans: in_the_way,
                ..Inventory::default()
            };
            return explain(refusal, dir, &inventory);
        }
    };
    Refused {
        refusal,
        explanation,
    }
}

/// Explains that a legacy Raft log has replaced the log with the writes of an unfinished live migration.
pub(super) fn live_log_replaced(dir: &DataDir) -> String {
    let log = dir.raft_log();
    let marker = dir.live_migration_unfinished();
    let mut give_up = shell_quote::remove(&[names::raft_log_wal(&log), marker]);
    if durable::exists(&dir.redb()) && durable::exists(&dir.sqlite()) {
        give_up = format!("{} && {give_up}", set_database_aside(&dir.sqlite()));
    }
    format!(
        "{} is a legacy file again, but a live migration is unfinished: the writes since it began \
         are only in the Raft log that this file has replaced. Nothing was changed. Put that log \
         back (the migration's backup of the log lacks them), and start again; or, in a cluster \
         that still runs, replace this member. Only to give these writes up: {give_up}",
        log.display()
    )
}

/// Explains that the Raft log with the writes of an unfinished live migration is missing beside the state
/// machine `state`.
pub(super) fn live_log_missing(dir: &DataDir, state: &Path) -> String {
    let reason = SourceError::BehindItsLog {
        path: state.to_owned(),
        marker: dir.live_migration_unfinished(),
    };
    format!("{} is missing, and {reason}", dir.raft_log().display())
}

/// Explains that this user may not write to `paths`. `database` is the SQLite state machine, if that
/// holds the node's data.
pub(super) fn unwritable(dir: &DataDir, paths: &[PathBuf], database: Option<&Path>) -> String {
    let blocks_database = paths.iter().any(|path| *path != dir.raft_log());
    let mut text = String::new();
    if let Some(database) = database.filter(|_| blocks_database) {
        text = format!(
            "Failed to open SQLite database {}; check that this user may read and write it and its \
             directory (ls -l): ",
            database.display()
        );
    }
    let user = nix::unistd::geteuid();
    let words: Vec<_> = paths.iter().map(|path| shell_quote::path(path)).collect();
    let words = words.join(" ");
    format!(
        "{text}this user may not write to {}. Permission denied. As root: chown -h {user} {words} \
         && chmod u+w {words}",
        super::listed(paths)
    )
}

/// The backup of `redb` that the record of the migration names; if that file is missing or none is
/// named, the newest backup. The record is preferred because the name of a manual backup is in
/// local time: that backup may look newer than it is.
fn backup_of(redb: &Path, inventory: &Inventory) -> Option<PathBuf> {
    let recorded = inventory.record().and_then(|record| record.backup.clone());
    recorded.filter(|path| durable::exists(path)).or_else(|| {
        let (_, newest) = backup::list(redb).ok()?.into_iter().next()?;
        Some(newest)
    })
}

fn unfinished_restore(dir: &DataDir) -> String {
    // It is safe to remove the Raft log: after an unfinished restore, the log holds only the start
    // of the new cluster.
    let log = dir.raft_log();
    let files = [names::raft_log_wal(&log), log, dir.restoring()];
    format!(
        "a restore into {} started but did not finish. Nothing was changed. \
         To finish it, run the same aspenctl restore again. To start empty instead: {}",
        dir.path().display(),
        shell_quote::remove(&files)
    )
}

/// Formats "... belong to a database" for `orphans`, which must not be empty.
fn describe_orphans(orphans: &[PathBuf]) -> String {
    let names: Vec<_> = orphans.iter().map(|o| o.display().to_string()).collect();
    let verb = match orphans {
        [_] => "belongs",
        _ => "belong",
    };
    format!("{} {verb} to a database", names.join(" and "))
}

/// Formats " (migrated on TIME)"; empty if there is no record of a migration.
fn migrated_on(inventory: &Inventory) -> String {
    inventory.record().map_or_else(String::new, |record| {
        format!(" (migrated on {})", record.completed_at)
    })
}

/// A state machine's path, last applied entry and time of the last change.
fn describe(path: &Path) -> String {
    let changed = match durable::metadata(path).and_then(|metadata| metadata.modified()) {
        Ok(at) => {
            let at = OffsetDateTime::from(at);
            rfc3339(at.replace_nanosecond(0).unwrap_or(at))
        }
        Err(_) => "at an unknown time".to_owned(),
    };
    let applied = Source::peek(path, FileRole::StateMachine).and_then(|source| source.metadata());
    let applied = match applied {
        Ok(metadata) => metadata.last_applied.map_or_else(
            || "nothing applied".to_owned(),
            |id| format!("last applied {id}"),
        ),
        Err(error) => format!("unreadable: {error}"),
    };
    format!("{} ({applied}, last changed {changed})", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_uses_singular_for_one_file_and_plural_for_two() {
        let files = ["a", "b"].map(PathBuf::from);
        assert_eq!(describe_orphans(&files[..1]), "a belongs to a database");
        assert_eq!(describe_orphans(&files), "a and b belong to a database");
    }
}
