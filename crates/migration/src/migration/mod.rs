//! Prepares the files of a data directory, so that a node may open them.
//!
//! A start first reads the directory and plans its steps, or refuses. It then runs those steps while the
//! caller holds the directory's lock. The largest step is the migration from redb to SQLite: back up,
//! copy, verify, rename, rewrite the configuration. **Begin with `Executor::migrate`**, which does that.
//! The file that is migrated is called the *source*. To *publish* a copy is to rename it to its final
//! name, and to *retire* the source is to remove it, so that only its backup remains.
//!
//! - `detect` reads the directory, and plans the steps or explains why the start is refused.
//! - `executor` runs the steps. `dry_run` makes their checks without running them.
//! - `convert` checks, backs up, copies, verifies and publishes a state machine.
//! - `finish` has the steps that follow the publishing of the copy.
//! - `legacy` takes over the legacy release's Raft log and file names, and rolls back to that release.
//! - `live` splits the steps so that the node can serve meanwhile. `live_state` shares its status.
//! - `remove_leftovers` cleans up after an interrupted run.
//! - `hard_links` keeps the node from writing to a file that is also a hard-linked backup.
//! - `history` defines the record of a migration, and keeps `migrations.jsonl`.
//! - `progress` defines the events and phases that the steps report, and `error` their errors.
//! - `cli` is the program `aspen-migrate`.
//!
//! # Invariants
//!
//! The rename of the copy is **the commit point**: before it the source holds the node's data, after it
//! the copy does. A legacy Raft log is replaced just before, by a rename that is a commit point of its
//! own ([`take_over_raft_log`]). The process may be killed at any time:
//!
//! - **Before the log's rename**, no file that a node reads has changed. The next start removes the
//!   leftovers, which have reserved names, and begins again.
//! - **Between the two renames**, the next start finds a log that needs no work. The new log reaches
//!   back to the last applied entry, so it matches both the old and the new state machine.
//! - **After the copy's rename**, the copy itself records its source. So the next start sees what is
//!   left to do: retire the source, so that only its backup remains; rewrite the configuration; add a
//!   line to the history; remove old backups. Repeating one of these steps has no effect.
//!
//! No separate file tracks the progress, because such a file could disagree with the directory. The
//! reserved names and the record in the copy show how far a run came. A migration makes only two marker
//! files. A failed rewrite of the configuration leaves one, so that the next start tries again. The other
//! warns that a live migration is unfinished: see [`live`].
//!
//! All work that is likely to fail or to take long comes before the first rename, for both log and
//! state machine. So a start that fails or is stopped during that work has changed neither file.
//! Between the two renames, stop requests are ignored.
//!
//! [`live`] does the same steps in another order, so that the node can serve meanwhile.
//!
//! A node opens only the state machine that [`Prepared`] names, or the source that a live migration hands
//! to it. So it cannot open unmigrated data by mistake.

pub mod convert;
pub mod dry_run;
pub mod executor;
pub mod history;
pub mod legacy;
pub mod live;
pub mod live_state;
pub mod progress;

pub mod cli;
pub mod detect;
mod error;
mod finish;
mod hard_links;
mod remove_leftovers;

use std::path::{Path, PathBuf};

use self::detect::messages;
use self::detect::plan::{LogToTakeOver, StartPlan, StartWarning};
use self::detect::request::{PlanCaller, StartRequest};
use self::detect::standalone::SourceOverrides;
use self::executor::Executor;
use self::history::Record;
use self::legacy::take_over_raft_log;
use self::progress::{Control, MigrationEvent};
use crate::datafile::reader::{Source, identify};
use crate::redb::tables::FileRole;
use aspen_base::config::values::{Backend, BackupKind, DEFAULT_LOG_KEEP, MigrationMode, Verify};
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;

pub use self::error::MigrationError;

/// The options of a start.
#[derive(Clone, Debug)]
pub struct MigrationOptions {
    /// The configured backend.
    pub backend: Backend,
    /// How the source is backed up.
    pub backup: BackupKind,
    /// How many backups are kept, at least.
    pub keep_backups: u32,
    /// Has no effect: every copy is compared in full.
    pub verify: Verify,
    /// The configuration file to rewrite, if one was read that names this data.
    pub config_file: Option<PathBuf>,
    /// Program and version, for the record.
    pub program: String,
}

