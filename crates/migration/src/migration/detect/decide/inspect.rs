//! Finds out what is on disk. This changes nothing, and its duration does not depend on the amount
//! of data. One exception: if a SQLite state machine is to be used, and its writer was killed in a
//! transaction, SQLite first rolls that transaction back. Before the rollback, nothing in the file
//! can be trusted.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::datafile::reader::{Identity, identify};
use crate::migration::history::Record;
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use crate::sqlite::read::{SqliteError, SqliteReader, hot_journal};
use crate::sqlite::{self, OpenError};
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};

/// The facts about the data directory that a decision needs.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The redb state machine, in either file format. Always `None` for the memory backend.
    pub redb: Option<RedbFile>,
    /// The SQLite state machine. `None` also if it is a leftover, and for the memory backend.
    pub sqlite: Option<SqliteFile>,
    /// The Raft log, whatever the backend.
    pub log: Option<Identity>,
    /// Files to remove: partial files of an interrupted run, an outdated restore marker, and an
    /// unused SQLite database beside a redb state machine.
    pub leftovers: Vec<PathBuf>,
    /// SQLite companion files (write-ahead log, its index, rollback journal) whose database is
    /// gone.
    pub orphans: Vec<PathBuf>,
    /// Whether a restore has started but has not published the state machine.
    pub restoring: bool,
}

impl Inventory {
    /// The record of the migration that made the SQLite state machine.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.sqlite.as_ref()?.record.as_ref()
    }
}

/// A redb state machine.
#[derive(Clone, Debug)]
pub struct RedbFile {
    /// The file's identity.
    pub identity: Identity,
    /// Whether the file has another hard link, such as a backup made by
    /// `migration.backup = "link"`. Such a file must not be written to.
    pub linked: bool,
}

/// A SQLite state machine.
#[derive(Clone, Debug)]
pub struct SqliteFile {
    /// The record of the migration that made it. `None` also for a backup, and if the record is not
    /// read or does not parse.
    pub record: Option<Record>,
    /// Whether it is a backup that was made of a running node.
    pub backup: bool,
}

