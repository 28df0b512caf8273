//! What a start is going to do with its data directory, as data. Making the plan changes nothing,
//! apart from the rollback that [`inspect`] describes. So a start, its preflight and a dry run all
//! work from the same plan.

use std::path::{Path, PathBuf};

use super::decide::inspect::{self, Inventory, Places};
use super::decide::plan::{Decision, StartRefusal, decide};
use super::legacy::file_names;
use super::legacy::stored_log::StoredLog;
use super::{MigrationError, refusal};
use crate::config::settings::Backend;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::statefile::reader::{FileRole, Metadata, Source, SourceError};

/// The files of a start, under the names that they have now.
#[derive(Debug)]
pub(crate) struct StartPlan {
    /// Never a refusal: that is an error.
    pub(crate) decision: Decision,
    /// Its `log` is the one that is used.
    pub(crate) inventory: Inventory,
    /// The state machine that holds the data; `None` if the node begins with an empty one.
    pub(crate) state: Option<PathBuf>,
    /// The Raft log, which may not exist.
    pub(crate) log: PathBuf,
    /// Old and new names of legacy files, in the order of the renames.
    pub(crate) renames: Vec<(PathBuf, PathBuf)>,
}

impl StartPlan {
    /// Fails if a file cannot be inspected, or a person has to decide.
    pub(crate) fn make(dir: &DataDir, backend: Backend) -> Result<Self, MigrationError> {
        let (places, mut inventory) = find_state_machines(dir, backend)?;
        let decision = decide(backend, &inventory);
        let mut renames = Vec::new();
        let state = match decision {
            Decision::Refuse(why) => return Err(refusal::explain(why, dir, &inventory).into()),
            Decision::Memory => Some(dir.memory_snapshot()).filter(|it| durable::exists(it)),
            Decision::FreshSqlite | Decision::FreshRedb => None,
            Decision::Migrate | Decision::UpgradeRedb | Decision::OpenRedb { .. } => places.redb,
            Decision::OpenSqlite | Decision::FinishRetiring => {
                let names = (places.sqlite.clone(), dir.sqlite());
                renames.extend((names.0 != names.1).then_some(names));
                Some(places.sqlite)
            }
        };
        let usual = dir.raft_log();
        let log = match state.as_deref().filter(|_| decision != Decision::Memory) {
            Some(state) => file_names::log_of(dir, state),
            None => usual.clone(),
        };
        if log != usual {
            inventory.log = inspect::identify_log(&log)?;
            let aside = durable::unused_name(names::with_suffix(&usual, ".set-aside"));
            renames.extend(durable::exists(&usual).then(|| (usual.clone(), aside)));
            renames.push((log.clone(), usual));
        }
        Ok(Self {
            decision,
            inventory,
            state,
            log,
            renames,
        })
    }

    /// Whether the log is to be taken over: it has the legacy format, or release 0.3.0 has taken it
    /// over out of order.
    pub(crate) fn takes_over_log(&self) -> bool {
        let is_inverted = |log: StoredLog| log.is_inverted() && log.wal_mark().is_none();
        self.inventory.log.as_ref().is_some_and(|log| {
            log.is_legacy()
                || StoredLog::peek(&self.log).is_ok_and(is_inverted)
                    && self.metadata().is_ok_and(|it| it.last_applied.is_some())
        })
    }

    /// The metadata of the state machine.
    pub(crate) fn metadata(&self) -> Result<Metadata, SourceError> {
        let read = |path: &Path| Source::peek(path, FileRole::StateMachine)?.metadata();
        self.state.as_deref().map_or(Ok(Metadata::default()), read)
    }
}

fn find_state_machines(
    dir: &DataDir,
    backend: Backend,
) -> Result<(Places, Inventory), MigrationError> {
    let (redb, sqlite) = (dir.redb(), dir.sqlite());
    let (mut places, mut in_the_way) = (Places::usual(dir), Vec::new());
    let retired = names::retired(&redb);
    if !durable::exists(&redb) && durable::metadata(&retired).is_ok_and(|it| it.is_file()) {
        // The start gives it its name back.
        places.redb = Some(retired);
    } else if backend != Backend::Memory && file_names::is_sqlite(&redb) {
        in_the_way = inspect::files_of(&sqlite)?;
        let refusal = match durable::exists(&sqlite) {
            _ if backend == Backend::Redb => Some(StartRefusal::MigratedAway),
            true if !inspect::is_empty(&sqlite).unwrap_or(false) => Some(StartRefusal::Conflict),
            false if !in_the_way.is_empty() => Some(StartRefusal::OrphanedCompanions),
            _ => None,
        };
        if let Some(refusal) = refusal {
            return Err(refusal::explain_misnamed(refusal, dir, in_the_way).into());
        }
        (places.redb, places.sqlite) = (None, redb);
    }
    let mut inventory = inspect::inspect_at(dir, &places, backend)?;
    inventory.leftovers.extend(in_the_way);
    Ok((places, inventory))
}
