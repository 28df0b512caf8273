//! Prepares the files of a data directory, so that storage may open them.
//!
//! Inputs: the data directory, whose lock the caller holds, and the backend
//! that the configuration wants. [`prepare`] does, in this order:
//!
//! 1. [`inspect`]: list the files. If a killed run left a source half retired, that source first
//!    gets its name back.
//! 2. [`plan`]: decide what to do (`start_plan`). Touches no file.
//! 3. Remove leftovers: files with reserved names, an outdated restore marker, and an unused SQLite
//!    database beside the state machine. Give legacy files the names that fit their content.
//! 4. [`take_over_raft_log`]: check a legacy Raft log from end to end. Reads only.
//! 5. [`convert`](mod@convert): check the state machine, back it up, copy it into a temporary file,
//!    and verify the copy.
//! 6. Take the Raft log over: back up, copy, verify, rename. This rename is a separate commit
//!    point. The new log reaches back to the last applied entry, so it matches both the
//!    old and the new state machine.
//! 7. Publish: rename the copy. This is **the commit point**: before it the source holds the node's
//!    data, after it the copy does.
//! 8. Retire the source: only its durable backup remains.
//! 9. Rewrite the configuration.
//! 10. Record: add a line to the history; remove old backups.
//!
//! The process may be killed at any point. Before step 6, no file that a node reads has changed,
//! and the next start begins again. Between steps 6 and 7, the next start finds a log that needs no
//! work. After step 7, the copy itself records its source, so the next start sees which of steps 8
//! to 10 are missing and does them. Repeating one of these steps has no effect. No separate file
//! tracks the progress, because such a file could disagree with the directory. The reserved names
//! and the record in the copy show how far a run came.
//!
//! All work that is likely to fail or to take long comes before the rename in step 6, for both log
//! and state machine. So a start that fails or is stopped during that work has changed neither
//! file. Between the renames of steps 6 and 7, stop requests are ignored.
//!
//! [`live`] does the same steps in another order, so that the node can serve meanwhile.
//!
//! Storage opens only what [`Prepared`] names, so it cannot open unmigrated data by mistake.

pub mod backup;
pub mod convert;
pub(crate) mod decide;
pub mod history;
pub(crate) mod legacy;
pub mod live;
pub(crate) mod live_state;
pub mod original_file;
pub mod progress;
pub(crate) mod rehearsal;
pub(crate) mod start_plan;

mod error;
mod finish;
mod hard_links;
mod refusal;
mod remove_leftovers;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::backup::Backup;
use self::convert::{Conversion, Converted, convert, rename_into_place};
use self::decide::inspect::Inventory;
use self::decide::plan::Decision;
use self::hard_links::{break_database_hard_links, break_hard_link};
use self::history::{Record, RunInfo, Verified};
use self::legacy::take_over_raft_log::LegacyLog;
use self::progress::{Control, MigrationEvent};
use self::start_plan::StartPlan;
use crate::config::rewrite::records_migration;
use crate::config::settings::{Backend, BackupKind, DEFAULT_LOG_KEEP, Verify};
use crate::format::Kind;
use crate::fs::durable;
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::fs::temporary_file::TemporaryFile;
use crate::statefile::reader::{FileRole, Metadata, Source, identify};
use crate::statefile::writer;

pub use self::backup::retention as backup_retention;
pub use self::convert::preflight;
pub use self::decide::inspect;
pub use self::decide::plan;
pub use self::error::{MigrationError, Refused};
pub use self::legacy::rollback_to_legacy;
pub use self::legacy::take_over_raft_log;

/// Maximum size of an empty state machine; in redb it takes 1.6 MB.
const EMPTY_BYTES: u64 = 4 << 20;