/// Why the directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The redb state machine or the Raft log is unreadable.
    #[error(transparent)]
    Redb(#[from] SourceError),
    /// The SQLite state machine cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The content of the SQLite state machine, such as its migration record, cannot be read.
    #[error(transparent)]
    Sqlite(#[from] SqliteError),
    /// A state machine, a SQLite companion or the Raft log is not a regular file.
    #[error("{} is not a regular file; put the file itself into the data directory, since it is replaced by renaming", .0.display())]
    NotRegular(PathBuf),
    /// A file cannot be inspected.
    #[error("cannot inspect {}", path.display())]
    Stat {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
}

/// Adds the file to an I/O error.
fn stat_error(path: &Path, source: std::io::Error) -> InspectError {
    let path = path.to_owned();
    InspectError::Stat { path, source }
}

/// The paths at which to look for the state machine of each backend. A legacy node or a killed run may
/// have left one under an unusual name.
#[derive(Debug)]
pub(crate) struct Places {
    /// `None` if `state-machine.redb` holds the SQLite state machine, as a legacy node may have left it.
    pub(crate) redb: Option<PathBuf>,
    pub(crate) sqlite: PathBuf,
}

impl Places {
    pub(crate) fn usual(dir: &DataDir) -> Self {
        let (redb, sqlite) = (Some(dir.redb()), dir.sqlite());
        Self { redb, sqlite }
    }
}

/// Inspects the files that are relevant to `backend`. A missing file is not an error.
pub(crate) fn inspect_at(
    dir: &DataDir,
    places: &Places,
    backend: Backend,
) -> Result<Inventory, InspectError> {
    let mut inventory = inspect_data_files(dir, places, backend)?;
    let restore_marker = dir.restoring();
    let data = [dir.sqlite(), dir.redb(), dir.memory_snapshot()];
    match durable::exists(&restore_marker) {
        // A state machine exists, so the marker is only a leftover: the restore was killed right
        // after its commit point, or an operator has put data in place.
        true if data.iter().any(|path| durable::exists(path)) => {
            inventory.leftovers.push(restore_marker)
        }
        exists => inventory.restoring = exists,
    }
    Ok(inventory)
}

fn inspect_data_files(
    dir: &DataDir,
    places: &Places,
    backend: Backend,
) -> Result<Inventory, InspectError> {
    let mut inventory = Inventory {
        log: identify_log(&dir.raft_log())?,
        ..Inventory::default()
    };
    if backend == Backend::Memory {
        inventory.leftovers = existing(dir.possible_leftovers_of_memory_engine())?;
        return Ok(inventory);
    }
    inventory.leftovers = existing(dir.possible_leftovers())?;
    if let Some(redb) = &places.redb
        && let Some(metadata) = regular_file_metadata(redb)?
    {
        inventory.redb = Some(RedbFile {
            identity: identify_redb(redb)?,
            linked: metadata.nlink() > 1,
        });
    }
    // Check the companions here: SQLite would only report that it cannot open the database.
    for companion in names::sqlite_companions(&places.sqlite) {
        regular_file_metadata(&companion)?;
    }
    durable::require_plain_companions(&places.sqlite)
        .map_err(|(path, source)| InspectError::Stat { path, source })?;
    if regular_file_metadata(&places.sqlite)?.is_some() {
        // If redb is configured and both files exist, the start is refused as an unfinished
        // rollback. Errors of the SQLite file are then ignored, so that the refusal is reported.
        let ignore_errors = backend == Backend::Redb && inventory.redb.is_some();
        let backup = is_backup(&places.sqlite)?;
        let is_empty = || match is_empty(&places.sqlite) {
            Err(_) if ignore_errors => Ok(false),
            result => result,
        };
        if inventory.redb.is_some() && !backup && is_empty()? {
            // An earlier start found no data and created this empty database. The redb state
            // machine was put back later. So the database is a leftover.
            inventory.leftovers.extend(files_of(&places.sqlite)?);
            return Ok(inventory);
        }
        // Companion files beside a backup do not belong to it, and must not be read with it.
        let record = if backup {
            None
        } else {
            match newest_record(&places.sqlite, backend) {
                Err(_) if ignore_errors => None,
                result => result?,
            }
        };
        inventory.sqlite = Some(SqliteFile { record, backup });
    } else {
        inventory.orphans = existing(names::sqlite_companions(&places.sqlite))?;
    }
    Ok(inventory)
}

/// The existing files of `database`, in the order in which to remove them. The database itself is last,
/// because a start refuses a write-ahead log without its database.
pub(crate) fn files_of(database: &Path) -> Result<Vec<PathBuf>, InspectError> {
    existing(names::with_companions(database).into_iter().rev())
}

/// Whether the SQLite database `path` holds nothing, and may be removed.
pub(crate) fn is_empty(path: &Path) -> Result<bool, InspectError> {
    Ok(is_blank(path) || is_unused(path)?)
}

pub(crate) fn identify_log(path: &Path) -> Result<Option<Identity>, InspectError> {
    regular_file_metadata(path)?
        .map(|_| identify_redb(path))
        .transpose()
}

fn identify_redb(path: &Path) -> Result<Identity, InspectError> {
    let (_, identity) = identify(path)?;
    match identity.kind {
        FileKind::Redb => Ok(identity),
        _ => Err(InspectError::Redb(SourceError::SqliteForRedb(
            path.to_owned(),
        ))),
    }
}

/// The `paths` that exist.
fn existing(paths: impl IntoIterator<Item = PathBuf>) -> Result<Vec<PathBuf>, InspectError> {
    let mut found = Vec::new();
    for path in paths {
        if metadata_if_exists(&path)?.is_some() {
            found.push(path);
        }
    }
    Ok(found)
}

/// Reads the newest migration record. A record that does not parse comes from a later release and
/// is ignored: the database is then treated like one that no migration made.
///
/// An unfinished transaction is rolled back first, but only if `backend` is SQLite. For another
/// backend, such a database is left unchanged, and the result is `None`.
fn newest_record(path: &Path, backend: Backend) -> Result<Option<Record>, InspectError> {
    if durable::metadata(path).is_ok_and(|metadata| metadata.len() == 0) {
        return Err(OpenError::Empty(path.to_owned()).into());
    }
    let journal = hot_journal(path).map_err(|source| stat_error(path, source))?;
    if journal.is_some() {
        if backend != Backend::Sqlite {
            return Ok(None);
        }
        sqlite::recover(path)?;
    }
    let text = SqliteReader::open(path)?.newest_record()?;
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()))
}

