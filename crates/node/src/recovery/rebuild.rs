//! Replaces the corrupt state machine of a stopped node with one that the node's own Raft log can
//! continue. The replacement is a copy of a backup, or an empty state machine if the log still has
//! every entry. The next start applies the remaining entries, as after any crash. The log keeps the
//! node's identity, its vote and its indexes, unless a salvage bootstraps a new cluster.
//!
//! All checks are done, and the copy is made, before the corrupt files are moved aside. If the repair
//! crashes after moving them, a start either refuses the directory or rebuilds the state machine from a
//! complete log. Running the repair again finishes the work.

use std::path::{Path, PathBuf};

use super::repair_log::{RebuildError, RepairLog, UNFINISHED};
use super::salvage::Salvage;
use crate::raft::corruption::state;
use crate::store;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::telemetry::Chain;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::MigrationError;
use aspen_migration::migration::convert::{Conversion, Converted, IfExists, convert_with};
use aspen_migration::migration::detect::raft_log::stored_log::after;
use aspen_migration::migration::detect::standalone::SourceOverrides;
use aspen_migration::migration::history::RunInfo;
use aspen_migration::migration::progress::Control;
use aspen_migration::raft_log::Log;
use aspen_migration::redb::tables::FileRole;
use aspen_migration::rows::kind::FileKind;

const PROGRAM: &str = concat!("aspenctl ", env!("CARGO_PKG_VERSION"), " (repair)");
/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 4 << 20;

/// What `aspenctl repair` does to a data directory.
#[derive(Debug)]
pub struct Rebuild {
    pub dir: DataDir,
    /// The backup to copy. `None` if the log has every entry, so that the node can start empty.
    pub backup: Option<PathBuf>,
    /// With `--salvage`: first makes the file `backup` from the readable rows of the corrupt state
    /// machine.
    pub salvage: Option<Box<Salvage>>,
    /// What is wrong with the state machine.
    pub cause: String,
    /// The directory in which the corrupt files end up.
    pub aside: PathBuf,
}

impl Rebuild {
    pub fn run(&self, control: &Control<'_>) -> Result<(), RebuildError> {
        let _lock = LockedDir::take(self.dir.clone(), "aspenctl")?;
        store::require_unused(&self.dir.sqlite()).map_err(Box::new)?;
        // The node may have purged its log since the plan was made.
        let stored = RepairLog::read(&self.dir)?;
        if let Some(salvage) = &self.salvage {
            salvage.save_rows(&self.dir, &stored)?;
        }
        let base = self.backup.as_ref().map(|it| stored.continues(it));
        let base = base.transpose()?;
        if let Some(backup) = &self.backup
            && stored.stored().is_legacy()
        {
            return self.replace_legacy_state(backup, &stored.state, control);
        }
        if base.is_none() && !stored.is_whole() {
            let reason = "the Raft log no longer has every entry";
            return Err(RebuildError::LogMismatch(reason.to_owned()));
        }
        // During a live migration, copy straight to SQLite. That ends the migration, which would
        // otherwise copy the same rows again.
        let target = if stored.is_migrating {
            self.dir.sqlite()
        } else {
            stored.state.clone()
        };
        let mut log = Log::open(&self.dir.raft_log(), None)?;
        require_entries(&log, after(base))?;

        let unfinished = self.dir.path().join(UNFINISHED);
        let how = match &self.backup {
            Some(backup) => {
                let converted = copy_of(backup, &target, control)?;
                let mut source = backup.display().to_string();
                if let Some(salvage) = &self.salvage {
                    log.close()?;
                    drop(log);
                    salvage.bootstrap_cluster(&self.dir)?;
                    log = Log::open(&self.dir.raft_log(), None)?;
                    source = "its readable keys".to_owned();
                }
                set_aside(&stored.state, &unfinished)?;
                converted.publish_to(&target, IfExists::Fail, control)?;
                format!("aspenctl repair has rebuilt it from {source} and the Raft log")
            }
            None => {
                set_aside(&stored.state, &unfinished)?;
                // This marker tells the next start that the state machine is missing on purpose.
                if !durable::exists(&self.dir.start_empty()) {
                    durable::create_new(&self.dir.start_empty())?;
                }
                "aspenctl repair has rebuilt it from the Raft log".to_owned()
            }
        };
        state::record_repair(&log, &self.cause, &how)?;
        log.close()?;
        self.finish(&unfinished)
    }

    /// Replaces the state machine of a node that still has a legacy Raft log. The log stays as it is,
    /// and the next start converts it. No new cluster is needed, because a legacy log has no cluster ID
    /// to replace.
    fn replace_legacy_state(
        &self,
        backup: &Path,
        state: &Path,
        control: &Control<'_>,
    ) -> Result<(), RebuildError> {
        let unfinished = self.dir.path().join(UNFINISHED);
        let converted = copy_of(backup, state, control)?;
        set_aside(state, &unfinished)?;
        converted.publish_to(state, IfExists::Fail, control)?;
        self.finish(&unfinished)
    }

    fn finish(&self, unfinished: &Path) -> Result<(), RebuildError> {
        if durable::exists(unfinished) {
            durable::rename_new(unfinished, &self.aside)?;
        }
        durable::fsync_parent(&self.aside)?;
        Ok(Salvage::remove_work_files(&self.aside)?)
    }
}

/// Fails unless all entries from the index `next` on can be read. Reading an entry verifies it.
fn require_entries(log: &Log, mut next: u64) -> Result<(), RebuildError> {
    loop {
        let entries = log.read(next..u64::MAX, READ_BYTES).map_err(|error| {
            RebuildError::LogMismatch(format!("the Raft log is corrupt, too: {}", Chain(&error)))
        })?;
        match entries.last() {
            Some(last) => next = last.log_id.index + 1,
            None => return Ok(()),
        }
    }
}

/// Makes a verified copy of `backup` in the backend that the name `target` implies. The caller must
/// still publish the copy under that name.
fn copy_of(backup: &Path, target: &Path, control: &Control<'_>) -> Result<Converted, RebuildError> {
    let is_sqlite = target.ends_with(names::STATE_MACHINE_SQLITE);
    let mut corrupt = names::with_companions(target).to_vec();
    corrupt.retain(|file| durable::exists(file));
    let request = Conversion {
        source: backup,
        target,
        target_kind: if is_sqlite {
            FileKind::Sqlite
        } else {
            FileKind::Redb
        },
        for_legacy: false,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &corrupt,
        run_info: &RunInfo::now(PROGRAM),
    };
    let commit = Source::peek(backup, FileRole::StateMachine).map(|it| it.commit());
    let overrides = SourceOverrides::for_commit(commit.map_err(MigrationError::from)?);
    Ok(convert_with(&request, &overrides, control)?)
}

/// Moves the state machine and its companion files into the directory `aside`. The write-ahead log is
/// moved before the database: if a crash left it behind, SQLite would replay it into the next database
/// of that name.
fn set_aside(state: &Path, aside: &Path) -> Result<(), DurableError> {
    for file in names::with_companions(state).iter().rev() {
        if durable::exists(file) {
            durable::create_dir(aside)?;
            let to = durable::unused_name(aside.join(file.file_name().unwrap_or_default()));
            durable::rename_new(file, &to)?;
            durable::fsync_parent(&to)?;
            durable::fsync_parent(file)?;
        }
    }
    Ok(())
}