/// The options of a start.
#[derive(Clone, Debug)]
pub struct MigrationOptions {
    /// The configured backend.
    pub backend: Backend,
    /// How the source is backed up.
    pub backup: BackupKind,
    /// How many backups are kept, at least.
    pub keep_backups: u32,
    /// How the copy is verified.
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

/// Storage that may be opened.
#[derive(Debug)]
pub struct Prepared {
    storage: StorageLocation,
    /// The migration that made the SQLite state machine, in this start or an earlier one. `None`
    /// for another engine, or if the database has no readable record.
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

/// Like [`prepare`], but quicker: of a legacy Raft log it takes over only the entries that are not
/// applied, and `log_keep` bytes before them; at most 1 MiB on a node without other members. The
/// log's backup keeps the rest.
///
/// # Errors
/// As [`prepare`].
pub fn prepare_keeping(
    locked: &LockedDir,
    options: &MigrationOptions,
    log_keep: u64,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let plan = plan_and_tidy(locked.dir(), &[], options, control)?;
    carry_out(&plan, locked.dir(), options, log_keep, control)
}

/// Does steps 1 to 3. In the returned plan, all files have their usual names. The files
/// `in_use` are no leftovers.
fn plan_and_tidy(
    dir: &DataDir,
    in_use: &[PathBuf],
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Result<StartPlan, MigrationError> {
    if options.backend != Backend::Memory {
        remove_leftovers::undo_partial_retire(dir)?;
    }
    let mut plan = StartPlan::make(dir, options.backend)?;
    plan.inventory.leftovers.retain(|it| !in_use.contains(it));
    let Inventory {
        leftovers, orphans, ..
    } = &plan.inventory;
    remove_leftovers::remove(dir, leftovers)?;
    if !leftovers.is_empty() {
        control
            .observer
            .event(&MigrationEvent::LeftoversRemoved(leftovers));
    }
    if !orphans.is_empty() {
        control
            .observer
            .event(&MigrationEvent::CompanionsLeft(orphans));
    }
    for (from, to) in &plan.renames {
        legacy::file_names::rename(from, to, control).map_err(|error| error.normalize(to, 0))?;
    }
    match plan.renames.is_empty() {
        true => Ok(plan),
        false => StartPlan::make(dir, options.backend),
    }
}

/// Does step 4, if the log is to be taken over. `examine` reads it.
fn examine_log(
    plan: &StartPlan,
    control: &Control<'_>,
    examine: impl FnOnce(&Path, &Metadata) -> Result<LegacyLog, MigrationError>,
) -> Result<Option<LegacyLog>, MigrationError> {
    let Some(identity) = plan
        .inventory
        .log
        .as_ref()
        .filter(|_| plan.takes_over_log())
    else {
        return Ok(None);
    };
    let bytes = identity.length;
    control.observer.event(&MigrationEvent::LogFound { bytes });
    // The step that needs the state machine reports why it cannot be read.
    let state = plan.metadata().unwrap_or_default();
    let fitted = examine(&plan.log, &state)?.fitted_to(&state, control);
    fitted
        .map(Some)
        .map_err(|error| error.normalize(&plan.log, 0))
}

/// Does steps 4 to 10.
fn carry_out(
    plan: &StartPlan,
    dir: &DataDir,
    options: &MigrationOptions,
    log_keep: u64,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let (decision, inventory) = (plan.decision.clone(), &plan.inventory);
    control.observer.event(&MigrationEvent::Decided(&decision));
    if matches!(decision, Decision::FreshSqlite | Decision::FreshRedb)
        && let Some(config) = options.config_file.as_deref()
        && records_migration(config)
    {
        control.observer.event(&MigrationEvent::DataMissing(config));
    }
    let examine = |log: &Path, state: &_| {
        take_over_raft_log::examine(log, options.backup, log_keep, state, control)
    };
    let log = examine_log(plan, control, examine)?;
    if matches!(decision, Decision::OpenSqlite | Decision::FinishRetiring) {
        break_database_hard_links(&dir.sqlite(), control)?;
    }
    let mut prepared = execute(decision, dir, inventory, log, options, control)?;
    break_hard_link(&dir.raft_log(), control)?;
    if let (StorageLocation::Sqlite(path), Some(record)) =
        (&prepared.storage, prepared.record.take())
    {
        prepared.record = Some(finish::finish(dir, path, record, options, control));
    }
    Ok(prepared)
}

/// Does steps 5 to 8, or carries out another decision. If the state machine is not converted now,
/// the log is taken over after everything else has succeeded.
fn execute(
    decision: Decision,
    dir: &DataDir,
    inventory: &Inventory,
    log: Option<LegacyLog>,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let (redb, sqlite) = (dir.redb(), dir.sqlite());
    let run = MigrationRun::new(options, control);
    let (log, standalone_log) = match decision {
        Decision::Migrate | Decision::UpgradeRedb => (log, None),
        _ => (None, log),
    };
    let require_replaceable_log = || {
        standalone_log
            .as_ref()
            .map_or(Ok(()), LegacyLog::require_replaceable)
    };
    // Retiring the source may free the space that the log needs.
    if decision != Decision::FinishRetiring {
        require_replaceable_log()?;
    }
    let earlier_record = inventory.record().cloned();
    let mut prepared = Prepared {
        storage: match options.backend {
            Backend::Sqlite => StorageLocation::Sqlite(sqlite.clone()),
            Backend::Redb => StorageLocation::Redb(redb.clone()),
            Backend::Memory => StorageLocation::Memory(dir.memory_snapshot()),
        },
        record: None,
        migrated_now: false,
    };
    match decision {
        Decision::Memory | Decision::Refuse(_) | Decision::OpenRedb { hard_linked: false } => {}
        Decision::FreshRedb => create_empty(&redb, Kind::Redb)?,
        Decision::OpenRedb { hard_linked: true } => break_hard_link(&redb, control)?,
        Decision::UpgradeRedb => run.upgrade(&redb, log)?,
        Decision::FreshSqlite => create_empty(&sqlite, Kind::Sqlite)?,
        Decision::OpenSqlite => prepared.record = earlier_record,
        Decision::Migrate => {
            prepared.record = Some(run.migrate(&redb, &sqlite, log)?);
            prepared.migrated_now = true;
        }
        Decision::FinishRetiring => {
            let record = earlier_record.map(|record| finish::retire_source(dir, record, control));
            prepared.record = record.transpose()?;
            require_replaceable_log()?;
        }
    }
    if let Some(log) = standalone_log {
        run.take_over(log)?;
    }
    Ok(prepared)
}

/// What all conversions of one start share.
struct MigrationRun<'a> {
    info: RunInfo,
    /// Space that is needed after the conversion.
    extra_bytes: u64,
    options: &'a MigrationOptions,
    control: &'a Control<'a>,
}

impl<'a> MigrationRun<'a> {
    fn new(options: &'a MigrationOptions, control: &'a Control<'a>) -> Self {
        Self {
            info: RunInfo::now(&options.program),
            extra_bytes: 0,
            options,
            control,
        }
    }