/// Whether the state machine `path` has no rows, no metadata and no migration record. False if that
/// is unknown: the file has length 0, or has an unfinished transaction.
fn is_unused(path: &Path) -> Result<bool, InspectError> {
    let has_journal = hot_journal(path).is_ok_and(|journal| journal.is_some());
    if has_journal || durable::metadata(path).is_ok_and(|metadata| metadata.len() == 0) {
        return Ok(false);
    }
    let database = SqliteReader::open(path)?;
    Ok(database.meta()?.is_empty() && database.newest_record()?.is_none() && database.rows()? == 0)
}

/// Whether `path` looks like the file that the `sqlite3` shell leaves when it is given a database that
/// does not exist: the file is empty or has no table, and its write-ahead log and journal are empty or
/// missing.
fn is_blank(path: &Path) -> bool {
    let [wal, _, journal] = names::sqlite_companions(path);
    let has_bytes = |path| durable::metadata(path).is_ok_and(|metadata| metadata.len() > 0);
    let mut start = Vec::new();
    let read = durable::open(path).and_then(|file| file.take(105).read_to_end(&mut start));
    // The schema follows the header of 100 bytes: here a leaf page without cells
    // (https://sqlite.org/fileformat2.html#b_tree_pages).
    let has_no_table =
        start.starts_with(b"SQLite format 3") && start.get(100..) == Some(&[13, 0, 0, 0, 0]);
    read.is_ok_and(|length| length == 0 || has_no_table) && !has_bytes(&wal) && !has_bytes(&journal)
}

fn is_backup(path: &Path) -> Result<bool, InspectError> {
    let marked = durable::open(path).and_then(|file| sqlite::backup::is_marked(&file));
    marked.map_err(|source| stat_error(path, source))
}

fn metadata_if_exists(path: &Path) -> Result<Option<std::fs::Metadata>, InspectError> {
    match durable::metadata(path) {
        Ok(metadata) => Ok(Some(metadata)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(stat_error(path, source)),
    }
}

fn regular_file_metadata(path: &Path) -> Result<Option<std::fs::Metadata>, InspectError> {
    match metadata_if_exists(path)? {
        Some(metadata) if !metadata.is_file() => Err(InspectError::NotRegular(path.to_owned())),
        metadata => Ok(metadata),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_database_that_was_cut_off_or_has_a_hot_journal_does_not_count_as_unused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        std::fs::write(&path, "").unwrap();
        assert!(!is_unused(&path).unwrap());
        let database = rusqlite::Connection::open(&path).unwrap();
        database.execute_batch(sqlite::SCHEMA).unwrap();
        drop(database);
        assert!(is_unused(&path).unwrap());
        std::fs::write(names::with_suffix(&path, "-journal"), "hot").unwrap();
        assert!(!is_unused(&path).unwrap());
    }

    /// A start made the database in an empty directory, before the legacy file was put back.
    #[test]
    fn an_unused_database_beside_a_legacy_state_machine_is_a_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        drop(redb2::Database::create(data.redb()).unwrap());
        let database = rusqlite::Connection::open(data.sqlite()).unwrap();
        database.execute_batch(sqlite::SCHEMA).unwrap();
        drop(database);
        let found = inspect_at(&data, &Places::usual(&data), Backend::Sqlite).unwrap();
        assert!(found.sqlite.is_none(), "{found:?}");
        assert_eq!(found.leftovers, [data.sqlite()]);
    }
}
