//! Gives a stopped node a sound state machine that its own Raft log continues: a copy of a backup, or
//! none at all if the log has every entry. The next start applies the rest, as after any crash. The log
//! keeps the node's identity, its vote and its indexes.
//!
//! All is checked, and the copy is made, before the damaged files are moved. After a crash in between,
//! a start refuses the directory or makes the state machine from a whole log, and another run ends
//! the work.

use std::path::{Path, PathBuf};

use crate::config::settings::Backend;
use crate::format::Kind;
use crate::format::entry::Entry;
use crate::format::log_records::{ACCEPTED, IDENTITY, stored_index};
use crate::format::raft_metadata::LogId;
use crate::fs::durable::{self, DurableError};
use crate::fs::lock::{LockError, LockedDir};
use crate::fs::names::{self, DataDir};
use crate::migration::MigrationError;
use crate::migration::convert::{Conversion, convert_view};
use crate::migration::history::{RunInfo, Verified};
use crate::migration::planner::damaged_records::require_usable;
use crate::migration::planner::fit::LogAndState;
use crate::migration::planner::last_writes;
use crate::migration::planner::lone_file::SourceView;
use crate::migration::planner::obstacle::Misfit;
use crate::migration::planner::stored_log::{StoredLog, after};
use crate::migration::planner::wording::damage;
use crate::migration::progress::Control;
use crate::os::exit::Exit;
use crate::raft::damage::state;
use crate::statefile::reader::{FileRole, Source};
use crate::storage::log::{self, Log, LogError};
use crate::telemetry::Chain;

const PROGRAM: &str = concat!("aspenctl ", env!("CARGO_PKG_VERSION"), " (repair)");
/// The directory of the damaged files, until the new one is in place.
const UNFINISHED: &str = "set-aside-damaged.unfinished";
/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 4 << 20;
/// Beside a node that writes, a read of its log may fail as if that were damaged.
const READ_ATTEMPTS: usize = 3;

/// Why a state machine cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RebuildError {
    #[error("{} cannot be repaired from its Raft log: {why}", dir.display())]
    Unsupported { dir: PathBuf, why: &'static str },
    #[error("{0}")]
    Misfit(String),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Durable(#[from] DurableError),
}

impl RebuildError {
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Unsupported { .. } => Exit::NoInput,
            Self::Misfit(_) => Exit::Data,
            Self::Migration(error) => error.exit(),
            Self::Log(error) => error.exit(),
            Self::Lock(error) => error.exit(),
            Self::Durable(error) => error.exit(),
        }
    }
}

/// A node's Raft log, read without a lock, and the state machine that goes with it.
pub(crate) struct RepairLog {
    stored: StoredLog,
    /// The entries after those of `stored`.
    in_wal: Vec<Entry>,
    /// It may not exist.
    pub(crate) state: PathBuf,
}

impl RepairLog {
    pub(crate) fn read(dir: &DataDir) -> Result<Self, RebuildError> {
        let mut read = Self::read_once(dir);
        for _ in 1..READ_ATTEMPTS {
            read = read.or_else(|_| Self::read_once(dir));
        }
        read
    }

    fn read_once(dir: &DataDir) -> Result<Self, RebuildError> {
        let unsupported = |why| {
            let dir = dir.path().to_owned();
            Err(RebuildError::Unsupported { dir, why })
        };
        let was_redb = durable::exists(&DataDir::new(dir.path().join(UNFINISHED)).redb());
        let state = match (durable::exists(&dir.sqlite()), durable::exists(&dir.redb())) {
            (true, true) => {
                return unsupported("it has two state machines; a start says what to do");
            }
            (false, is_redb) if is_redb || was_redb => dir.redb(),
            _ => dir.sqlite(),
        };
        if durable::exists(&dir.live_migration_unfinished()) {
            return unsupported("see \"If the source is damaged\" in migrate/live-migration.md");
        }
        if durable::exists(&dir.memory_snapshot()) && !durable::exists(&state) {
            return unsupported("its state machine is in memory");
        }
        if !durable::exists(&dir.raft_log()) {
            return unsupported("it has none; check the path");
        }
        let stored = StoredLog::peek(&dir.raft_log())?;
        if stored.is_legacy() {
            return unsupported("it is a legacy node's; aspen-node --dry-run says what to do");
        }
        Ok(Self {
            in_wal: log::entries_in_wal(stored.path(), &stored.records, stored.last)?,
            stored,
            state,
        })
    }

    /// The last entry that the log no longer has.
    pub(crate) fn purged(&self) -> Option<u64> {
        self.stored.purged.map(|id| id.index)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        let in_wal = self.in_wal.last().map(|entry| entry.log_id);
        in_wal.or(self.stored.last)
    }

    /// Whether its entries alone lead to the node's rows.
    pub(crate) fn is_whole(&self) -> bool {
        self.stored.purged.is_none() && self.accepted().is_none()
    }

    pub(crate) fn is_of_member(&self) -> bool {
        damage::is_of_member(&self.stored)
    }

    fn accepted(&self) -> Option<u64> {
        stored_index(self.stored.records.get(ACCEPTED).map(Vec::as_slice))
    }

    fn entry(&self, index: u64) -> Result<Option<Entry>, MigrationError> {
        match self.in_wal.iter().find(|it| it.log_id.index == index) {
            Some(entry) => Ok(Some(entry.clone())),
            None => self.stored.entry(index),
        }
    }

