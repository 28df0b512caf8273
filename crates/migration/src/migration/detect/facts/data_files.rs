//! Finds the files that hold a node's data, whatever names a legacy node or a killed run has given
//! them.

use std::path::{Path, PathBuf};

use crate::datafile::reader::{Source, identify};
use crate::migration::detect::decide::inspect::{self, Inventory, Places};
use crate::migration::detect::decide::table::{Decision, StartRefusal, decide};
use crate::migration::detect::raft_log::stored_log::StoredLog;
use crate::migration::detect::start_problem::StartProblem;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::model::raft_metadata::LogId;

/// The files of a start, under the names that they have now.
#[derive(Debug)]
pub(crate) struct DataFiles {
    /// The result of the decision table, which says which state machine is read. Never a refusal.
    pub(crate) decision: Decision,
    /// The files on disk. `inventory.log` describes the file at `log`, whatever its name.
    pub(crate) inventory: Inventory,
    /// The state machine that holds the data; `None` if the node begins with an empty one.
    pub(crate) state: Option<PathBuf>,
    /// The Raft log, which may not exist.
    pub(crate) log: PathBuf,
    /// If `log` does not have the usual name: the files of the outdated log that has it, each with the
    /// free name under which it will be set aside.
    pub(crate) outdated_log: Vec<(PathBuf, PathBuf)>,
    /// Whether a killed run has left a source half retired.
    pub(crate) has_retired_source: bool,
}

impl DataFiles {
    /// Fails if a file cannot be inspected, or a person has to choose between files.
    pub(crate) fn find(dir: &DataDir, backend: Backend) -> Result<Self, StartProblem> {
        let retired = durable::metadata(&names::retired(&dir.redb()));
        let has_retired_source = backend != Backend::Memory && retired.is_ok_and(|it| it.is_file());
        let (places, mut inventory) = find_state_machines(dir, backend, has_retired_source)?;
        let decision = decide(backend, &inventory);
        let state = match decision {
            Decision::Refuse(reason) => {
                return Err(StartProblem::Files(reason, inventory.into()));
            }
            Decision::Memory => Some(dir.memory_snapshot()).filter(|it| durable::exists(it)),
            Decision::FreshSqlite | Decision::FreshRedb => None,
            Decision::Migrate | Decision::UpgradeRedb | Decision::OpenRedb { .. } => places.redb,
            Decision::OpenSqlite | Decision::FinishRetiring => Some(places.sqlite),
        };
        let log = match &state {
            Some(state) if decision != Decision::Memory => log_of(dir, state),
            _ => dir.raft_log(),
        };
        let mut outdated_log = Vec::new();
        if log != dir.raft_log() {
            inventory.log = inspect::identify_log(&log)?;
            for file in [dir.raft_log(), names::raft_log_wal(&log)] {
                if durable::exists(&file) {
                    let free = durable::unused_name(names::with_suffix(&file, ".set-aside"));
                    outdated_log.push((file, free));
                }
            }
        }
        Ok(Self {
            decision,
            inventory,
            state,
            log,
            outdated_log,
            has_retired_source,
        })
    }

    /// Whether the redb state machine is copied.
    pub(crate) fn converts(&self) -> bool {
        matches!(self.decision, Decision::Migrate | Decision::UpgradeRedb)
    }

    /// Whether the node opens the state machine's file without converting it, so that a repair can
    /// replace the file if it is corrupt.
    pub(super) fn can_be_repaired(&self) -> bool {
        !self.converts() && self.decision != Decision::Memory
    }

    /// The SQLite state machine, if that holds the data.
    pub(crate) fn database(&self) -> Option<&Path> {
        let is_sqlite = matches!(
            self.decision,
            Decision::OpenSqlite | Decision::FinishRetiring
        );
        self.state.as_deref().filter(|_| is_sqlite)
    }

    pub(crate) fn has_legacy_log(&self) -> bool {
        self.inventory.log.as_ref().is_some_and(|it| it.is_legacy())
    }
}