    /// Copies `redb` into `sqlite`, then retires `redb`.
    fn migrate(
        &self,
        redb: &Path,
        sqlite: &Path,
        log: Option<LegacyLog>,
    ) -> Result<Record, MigrationError> {
        let (converted, control) = self.convert_with_log(redb, sqlite, Kind::Sqlite, log)?;
        let original = Arc::clone(converted.original());
        // `_source` keeps the lock until the source is retired.
        let (_source, mut record, backup) = converted.publish(sqlite, false, &control)?;
        let backup_path = backup.as_ref().and_then(Backup::path_if_present);
        match original.retire(backup_path, || backup::free_name(redb, self.info.at)) {
            Ok(backup) => finish::record_backup(sqlite, &mut record, backup, &control),
            // There are two state machines now, and a person has to decide.
            Err(error @ MigrationError::Replaced(_)) => return Err(error),
            // The copy is published, so the node can serve. The next start tries again to retire
            // the source.
            Err(error) => {
                let (source, error) = (redb, &error);
                control
                    .observer
                    .event(&MigrationEvent::NotRetired { source, error });
            }
        }
        Ok(record)
    }

    /// Replaces a redb file of format v2 by one of v3 with the same rows.
    fn upgrade(&self, redb: &Path, log: Option<LegacyLog>) -> Result<(), MigrationError> {
        let (converted, control) = self.convert_with_log(redb, redb, Kind::Redb, log)?;
        converted.publish(redb, true, &control)?;
        Ok(())
    }