impl MigrationOptions {
    /// The node's defaults, and no configuration file. The record names `program`.
    #[must_use]
    pub fn new(program: &str) -> Self {
        Self {
            backend: Backend::Sqlite,
            backup: BackupKind::Auto,
            keep_backups: 3,
            verify: Verify::Full,
            config_file: None,
            program: program.to_owned(),
        }
    }
}

/// Proof that the data directory is prepared. It names the state machine that the node may open.
#[derive(Debug)]
pub struct Prepared {
    storage: StorageLocation,
    /// The migration that made the SQLite state machine, in this start or an earlier one. `None`
    /// for another backend, or if the database has no readable record.
    pub record: Option<Record>,
    /// Whether this start copied the state machine from redb to SQLite.
    pub migrated_now: bool,
}

/// Where the state machine is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageLocation {
    /// In this SQLite file.
    Sqlite(PathBuf),
    /// In this redb file.
    Redb(PathBuf),
    /// In memory. If this file exists, it holds the snapshot from which the state machine starts.
    Memory(PathBuf),
}

impl Prepared {
    /// Where the state machine is.
    #[must_use]
    pub fn storage(&self) -> &StorageLocation {
        &self.storage
    }
}

/// Prepares the data directory so that its storage may be opened. A legacy Raft log is taken over
/// with all its entries.
///
/// # Errors
/// When a step fails, the decision is to refuse, or `control` says to stop.
/// Before the commit point the state machine is then unchanged. But leftovers may have been
/// removed, and the Raft log may have been taken over.
pub fn prepare(
    locked: &LockedDir,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    prepare_keeping(locked, options, u64::MAX, control)
}

/// Like [`prepare`], but quicker. From a legacy Raft log, it takes over only the entries that are not
/// applied yet, and `log_keep` bytes of the applied entries before them. On a node without other members,
/// those applied entries are limited to 1 MiB. The log's backup keeps the rest.
///
/// # Errors
/// As [`prepare`].
pub fn prepare_keeping(
    locked: &LockedDir,
    options: &MigrationOptions,
    log_keep: u64,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let plan = plan_without_node(locked.dir(), options, MigrationMode::Offline, control)?;
    let mut executor = Executor::new(locked.dir(), options, control);
    executor.log_keep = log_keep;
    executor.execute(plan.before_serving())?;
    Ok(executor.into_prepared())
}

/// Plans a start for a program that embeds the migration. Such a program has no node configuration, so
/// the checks of the node's settings are skipped. Warnings go to the observer in `control`.
fn plan_without_node(
    dir: &DataDir,
    options: &MigrationOptions,
    mode: MigrationMode,
    control: &Control<'_>,
) -> Result<StartPlan, MigrationError> {
    let mut plan = detect::plan_start(&StartRequest {
        dir,
        backend: options.backend,
        mode,
        caller: PlanCaller::Start,
        node: None,
    });
    if let Some(error) = plan.errors.pop() {
        return Err(messages::as_migration_error(error, dir));
    }
    for warning in &plan.warnings {
        let event = match warning {
            StartWarning::CompanionsLeft(paths) => MigrationEvent::CompanionsLeft(paths),
            StartWarning::TornCommit(path) => MigrationEvent::TornCommit(path),
            _ => continue,
        };
        control.observer.event(&event);
    }
    Ok(plan)
}

/// Checks the content of the legacy Raft log `path`. Returns how many bytes of disk space a start
/// needs to take the log over with the default `raft.log_keep`: 0 if there is no legacy log. Writes
/// nothing.
///
/// # Errors
/// When the log is in use, unreadable or corrupt, or `control` says to stop.
pub(crate) fn dry_run_log(path: &Path, control: &Control<'_>) -> Result<u64, MigrationError> {
    if !durable::exists(path) || !identify(path)?.1.is_legacy() {
        return Ok(0);
    }
    let state = DataDir::new(durable::parent(path)).redb();
    let metadata =
        Source::peek(&state, FileRole::StateMachine).and_then(|source| source.metadata());
    let log = LogToTakeOver {
        path: path.to_owned(),
        commit: SourceOverrides::read(&state).log_commit,
        state: metadata.unwrap_or_default().into(),
        is_tail_only: false,
    };
    let log = take_over_raft_log::examine(path, &log, BackupKind::Auto, DEFAULT_LOG_KEEP, control)?;
    Ok(log.needed_bytes())
}