    /// The last entry of the state machine `path`, if this log continues it. Reads a few of its records.
    pub(crate) fn continues(&self, path: &Path) -> Result<LogId, RebuildError> {
        let misfit = |why: &str| RebuildError::Misfit(format!("{} {why}", path.display()));
        let source = Source::peek(path, FileRole::StateMachine).map_err(MigrationError::from)?;
        let metadata = source
            .metadata_without_ttls()
            .map_err(MigrationError::from)?;
        require_usable(&source, &metadata).map_err(MigrationError::from)?;
        let applied = metadata
            .last_applied
            .ok_or_else(|| misfit("has no entry"))?;
        let purged = self.stored.purged;
        let at_purged = purged.filter(|it| it.index == applied.index);
        let identity = self.stored.records.get(IDENTITY);
        let mut compared = LogAndState {
            applied: Some(applied),
            cluster: metadata.cluster_id().map(str::to_owned),
            purged,
            last: self.last(),
            at_applied: self.entry(applied.index)?.map(|it| it.log_id).or(at_purged),
            identity: identity.and_then(|it| serde_json::from_slice(it).ok()),
            ..LogAndState::default()
        };
        compared.differing_entry = last_writes::first_differing(
            &compared,
            metadata.accepted_at(),
            &|index| self.entry(index),
            &|key, value| Ok(source.get(key)?.as_deref() != value),
        )?;
        let index = applied.index;
        match compared.misfit(Backend::Sqlite) {
            Some(Misfit::StateTooOld { purged, .. }) => Err(misfit(&format!(
                "ends with entry {index}, and the Raft log begins after entry {}",
                purged.index
            ))),
            Some(Misfit::LogEndsEarly { .. }) => Err(misfit(&format!(
                "ends with entry {index}, which the Raft log does not have"
            ))),
            Some(_) => Err(misfit(
                "does not fit the Raft log: it names another cluster, or another history of this one",
            )),
            None if self.accepted() >= Some(index) && metadata.accepted_at() < self.accepted() => {
                Err(misfit(
                    "is older than the rows that an operator has accepted",
                ))
            }
            None => Ok(applied),
        }
    }
}

/// What `aspenctl repair` does to a data directory.
#[derive(Debug)]
pub(crate) struct Rebuild {
    pub(crate) dir: DataDir,
    /// `None` if the log is whole.
    pub(crate) backup: Option<PathBuf>,
    /// What is wrong with the state machine.
    pub(crate) cause: String,
    /// The directory that gets the damaged files.
    pub(crate) aside: PathBuf,
}

impl Rebuild {
    pub(crate) fn run(&self, control: &Control<'_>) -> Result<(), RebuildError> {
        let _lock = LockedDir::take(self.dir.clone(), "aspenctl")?;
        // The node may have purged its log since the plan was made.
        let stored = RepairLog::read(&self.dir)?;
        let base = self.backup.as_ref().map(|it| stored.continues(it));
        let base = base.transpose()?;
        if base.is_none() && !stored.is_whole() {
            let why = "the Raft log no longer has every entry";
            return Err(RebuildError::Misfit(why.to_owned()));
        }
        let target = stored.state;
        let log = Log::open(&self.dir.raft_log(), None)?;
        require_entries(&log, after(base))?;

        let unfinished = self.dir.path().join(UNFINISHED);
        let how = match &self.backup {
            Some(backup) => {
                replace_by_copy(backup, &target, &unfinished, control)?;
                format!(
                    "aspenctl repair has rebuilt it from {} and the Raft log",
                    backup.display()
                )
            }
            None => {
                set_aside(&target, &unfinished)?;
                // So the start knows that the state machine is missing on purpose.
                if !durable::exists(&self.dir.start_empty()) {
                    durable::create_new(&self.dir.start_empty())?;
                }
                "aspenctl repair has rebuilt it from the Raft log".to_owned()
            }
        };
        state::record_repair(&log, &self.cause, &how)?;
        log.close()?;
        if durable::exists(&unfinished) {
            durable::rename_new(&unfinished, &self.aside)?;
        }
        Ok(durable::fsync_parent(&self.aside)?)
    }
}

/// Reads the entries from `next` on, which checks them.
fn require_entries(log: &Log, mut next: u64) -> Result<(), RebuildError> {
    loop {
        let entries = log.read(next..u64::MAX, READ_BYTES).map_err(|error| {
            RebuildError::Misfit(format!("the Raft log is damaged, too: {}", Chain(&error)))
        })?;
        match entries.last() {
            Some(last) => next = last.log_id.index + 1,
            None => return Ok(()),
        }
    }
}

fn replace_by_copy(
    backup: &Path,
    target: &Path,
    aside: &Path,
    control: &Control<'_>,
) -> Result<(), RebuildError> {
    let is_sqlite = target.ends_with(names::STATE_MACHINE_SQLITE);
    let mut damaged = names::with_companions(target).to_vec();
    damaged.retain(|file| durable::exists(file));
    let request = Conversion {
        source: backup,
        target,
        target_kind: if is_sqlite { Kind::Sqlite } else { Kind::Redb },
        for_legacy: false,
        backup: None,
        verify: Verified::Full,
        extra_bytes: 0,
        files_to_retire: &damaged,
        run_info: &RunInfo::now(PROGRAM),
    };
    let commit = Source::peek(backup, FileRole::StateMachine).map(|it| it.commit());
    let view = SourceView::at(commit.map_err(MigrationError::from)?);
    let converted = convert_view(&request, &view, control)?;
    set_aside(target, aside)?;
    converted.publish(target, false, control)?;
    Ok(())
}

/// The write-ahead log goes first: SQLite would replay it into the next database of that name.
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