    /// Converts the state machine `redb` into `target`, then takes `log` over. The caller only has
    /// to publish. If a log was taken over, the returned control ignores stop requests, so that a
    /// stop cannot come between the two renames.
    fn convert_with_log(
        &self,
        redb: &Path,
        target: &Path,
        target_kind: Kind,
        log: Option<LegacyLog>,
    ) -> Result<(Converted, Control<'a>), MigrationError> {
        let mut files_to_retire = vec![redb.to_owned()];
        files_to_retire.extend(log.as_ref().map(|log| log.path().to_owned()));
        let extra_bytes = self.extra_bytes + log.as_ref().map_or(0, LegacyLog::needed_bytes);
        let request = self.request(redb, target, target_kind, extra_bytes, &files_to_retire);
        let converted = convert(&request, self.control)?;
        let mut control = self.control.clone();
        if let Some(log) = log {
            converted.original().check()?;
            self.take_over(log)?;
            control.stop = Arc::default();
        }
        Ok((converted, control))
    }

    fn request<'r>(
        &'r self,
        source: &'r Path,
        target: &'r Path,
        target_kind: Kind,
        extra_bytes: u64,
        files_to_retire: &'r [PathBuf],
    ) -> Conversion<'r> {
        Conversion {
            source,
            target,
            target_kind,
            for_legacy: false,
            backup: Some(self.options.backup),
            verify: match self.options.verify {
                Verify::Full => Verified::Full,
                Verify::Sample => Verified::Sample,
            },
            extra_bytes,
            files_to_retire,
            run_info: &self.info,
        }
    }

    /// Takes `log` over. Surplus backups of the log are removed now, because a later start cannot
    /// tell which backup the log was made from.
    fn take_over(&self, log: LegacyLog) -> Result<(), MigrationError> {
        let done = log.take_over(self.info.at, self.control)?;
        self.control
            .observer
            .event(&MigrationEvent::LogTakenOver(&done));
        finish::prune_backups(&done.path, &done.fingerprint, self.options, self.control);
        Ok(())
    }
}

/// Checks the content of the legacy Raft log `path`. Returns how many bytes of disk space a start
/// needs to take the log over with the default `raft.log_keep`: 0 if there is no legacy log. Writes
/// nothing.
///
/// # Errors
/// When the log is in use, unreadable or damaged, or `control` says to stop.
pub fn survey_log(path: &Path, control: &Control<'_>) -> Result<u64, MigrationError> {
    if !durable::exists(path) || !identify(path)?.1.is_legacy() {
        return Ok(0);
    }
    let state = Source::peek(
        &DataDir::new(durable::parent(path)).redb(),
        FileRole::StateMachine,
    );
    let state = state.and_then(|it| it.metadata()).unwrap_or_default();
    let log =
        take_over_raft_log::examine(path, BackupKind::Auto, DEFAULT_LOG_KEEP, &state, control)?;
    Ok(log.needed_bytes())
}

/// Creates an empty state machine.
fn create_empty(path: &Path, kind: Kind) -> Result<(), MigrationError> {
    let created = (|| {
        let temporary = TemporaryFile::create(path)?;
        match kind {
            Kind::Sqlite => writer::sqlite::create_empty(&temporary.path)?,
            _ => writer::redb::create_empty(&temporary.path, &temporary.file)?,
        }
        durable::fsync(&temporary.file, &temporary.path)?;
        rename_into_place(&temporary, path, None)?;
        Ok(durable::fsync_parent(path)?)
    })();
    created.map_err(|error: MigrationError| error.normalize(path, EMPTY_BYTES))
}
