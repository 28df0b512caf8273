//! Lists the steps of a start. The documentation of `migration` explains their order. Nothing here
//! touches a file.

use crate::migration::detect::decide::table::Decision;
use crate::migration::detect::facts::DirectoryFacts;
use crate::migration::detect::facts::contents::FileContents;
use crate::migration::detect::facts::data_files::DataFiles;
use crate::migration::detect::plan::{LogToTakeOver, OwnRedbFile, RedbToConvert, StartStep};
use crate::migration::detect::request::StartRequest;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use aspen_base::config::values::MigrationMode;
use aspen_base::fs::names::{self, DataDir};

/// All steps of the start, in order. `contents` is `None` if the files cannot be read.
pub(super) fn list(
    request: &StartRequest<'_>,
    directory: &DirectoryFacts,
    files: &DataFiles,
    contents: Option<&FileContents>,
) -> Vec<StartStep> {
    let unknown = FileContents::default();
    let contents = contents.unwrap_or(&unknown);
    let is_live = request.mode == MigrationMode::Live
        && files.decision == Decision::Migrate
        && !skips_ahead(contents);
    let log = log_to_take_over(files, contents, is_live);
    let opened = own_redb_files(files, log.is_some());

    let mut steps = tidy(request.dir, files);
    if is_live {
        steps.push(StartStep::OpenSource(contents.state_commit));
        if let Some(log) = log {
            steps.push(StartStep::CheckLog(log));
            steps.extend([StartStep::CheckLogReplaceable, StartStep::TakeOverLog]);
        }
        steps.push(StartStep::BreakHardLink(request.dir.raft_log()));
    } else {
        steps.push(StartStep::Announce(files.decision.clone()));
        steps.extend(prepare_storage(request.dir, files, contents, log));
    }
    if directory.has_start_empty {
        steps.push(StartStep::RemoveStartEmpty);
    }
    steps.push(StartStep::Serve(opened));
    if is_live {
        steps.extend(source(files, contents, FileKind::Sqlite).while_serving());
    }
    steps
}

/// Whether this is the start after `new-cluster`, which has yet to skip ahead in the log. Such a start
/// does not migrate live, because the copy of a live migration needs a log without a gap.
fn skips_ahead(contents: &FileContents) -> bool {
    let purged = contents.log.as_ref().and_then(|log| log.with_state.purged);
    contents.identity().and_then(|it| it.since) > purged.map(|purged| purged.index)
}

/// The steps of another attempt at a live migration. The failed attempt may have published its copy, and
/// then only the steps after the commit point are left.
pub(crate) fn of_retry(
    dir: &DataDir,
    mut files: DataFiles,
    commit: CommitChoice,
) -> Vec<StartStep> {
    let in_use = names::with_companions(&dir.changes_path());
    files.inventory.leftovers.retain(|it| !in_use.contains(it));
    let mut steps = tidy(dir, &files);
    match (&files.decision, files.inventory.record()) {
        (Decision::FinishRetiring, Some(record)) => {
            steps.push(StartStep::RetireSource(record.clone().into()));
            steps.push(StartStep::FinishMigration(None));
        }
        _ => steps.extend(RedbToConvert::served(dir, commit).while_serving()),
    }
    steps
}

/// The steps that remove leftovers and give all files their usual names. The renames are ordered so that,
/// if the process is killed between two of them, the next start chooses the same files.
fn tidy(dir: &DataDir, files: &DataFiles) -> Vec<StartStep> {
    let mut steps = Vec::new();
    if files.has_retired_source {
        steps.push(StartStep::UndoPartialRetire);
    }
    if !files.inventory.leftovers.is_empty() {
        steps.push(StartStep::RemoveLeftovers(
            files.inventory.leftovers.clone(),
        ));
    }
    let mut renames = Vec::new();
    if let Some(database) = files.database() {
        renames.push((database.to_owned(), dir.sqlite()));
    }
    renames.extend(files.outdated_log.clone());
    renames.push((files.log.clone(), dir.raft_log()));
    for (from, to) in renames {
        if from != to {
            steps.push(StartStep::RenameLegacyFile { from, to });
        }
    }
    steps
}

