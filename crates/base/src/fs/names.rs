//! The names of the files in the data directory, in one place.
//!
//! - State machine: `state-machine.redb`, `state-machine.db`, `state-machine.db.applied`,
//!   `memory-snapshot.db`.
//! - Raft log: `raft-log.redb`, `raft-log.journal`.
//! - Files of a legacy node: `raft-log.db`, `metadata.redb`.
//! - Lock: `aspen.lock`.
//! - Histories: `migrations.jsonl`, `recoveries.jsonl`.
//! - Markers: `restore-unfinished`, `configuration-pending`, `keys-closed`, `live-migration-unfinished`,
//!   `start-empty`.
//! - Temporary databases: `copy.db.aspen-tmp`, `received.db.aspen-tmp`, `changes.db.aspen-tmp`.
//! - Directories of replaced files: their names begin with `set-aside`.
//! - Suffixes of Aspen: `.aspen-tmp`, `.aspen-retired`, `.aspen-exchange`, `.backup.aspen-tmp`, and
//!   `.backup-` with a time stamp.
//! - Suffixes of SQLite: `-wal`, `-shm`, `-journal`.
//!
//! Two tests read this file as text. `tests/project/documentation.rs` looks for the string literal of each
//! data file that the manual names, and `tests/migration/planted_links.rs` collects the names from the
//! lines that define a `pub` constant.

use std::path::{Path, PathBuf};

/// The legacy state machine, in redb.
pub const STATE_MACHINE_REDB: &str = "state-machine.redb";
/// The state machine, in SQLite.
pub const STATE_MACHINE_SQLITE: &str = "state-machine.db";
/// Records what the write-ahead log of the SQLite state machine must hold, so that a start notices if that
/// log may have lost commits. A clean stop removes the file, once the database has every applied entry.
const APPLIED_FILE: &str = "state-machine.db.applied";
/// The Raft log, in redb.
pub const RAFT_LOG: &str = "raft-log.redb";
/// The write-ahead log of the Raft log. It is removed when the Raft log is closed cleanly.
pub const RAFT_LOG_WAL: &str = "raft-log.journal";
/// The Raft log of a legacy node on SQLite. It is a redb file all the same.
pub const LEGACY_SQLITE_LOG: &str = "raft-log.db";
/// The file in which a legacy node keeps its ID, whatever its backend.
pub const LEGACY_METADATA: &str = "metadata.redb";
/// The data-directory lock; never unlinked.
pub const LOCK: &str = "aspen.lock";
/// One JSON line for each migration that was completed.
pub const HISTORY: &str = "migrations.jsonl";
/// One JSON line for each new cluster that `restore` or `new-cluster` began in this directory.
pub(crate) const RECOVERIES: &str = "recoveries.jsonl";
/// Exists until a restore into the directory has finished.
pub(crate) const RESTORING: &str = "restore-unfinished";
/// Exists while the configuration file still names the old backend, because the migration could not rewrite
/// the configuration file.
pub const CONFIG_PENDING: &str = "configuration-pending";
/// Records that the node has run with both `http.insecure` and a token for keys. While this file exists,
/// removing the last token does not open the keys to everyone, unless `http.open_keys` is set.
pub const KEYS_CLOSED: &str = "keys-closed";
/// Exists while the state machine lacks the writes since a live migration began.
const LIVE_UNFINISHED: &str = "live-migration-unfinished";
/// Made by the operator: the node may start with an empty state machine, even if it finds signs of earlier
/// data.
pub const START_EMPTY: &str = "start-empty";

/// The beginning of the name of a directory with the files that a procedure has replaced.
pub const SET_ASIDE: &str = "set-aside";

/// A SQLite file with the last snapshot that an in-memory state machine received.
pub(crate) const MEMORY_SNAPSHOT: &str = "memory-snapshot.db";

/// The text between a file's name and the time stamp of its backup.
pub const BACKUP_INFIX: &str = ".backup-";

/// A data directory and the paths in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir(PathBuf);

impl DataDir {
    /// Wraps the path of a data directory. Does not access the file system.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The same directory, for messages that must be true in any working directory.
    #[doc(hidden)]
    pub fn absolute(&self) -> Self {
        Self(std::path::absolute(&self.0).unwrap_or_else(|_| self.0.clone()))
    }

    /// The legacy redb state machine.
    #[must_use]
    pub fn redb(&self) -> PathBuf {
        self.0.join(STATE_MACHINE_REDB)
    }

    /// The SQLite state machine.
    #[must_use]
    pub fn sqlite(&self) -> PathBuf {
        self.0.join(STATE_MACHINE_SQLITE)
    }

    /// The snapshot from which a state machine in memory starts, if the file exists.
    #[must_use]
    pub fn memory_snapshot(&self) -> PathBuf {
        self.0.join(MEMORY_SNAPSHOT)
    }

    /// The Raft log.
    #[must_use]
    pub fn raft_log(&self) -> PathBuf {
        self.0.join(RAFT_LOG)
    }

    /// See [`LEGACY_SQLITE_LOG`].
    #[doc(hidden)]
    pub fn legacy_sqlite_log(&self) -> PathBuf {
        self.0.join(LEGACY_SQLITE_LOG)
    }

    /// See [`LEGACY_METADATA`].
    #[doc(hidden)]
    pub fn legacy_metadata(&self) -> PathBuf {
        self.0.join(LEGACY_METADATA)
    }

    /// The data-directory lock.
    #[must_use]
    pub fn lock(&self) -> PathBuf {
        self.0.join(LOCK)
    }

    /// The history of completed migrations.
    #[must_use]
    pub fn history(&self) -> PathBuf {
        self.0.join(HISTORY)
    }