fn find_state_machines(
    dir: &DataDir,
    backend: Backend,
    has_retired_source: bool,
) -> Result<(Places, Inventory), StartProblem> {
    let redb = dir.redb();
    let sqlite = dir.sqlite();
    let mut places = Places::usual(dir);
    let mut in_the_way = Vec::new();
    if has_retired_source && !durable::exists(&redb) {
        places.redb = Some(names::retired(&redb));
    } else if backend != Backend::Memory && is_sqlite(&redb) {
        in_the_way = inspect::files_of(&sqlite)?;
        let refusal = if backend == Backend::Redb {
            Some(StartRefusal::MigratedAway)
        } else if durable::exists(&sqlite) {
            let is_empty = inspect::is_empty(&sqlite).unwrap_or(false);
            (!is_empty).then_some(StartRefusal::Conflict)
        } else {
            (!in_the_way.is_empty()).then_some(StartRefusal::OrphanedCompanions)
        };
        if let Some(refusal) = refusal {
            return Err(StartProblem::MisnamedDatabase(refusal, in_the_way));
        }
        places.redb = None;
        places.sqlite = redb;
    }
    let mut inventory = inspect::inspect_at(dir, &places, backend)?;
    inventory.leftovers.extend(in_the_way);
    Ok((places, inventory))
}

/// Whether `path` is a SQLite database, whatever its name.
fn is_sqlite(path: &Path) -> bool {
    identify(path).is_ok_and(|(_, identity)| identity.kind == FileKind::Sqlite)
}

/// The Raft log that belongs to the state machine `state`; the usual name if there is none.
pub(crate) fn log_of(dir: &DataDir, state: &Path) -> PathBuf {
    let usual = dir.raft_log();
    let other = dir.legacy_sqlite_log();
    if !durable::exists(&other) {
        return usual;
    }
    let state = Source::peek(state, FileRole::StateMachine).ok();
    let metadata = state
        .as_ref()
        .and_then(|it| it.metadata_without_ttls().ok());
    let applied = metadata.and_then(|metadata| metadata.last_applied);
    if identify(&usual).is_ok_and(|(_, identity)| !identity.is_legacy()) {
        if has_superseded(&other, &usual, applied) {
            return other;
        }
        return usual;
    }
    // Two unrelated logs can have the same log IDs. So on a tie, prefer the log of the backend that wrote
    // the state machine. A SQLite database with a migration record came from redb.
    let is_of_legacy_sqlite = state.is_some_and(|state| {
        state.identity().kind == FileKind::Sqlite && matches!(state.newest_record(), Ok(None))
    });
    let mut logs = vec![usual.clone(), other];
    if is_of_legacy_sqlite {
        logs.reverse();
    }
    // The log with the lowest rank is chosen. If it cannot be read or does not fit the state machine, the
    // start is refused later, with a message that names the log.
    let rank = |path: &PathBuf| match StoredLog::peek(path) {
        Ok(log) => match (log.is_unused(), log.continues(applied)) {
            (false, true) => Some(0),
            (false, false) => Some(1),
            (true, true) => Some(2),
            (true, false) => (*path == usual).then_some(3),
        },
        Err(_) => durable::exists(path).then_some(1),
    };
    let ranked = logs.into_iter().filter_map(|log| Some((rank(&log)?, log)));
    let best = ranked.min_by_key(|(rank, _)| *rank);
    best.map_or_else(|| dir.raft_log(), |(_, log)| log)
}

/// Whether the legacy program has run on the state machine after Aspen did: the last `applied` entry is
/// in the legacy program's log `legacy`, and not in Aspen's log `own`.
///
/// False if the state machine has not applied beyond the purged position of `own`. Such a state machine
/// is an old copy that was put back, and going on with it would lose writes.
fn has_superseded(legacy: &Path, own: &Path, applied: Option<LogId>) -> bool {
    let (Ok(legacy), Ok(own)) = (StoredLog::peek(legacy), StoredLog::peek(own)) else {
        return false;
    };
    let is_older = applied.map(|id| id.index) <= own.purged.map(|id| id.index);
    !is_older && !own.continues(applied) && legacy.continues(applied)
}