/// The steps of a start without a live migration, which all run before the node serves.
fn prepare_storage(
    dir: &DataDir,
    files: &DataFiles,
    contents: &FileContents,
    log: Option<LogToTakeOver>,
) -> Vec<StartStep> {
    let has_log = log.is_some();
    let earlier = files.inventory.record().cloned().map(Box::new);
    let mut steps = Vec::from_iter(log.map(StartStep::CheckLog));
    if files.database().is_some() {
        steps.push(StartStep::BreakDatabaseHardLinks);
    }
    // Retiring the source may free the space that the log needs.
    if files.decision == Decision::FinishRetiring {
        steps.extend(earlier.clone().map(StartStep::RetireSource));
    }
    if has_log && !files.converts() {
        steps.push(StartStep::CheckLogReplaceable);
    }
    // Clear the TTLs first: once the log is taken over, nothing shows that the legacy program has run.
    if !contents.stale_ttls.is_empty() && files.database().is_some() {
        steps.push(StartStep::ClearStaleTtls(contents.stale_ttls.clone()));
    }
    let mut target = None;
    match files.decision {
        Decision::Migrate => target = Some(FileKind::Sqlite),
        Decision::UpgradeRedb => target = Some(FileKind::Redb),
        Decision::FreshSqlite => steps.push(StartStep::CreateEmpty(FileKind::Sqlite)),
        Decision::FreshRedb => steps.push(StartStep::CreateEmpty(FileKind::Redb)),
        Decision::OpenRedb { hard_linked: true } => {
            steps.push(StartStep::BreakHardLink(dir.redb()))
        }
        _ => {}
    }
    if let Some(target) = target {
        // A conversion does the steps below itself, because its commit point lies between them: it takes
        // the log over before that point, and finishes the migration after it.
        steps.push(StartStep::Convert(source(files, contents, target)));
        return steps;
    }
    if has_log {
        steps.push(StartStep::TakeOverLog);
    }
    steps.push(StartStep::BreakHardLink(dir.raft_log()));
    match files.decision {
        Decision::FinishRetiring => steps.push(StartStep::FinishMigration(None)),
        Decision::OpenSqlite if earlier.is_some() => {
            steps.push(StartStep::FinishMigration(earlier))
        }
        _ => {}
    }
    steps
}

fn source(files: &DataFiles, contents: &FileContents, target: FileKind) -> RedbToConvert {
    debug_assert!(files.converts() && files.state.is_some());
    RedbToConvert {
        path: files.state.clone().unwrap_or_default(),
        commit: contents.state_commit,
        target,
        keys: contents.keys_in_redb,
    }
}

fn log_to_take_over(
    files: &DataFiles,
    contents: &FileContents,
    is_live: bool,
) -> Option<LogToTakeOver> {
    let needs_order = contents.log.as_ref().is_some_and(|log| log.needs_order);
    if !files.has_legacy_log() && !needs_order {
        return None;
    }
    Some(LogToTakeOver {
        path: files.log.clone(),
        commit: contents.log_commit(),
        state: Box::new(contents.state.clone()),
        is_tail_only: is_live,
    })
}

fn own_redb_files(files: &DataFiles, is_log_replaced: bool) -> Vec<OwnRedbFile> {
    let mut opened = Vec::new();
    if let Some(log) = files.inventory.log.as_ref().filter(|_| !is_log_replaced) {
        opened.push(OwnRedbFile {
            path: files.log.clone(),
            role: FileRole::RaftLog,
            closed_cleanly: log.closed_cleanly,
        });
    }
    if let (Decision::OpenRedb { .. }, Some(redb), Some(path)) =
        (&files.decision, &files.inventory.redb, &files.state)
    {
        opened.push(OwnRedbFile {
            path: path.clone(),
            role: FileRole::StateMachine,
            closed_cleanly: redb.identity.closed_cleanly,
        });
    }
    opened
}