    /// The history of the new clusters that were begun in this directory.
    #[must_use]
    pub fn recoveries(&self) -> PathBuf {
        self.0.join(RECOVERIES)
    }

    /// The marker that exists until a restore into the directory has finished.
    #[must_use]
    pub fn restoring(&self) -> PathBuf {
        self.0.join(RESTORING)
    }

    /// See [`START_EMPTY`].
    #[doc(hidden)]
    pub fn start_empty(&self) -> PathBuf {
        self.0.join(START_EMPTY)
    }

    /// Exists while the state machine lacks the writes since a live migration began.
    #[doc(hidden)]
    pub fn live_migration_unfinished(&self) -> PathBuf {
        self.0.join(LIVE_UNFINISHED)
    }

    /// The state machine of each backend, and the Raft log.
    #[doc(hidden)]
    pub fn data_files(&self) -> [PathBuf; 4] {
        [
            self.sqlite(),
            self.redb(),
            self.memory_snapshot(),
            self.raft_log(),
        ]
    }
}

/// `path` with `suffix` appended to its file name.
#[must_use]
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Whether `path` has the file name of one of `files`.
pub fn is_among(path: &Path, files: &[PathBuf]) -> bool {
    files.iter().any(|it| it.file_name() == path.file_name())
}

/// Whether `name` is the name of a state machine or a Raft log, of their backups or temporary files, or of
/// a history or a marker that describes them. The lock, `keys-closed` and a legacy node's `metadata.redb`
/// do not count.
pub fn is_data_file(name: &str) -> bool {
    let is_note = [
        HISTORY,
        RECOVERIES,
        RESTORING,
        CONFIG_PENDING,
        START_EMPTY,
        LIVE_UNFINISHED,
    ]
    .contains(&name);
    is_note
        || name.starts_with("state-machine.")
        || name.starts_with("raft-log.")
        || name.starts_with(MEMORY_SNAPSHOT)
        || name.contains(&format!(".db{TEMPORARY}"))
}

/// The directory that holds `path`.
#[must_use]
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

/// The write-ahead log of the Raft log `log`, beside it.
#[must_use]
pub fn raft_log_wal(log: &Path) -> PathBuf {
    log.with_file_name(RAFT_LOG_WAL)
}

/// The files that SQLite keeps beside a database: the write-ahead log, its index and the rollback
/// journal. SQLite treats any file with such a name as its own, and replays the file the next time
/// that it opens the database.
#[must_use]
pub fn sqlite_companions(database: &Path) -> [PathBuf; 3] {
    ["-wal", "-shm", "-journal"].map(|suffix| with_suffix(database, suffix))
}

/// See [`APPLIED_FILE`].
pub fn applied_file(database: &Path) -> PathBuf {
    database.with_file_name(APPLIED_FILE)
}

/// `database` and all that SQLite may have put beside it.
#[must_use]
pub fn with_companions(database: &Path) -> [PathBuf; 4] {
    let [wal, shm, journal] = sqlite_companions(database);
    [database.to_owned(), wal, shm, journal]
}

/// Suffix of a file that Aspen is still making. No other program uses the suffix, so a file that
/// has it after a crash may be removed.
pub const TEMPORARY: &str = ".aspen-tmp";

/// The name under which `path` is made before it is renamed into place.
#[must_use]
pub fn temporary(path: &Path) -> PathBuf {
    with_suffix(path, TEMPORARY)
}

/// The name that a migration gives to the source `path` just before it removes the source, or
/// renames it to a backup. A file that a crash leaves under this name is the source.
#[must_use]
pub fn retired(path: &Path) -> PathBuf {
    with_suffix(path, ".aspen-retired")
}

impl DataDir {
    /// Where a copy of the state machine is made, for a backup or for a peer.
    #[must_use]
    pub fn copy_path(&self) -> PathBuf {
        temporary(&self.0.join("copy.db"))
    }

    /// Where a database without page checksums is copied to add them. The copy and the old database then
    /// exchange their names, so the old database has this name until it becomes a backup. A start must not
    /// remove that file, so the name does not end in [`TEMPORARY`].
    #[doc(hidden)]
    pub fn exchange_path(&self) -> PathBuf {
        with_suffix(&self.sqlite(), ".aspen-exchange")
    }

    /// Where a copy that a peer sends is kept until it is installed.
    #[must_use]
    pub fn received_path(&self) -> PathBuf {
        temporary(&self.0.join("received.db"))
    }

    /// Where a live migration keeps the writes that are applied before the SQLite copy takes over.
    #[doc(hidden)]
    pub fn changes_path(&self) -> PathBuf {
        temporary(&self.0.join("changes.db"))
    }

    /// Every temporary file that an interrupted run of Aspen's programs can have left behind.
    #[must_use]
    pub fn possible_leftovers(&self) -> Vec<PathBuf> {
        let mut all = with_companions(&temporary(&self.sqlite())).to_vec();
        all.extend([temporary(&self.redb()), temporary_backup(&self.redb())]);
        all.extend(with_companions(&self.changes_path()));
        all.extend(self.possible_leftovers_of_memory_engine());
        all
    }

    /// The leftovers that a node with its state machine in memory can leave.
    #[must_use]
    pub fn possible_leftovers_of_memory_engine(&self) -> Vec<PathBuf> {
        let log = self.raft_log();
        let mut all = vec![temporary(&log), temporary_backup(&log)];
        all.extend(with_companions(&self.copy_path()));
        all.extend(with_companions(&self.received_path()));
        all
    }
}

/// The temporary name of a backup of `path`, while the backup is being made.
#[must_use]
pub fn temporary_backup(path: &Path) -> PathBuf {
    temporary(&with_suffix(path, ".backup"))
}
