//! Finds all that would stop a start, before the start changes anything. `aspen-node --dry-run` runs
//! the same code.
//!
//! 1. Find the files, and make the plan (`StartPlan`). An obstacle here ends the preflight, because
//!    the other checks need the files.
//! 2. Hold their metadata against each other and against the settings.
//! 3. Rehearse the conversions: checksums, disk space, permissions.
//!
//! A start leaves out what its own steps check before they change anything, since that would read
//! the data twice: step 3 if its first change is the conversion, and step 2 if it only opens files of
//! its own. But once there is an obstacle, it looks for all others.
//!
//! - `dry_run`: prints the result.
//! - `check_manual_start`: a start by hand that would miss the service's data.
//! - `legacy_settings`: what only a legacy installation can get wrong.
//! - `peer_addresses`: stored addresses at which no peer listens, and the settings that replace them.

pub(super) mod check_manual_start;
pub(super) mod dry_run;
mod legacy_settings;
mod peer_addresses;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::error::NodeError;
use super::{migration_options, node_options};
use crate::config::LoadedConfig;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::decide::plan::Decision;
use crate::migration::legacy::stored_log::StoredLog;
use crate::migration::progress::{Control, NoObserver};
use crate::migration::rehearsal::Rehearsal;
use crate::migration::start_plan::StartPlan;
use crate::migration::{MigrationError, live};
use crate::os::exit::Exit;
use crate::raft::missing_state::{self, Beginning};
use crate::raft::stored::{StoredData, StoredError};
use crate::raft::{self, Options, StartError};
use crate::statefile::reader::sqlite::hot_journal;
use crate::telemetry::Chain;

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// A start that holds the lock of the data directory.
    Start,
    /// A dry run, or a start that fails anyway. No other process uses the directory.
    DryRun,
    /// The same while a node runs there. Its files may change while they are read.
    BesideNode,
}

/// The result of a preflight.
pub(super) struct Findings {
    /// Those that concern the data come first, then those that only a person can remove.
    pub(super) obstacles: Vec<NodeError>,
    pub(super) beginning: Beginning,
    /// `None` if an obstacle came first.
    pub(super) plan: Option<StartPlan>,
    /// The number of keys in a redb state machine.
    pub(super) keys: Option<u64>,
    /// The warning for legacy files without members.
    pub(super) never_formed: Option<String>,
    /// What a dry run says about the data; a start logs that when it gets there.
    pub(super) warnings: Vec<String>,
    /// What could not be checked.
    pub(super) unchecked: Vec<String>,
}

/// A preflight that is under way.
pub(super) struct Preflight<'a> {
    loaded: &'a LoadedConfig,
    dir: DataDir,
    node: &'a Options,
    occasion: Occasion,
    stop: Arc<AtomicBool>,
    found: Findings,
}

impl Preflight<'_> {
    pub(super) fn run(
        loaded: &LoadedConfig,
        occasion: Occasion,
        stop: Arc<AtomicBool>,
    ) -> Findings {
        let mut preflight = Preflight {
            loaded,
            dir: DataDir::new(&loaded.settings.node.data_dir),
            node: &node_options(loaded),
            occasion,
            stop,
            found: Findings {
                obstacles: Vec::new(),
                beginning: Beginning::Usual,
                plan: None,
                keys: None,
                never_formed: None,
                warnings: Vec::new(),
                unchecked: Vec::new(),
            },
        };
        if let Some(protection) = &preflight.node.protection {
            let checked = raft::check_protection(preflight.node.id, protection);
            preflight.refuse(checked.err().map(StartError::from));
        }
        match preflight.make_plan() {
            Ok(Some(plan)) => {
                preflight.check(&plan);
                preflight.found.plan = Some(plan);
            }
            Ok(None) => {}
            Err(error) => preflight.failed(error),
        }
        preflight.found.obstacles.sort_by_key(|it| match it.exit() {
            Exit::TemporaryFailure => 0,
            Exit::Data => 1,
            Exit::Io => 3,
            _ => 2,
        });
        preflight.found
    }

    fn refuse<E: Into<NodeError>>(&mut self, obstacles: impl IntoIterator<Item = E>) {
        self.found
            .obstacles
            .extend(obstacles.into_iter().map(Into::into));
    }

    /// Beside a running node, a read that fails proves nothing.
    fn failed(&mut self, error: NodeError) {
        let is_read = matches!(&error, NodeError::Migration(error) if !matches!(
            error,
            MigrationError::Refused(_) | MigrationError::Preflight(_)
        ) && !error.source_error().is_some_and(|it| it.is_later_legacy()));
        match is_read && self.occasion == Occasion::BesideNode {
            true => self.found.unchecked.push(format!(
                "a part of the data, which the running node may have changed while it was read ({})",
                Chain(&error)
            )),
            false => self.refuse([error]),
        }
    }

    /// Step 1. `None` if the files cannot be examined, for a reason that is noted.
    fn make_plan(&mut self) -> Result<Option<StartPlan>, NodeError> {
        let (dir, backend) = (
            self.dir.clone(),
            self.loaded.settings.cluster.storage_backend,
        );
        let moved = legacy_settings::moved_files(self.loaded, &dir);
        if !moved.is_empty() {
            self.refuse(moved);
            return Ok(None);
        }
        if let Some(why) = live::why_log_is_lost(&dir) {
            return Err(NodeError::StateMissing(why));
        }
        let stop = Arc::clone(&self.stop);
        let beginning = missing_state::decide(&dir, backend, self.node, &self.also_meant(), stop);
        self.found.beginning = match beginning.map_err(MigrationError::from)? {
            Beginning::Refused(why) => return Err(NodeError::StateMissing(why)),
            beginning => beginning,
        };
        let is_hot = |path: PathBuf| {
            hot_journal(&path).is_ok_and(|it| it.is_some()) && durable::exists(&path)
        };
        if self.occasion != Occasion::Start && [dir.sqlite(), dir.redb()].into_iter().any(is_hot) {
            let why = "the data: SQLite must first roll back the transaction of a killed program";
            self.found.unchecked.push(why.to_owned());
            return Ok(None);
        }
        Ok(Some(StartPlan::make(&dir, backend)?))
    }

    /// Other directories that the configuration may mean.
    fn also_meant(&self) -> Vec<PathBuf> {
        // A relative path leads elsewhere if the node is not started in the directory of its file.
        let file = self.loaded.file.as_deref();
        let beside_file = file.map(|file| durable::parent(file).join(self.dir.path()));
        let mut dirs = legacy_settings::default_dirs(self.loaded);
        dirs.extend(beside_file);
        dirs
    }

    /// Steps 2 and 3.
    fn check(&mut self, plan: &StartPlan) {
        let has_own_log = plan
            .inventory
            .log
            .as_ref()
            .is_some_and(|log| !log.is_legacy());
        let is_start = self.occasion == Occasion::Start;
        let only_opens = matches!(
            plan.decision,
            Decision::OpenSqlite | Decision::OpenRedb { .. } | Decision::Memory
        );
        let is_inverted = || StoredLog::peek(&plan.log).is_ok_and(|log| log.is_inverted());
        if is_start && only_opens && has_own_log && plan.renames.is_empty() && !is_inverted() {
            return;
        }
        let checked =
            StoredData::read(plan, self.node).and_then(|data| self.check_data(plan, &data));
        match checked {
            Ok(()) => {}
            Err(StoredError::Unreadable(error)) if self.may_be_recovered(plan, &error) => {
                let why = "the Raft log, which was not closed: a start first lets redb recover it";
                self.found.unchecked.push(why.to_owned());
            }
            // A rehearsal would only find the same.
            Err(StoredError::Unreadable(error)) => return self.failed(error.into()),
            Err(refused) => self.refuse([refused]),
        }
        // The start would rename or remove a legacy file before it comes to the conversion.
        let tidies =
            !plan.renames.is_empty() || plan.inventory.leftovers.contains(&self.dir.sqlite());
        if !is_start || tidies || !self.found.obstacles.is_empty() {
            self.rehearse(plan);
        }
    }

    /// Whether `error` may come from a commit of Aspen's own log that a power cut has torn.
    fn may_be_recovered(&self, plan: &StartPlan, error: &MigrationError) -> bool {
        let log = plan.inventory.log.as_ref();
        self.occasion != Occasion::BesideNode
            && error.source_path() == Some(&plan.log)
            && log.is_some_and(|log| !log.is_legacy() && !log.closed_cleanly)
    }

    /// Step 2.
    fn check_data(&mut self, plan: &StartPlan, data: &StoredData<'_>) -> Result<(), StoredError> {
        let (loaded, dir) = (self.loaded, self.dir.clone());
        self.found.keys = data.keys_in_redb();
        let other_id = legacy_settings::other_id(loaded, &dir, plan, data);
        let other_id = other_id.or_else(|| data.check_id().err().map(NodeError::from));
        let has_other_id = other_id.is_some();
        self.refuse(other_id);
        self.refuse(legacy_settings::lost_discovery(loaded, data));
        self.found.never_formed = legacy_settings::never_formed(loaded, &dir, plan, data);
        let stored = data.unadopted.as_ref().filter(|_| !has_other_id);
        let advice = stored.and_then(|members| peer_addresses::advise(loaded, &dir, members));
        let peer = advice.as_ref().map(|it| it.own.clone());
        let peer = peer.or_else(|| self.node.members.get(&self.node.id).cloned());
        self.refuse(advice.map(|it| NodeError::Unfit(it.text)));
        if let Some(why) = data.set_back(peer.as_deref().unwrap_or("HOST:PORT")) {
            self.refuse([NodeError::StateMissing(why)]);
            return Ok(());
        }
        if let Some(disorder) = data.disorder.filter(|it| it.shifted.is_some()) {
            self.found.warnings.push(disorder.cause());
        }
        if data.lacks_legacy_log() && missing_state::is_legacy_node(dir.path()) {
            let why = missing_state::moved_legacy_file(&dir, &plan.log);
            self.refuse([NodeError::StateMissing(why)]);
        }
        match self.occasion {
            Occasion::BesideNode => Ok(()),
            _ => data.check_fit(),
        }
    }

    /// Step 3.
    fn rehearse(&mut self, plan: &StartPlan) {
        let settings = &self.loaded.settings;
        let rehearsal = Rehearsal {
            plan,
            dir: &self.dir,
            options: &migration_options(self.loaded),
            mode: settings.migration.mode,
            log_keep: settings.raft.log_keep,
            control: &Control {
                observer: &NoObserver,
                stop: Arc::clone(&self.stop),
            },
        };
        let is_live = rehearsal.is_live();
        let rehearsed = match self.occasion {
            // Clients would wait for what the node is going to find while it serves.
            Occasion::Start if is_live && self.found.obstacles.is_empty() => return,
            Occasion::BesideNode => rehearsal.beside_a_node(),
            _ => rehearsal.in_full(),
        };
        // Step 2 has better advice for a member that was set back.
        self.refuse(rehearsed.log.filter(|error| !error.is_set_back()));
        match rehearsed.conversion {
            Some(error @ MigrationError::Preflight(_)) if is_live => {
                let warning = format!("the node would serve, but {}", Chain(&error));
                self.found.warnings.push(warning);
            }
            Some(error) => self.failed(error.into()),
            None => {}
        }
    }
}
