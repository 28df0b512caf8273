//! Everything that knows SQLite's file: the schema, and how a state machine is opened, read, built and
//! salvaged.
//!
//! This file defines the tables and opens connections. Aspen's connections to a state machine go through
//! its own VFS, which maintains the checksum of each page in a file that has page checksums. Most work is
//! done in SQL, but three tasks use the file format directly: `build` writes b-tree pages itself and `read`
//! scans them, both for speed, and `salvage` reads pages itself, because SQLite gives up at the first
//! corruption. The backend that serves requests is in `store::sqlite`.
//!
//! - `schema`: refuses a file that has objects which no release has made.
//! - `expiry`, `migration_record`: the table of TTLs, and the table of migration records.
//! - `backup`: marks a file as a backup, and stores the summary of its contents.
//! - `read`: reads and checks a source without changing any of its files.
//! - `build`: makes a new file from a stream of rows, and verifies the file.
//! - `tree_check`: runs SQLite's check of the b-trees in one pass over the file.
//! - `wal_matches_database`: detects a write-ahead log that belongs to another state of the database.
//! - `pages`, `trees`: read the pages and the b-trees of a corrupt file without SQLite.
//! - `salvage`: saves the rows of a corrupt file, and decides which of them are verified.
//! - `vfs`: file access below SQLite: page checksums, large reads and writes, and no symbolic links.
//! - `pair_spool`: a temporary sorted map of pairs that may be larger than memory.
//! - `replaced_pair`: lets a write tell which pair it has replaced.
//! - `row_errors`: converts SQLite's errors to the error types of `rows`.
//!
//! The three tables of [`SCHEMA`] are the same as in legacy nodes, so that old files and existing queries
//! in the `sqlite3` shell keep working. A file that a legacy node made lacks `aspen_migrations`,
//! `aspen_idempotency` and `aspen_expiry`.
//!
//! Table kind and page size were chosen by measuring bulk load and random single-row writes
//! (`benches/layout.rs`; reasons in `docs/internals/storage.md`): ordinary rowid tables, 4 KiB pages. A
//! write copies each page that it changes in full, first to the write-ahead log and later to the database.
//! So with 4 KiB pages a random put writes half as many bytes as with 8 KiB pages.

pub mod backup;
pub mod build;
pub mod expiry;
pub(crate) mod migration_record;
pub(crate) mod pages;
pub mod pair_spool;
pub mod read;
pub mod replaced_pair;
mod row_errors;
pub(crate) mod salvage;
pub mod schema;
pub(crate) mod tree_check;
pub(crate) mod trees;
pub mod vfs;
pub mod wal_matches_database;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::AccessFlags;
pub(crate) use rusqlite::InterruptHandle;
use rusqlite::config::DbConfig;
use rusqlite::types::{Type, ValueRef};
use rusqlite::{Connection, OpenFlags, OptionalExtension as _, ffi};

use self::vfs::checked_pages;
use aspen_base::fs::names::with_suffix;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::raft_metadata::MetadataSize;
use aspen_base::os::exit::Exit;
use aspen_base::os::system_resources::{Exhausted, remedy};

/// Keys and values.
pub const KV: &str = "state_machine_kv";
/// Raft metadata, as [`raft_metadata`](aspen_base::model::raft_metadata) encodes it.
pub const META: &str = "state_machine_meta";
/// Snapshots that a legacy node took. Aspen does not use them.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// One row for each migration that made this file.
pub const MIGRATIONS: &str = "aspen_migrations";
/// One row for each idempotent write that is remembered, by the index of its entry.
pub const IDEMPOTENCY: &str = "aspen_idempotency";

/// Bytes of a page in the files that Aspen makes, as in the files of legacy nodes.
pub const PAGE_BYTES: u32 = 4096;
/// Maximum bytes of a row (`SQLITE_MAX_LENGTH` as SQLite ships).
pub(crate) const MAX_ROW_BYTES: u64 = 1_000_000_000;
/// Bytes that a row may need in addition to its key and value.
pub(crate) const ROW_OVERHEAD_BYTES: u64 = 32;

/// The byte of the header that says how the file is written: with a rollback journal, or in WAL mode.
pub(crate) const WRITE_VERSION_AT: usize = 18;
pub(crate) const ROLLBACK_MODE: u8 = 1;
pub(crate) const WAL_MODE: u8 = 2;

/// How long a statement waits for another connection's lock: longer than any
/// checkpoint, shorter than a client's timeout.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Page cache of one connection.
const CACHE_KIB: i64 = 8 * 1024;

/// The statements that make a legacy node's tables.
pub const SCHEMA: &str = "\
CREATE TABLE state_machine_kv(key TEXT PRIMARY KEY, value TEXT NOT NULL);
CREATE TABLE state_machine_meta(key TEXT PRIMARY KEY, value BLOB NOT NULL);
CREATE TABLE snapshots(id TEXT PRIMARY KEY, data BLOB NOT NULL);";

/// The statement that makes the table of migration records.
pub const MIGRATIONS_SCHEMA: &str = "\
CREATE TABLE IF NOT EXISTS aspen_migrations(
  id TEXT PRIMARY KEY,
  completed_at TEXT NOT NULL,
  source_fingerprint TEXT NOT NULL,
  record TEXT NOT NULL
);";

/// The statement that makes the table of idempotent writes. A new file gets the table at once; a file that
/// lacks the table gets it at the first idempotent write.
pub const IDEMPOTENCY_SCHEMA: &str = "\
CREATE TABLE IF NOT EXISTS aspen_idempotency(
  log_index INTEGER PRIMARY KEY,
  key TEXT NOT NULL UNIQUE,
  record BLOB NOT NULL
);";

/// Searches the index for a key, as a get does, but does not read its row.
pub(crate) const SEARCH_INDEX: &str = "SELECT rowid FROM state_machine_kv \
     INDEXED BY sqlite_autoindex_state_machine_kv_1 WHERE key = ?1";

/// What a message says in place of a remedy for [`OpenError::Foreign`].
pub const SCHEMA_CORRUPT: &str = "the file is corrupt";

/// A state machine file that cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file is missing, is not a regular file, or its permissions deny access.
    #[error("Failed to open SQLite database {}; {}", path.display(), remedy(source, "check that it exists and that this user may read and write it and its directory (ls -l)"))]
    File {
        /// The database.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// The file has lost all its bytes.
    #[error("Failed to open SQLite database {}: the file is empty", .0.display())]
    Empty(PathBuf),
    /// SQLite refuses the file.
    #[error("Failed to open SQLite database {}; {}", path.display(), advice(path, source))]
    Sqlite {
        /// The database.
        path: PathBuf,
        /// SQLite's reason.
        source: rusqlite::Error,
    },
    /// The write-ahead log belongs to an older or newer state of the database.
    #[error(
        "{} belongs to another state of {}: an older copy was put back, or the two files were copied at \
         different times. Together they would mix old and new values. Put back the database that the \
         write-ahead log belongs to. Or, to continue with the present database: mv -n {} {} && \
         rm -f {}; a node then replays the missing entries from its Raft log, or reports that it cannot",
        wal.display(),
        path.display(),
        shell_quote::path(wal),
        shell_quote::path(&durable::unused_name(with_suffix(wal, ".set-aside"))),
        shell_quote::path(shm)
    )]
    MismatchedWal {
        /// The database.
        path: PathBuf,
        /// The write-ahead log.
        wal: PathBuf,
        /// The index of the write-ahead log.
        shm: PathBuf,
    },
    /// A database, but not of a state machine.
    #[error("Failed to open SQLite database {}: it has no table {table}, so it is no Aspen state machine", path.display())]
    NoTable {
        /// The database.
        path: PathBuf,
        /// The table that is missing.
        table: &'static str,
    },
    /// A state machine whose schema has an object that no release of Aspen creates.
    #[error("Failed to open SQLite database {}: it holds {found}, which no release of Aspen wrote; {}", path.display(), remedy.as_deref().unwrap_or(SCHEMA_CORRUPT))]
    Foreign {
        /// The database.
        path: PathBuf,
        /// The unexpected object.
        found: String,
        /// What to do about it. `None` if no program can have added the object, so the file is corrupt.
        remedy: Option<String>,
    },
}

/// What to do about a file that SQLite refuses.
fn advice(path: &Path, error: &rusqlite::Error) -> &'static str {
    if is_full(error) {
        return Exhausted::last_sqlite_shortage().remedy();
    }
    if error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_SHMMAP) {
        return "its file system cannot map files into the memory of several processes: move the data \
                directory to a local one, such as ext4 or XFS";
    }
    use rusqlite::ErrorCode::{
        CannotOpen, DatabaseBusy, DatabaseLocked, FileLockingProtocolFailed, OutOfMemory,
        PermissionDenied, ReadOnly, SystemIoFailure,
    };
    match error.sqlite_error_code() {
        Some(CannotOpen) if durable::free_inodes(durable::parent(path)) == Some(0) => {
            "no inodes are left on the disk (df -i): remove some files"
        }
        Some(PermissionDenied | ReadOnly | CannotOpen) => {
            "check that this user may read and write it and its directory (ls -l)"
        }
        Some(DatabaseBusy | DatabaseLocked | FileLockingProtocolFailed) => {
            "another process uses it: stop that process, then try again"
        }
        Some(SystemIoFailure) => "check the disk and the space on it (df -h)",
        Some(OutOfMemory) => Exhausted::Memory.remedy(),
        _ => "the file is corrupt or not a database",
    }
}

/// Whether the error means a lack of space of any kind: see [`aspen_base::os::system_resources`].
#[must_use]
pub fn is_full(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        match error.extended_code.get() {
            // The write-ahead log's index (`-shm`) has its own error code for a full disk.
            ffi::SQLITE_IOERR_SHMSIZE => true,
            ffi::SQLITE_CANTOPEN | ffi::SQLITE_IOERR_SHMOPEN | ffi::SQLITE_IOERR_TRUNCATE => {
                Exhausted::sqlite_resize_lacked_space()
            }
            _ => error.code == rusqlite::ErrorCode::DiskFull,
        }
    })
}

/// Parts of SQLite's error messages that show a corrupt schema. The node's statements never change, so if a
/// statement fails with one of these messages, the file's schema must have changed.
const SCHEMA_ERRORS: [&str; 6] = [
    "no such table",
    "no such column",
    "no such index",
    "has no column",
    "ON CONFLICT clause",
    "unsupported file format",
];

/// Whether the error means that the file does not hold what a node has written.
pub fn shows_corruption(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{
        FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType, Utf8Error,
    };
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase, TooBig};
    let has_wrong_value = matches!(
        error,
        FromSqlConversionFailure(..)
            | IntegralValueOutOfRange(..)
            | InvalidColumnType(..)
            | Utf8Error(..)
    );
    let has_wrong_page = matches!(
        error.sqlite_error_code(),
        Some(DatabaseCorrupt | NotADatabase | TooBig)
    );
    let has_wrong_checksum = error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_DATA);
    let cause = error.to_string();
    let has_wrong_schema = SCHEMA_ERRORS.iter().any(|it| cause.contains(it));
    has_wrong_value || has_wrong_page || has_wrong_checksum || has_wrong_schema
}

/// Turns a corruption error into an I/O error if the disk has failed a read: SQLite reports such a failure
/// as a corrupt file. Call this on the thread that got the `error`.
pub fn with_true_cause(error: rusqlite::Error) -> rusqlite::Error {
    let has_failed_read = vfs::take_failed_read();
    if has_failed_read && error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseCorrupt) {
        let message = "the disk cannot read a page".to_owned();
        return rusqlite::Error::SqliteFailure(
            ffi::Error::new(ffi::SQLITE_IOERR_READ),
            Some(message),
        );
    }
    error
}

impl OpenError {
    /// The database.
    pub fn path(&self) -> &Path {
        match self {
            Self::File { path, .. }
            | Self::Empty(path)
            | Self::Sqlite { path, .. }
            | Self::MismatchedWal { path, .. }
            | Self::NoTable { path, .. }
            | Self::Foreign { path, .. } => path,
        }
    }

    /// Adds the file to a SQLite error.
    pub(crate) fn sqlite(path: &Path) -> impl Fn(rusqlite::Error) -> Self + Copy {
        move |source| Self::Sqlite {
            path: path.to_owned(),
            source,
        }
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::File { source, .. } => Exit::of_io(source),
            Self::Sqlite { source, .. } => match source.sqlite_error_code() {
                Some(rusqlite::ErrorCode::PermissionDenied | rusqlite::ErrorCode::ReadOnly) => {
                    Exit::Permission
                }
                Some(rusqlite::ErrorCode::DatabaseBusy | rusqlite::ErrorCode::DatabaseLocked) => {
                    Exit::TemporaryFailure
                }
                _ if shows_corruption(source) => Exit::Data,
                _ => Exit::Io,
            },
            Self::Empty(_)
            | Self::MismatchedWal { .. }
            | Self::NoTable { .. }
            | Self::Foreign { .. } => Exit::Data,
        }
    }
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A connection that writes or checkpoints.
    Write,
    /// A read-only connection.
    Read,
}

/// Opens a state machine as the node does. The file must exist and have its tables.
///
/// # Errors
/// When the file is missing, empty, inaccessible, corrupt or not a state machine.
pub fn open(path: &Path, access: Access) -> Result<Connection, OpenError> {
    let file = |source| OpenError::File {
        path: path.to_owned(),
        source,
    };
    // SQLite says only "unable to open"; the operating system says why. SQLite also treats an empty
    // file as an empty database, which here would mean lost data. Nor does it report that a link or
    // a pipe has replaced the file. The checks use the path: opening and closing the file here
    // would drop every lock that this process's connections hold on it
    // (<https://sqlite.org/howtocorrupt.html>).
    let wanted = match access {
        Access::Write => AccessFlags::R_OK | AccessFlags::W_OK,
        Access::Read => AccessFlags::R_OK,
    };
    let length = durable::require_file(path).map_err(file)?.len();
    nix::unistd::access(path, wanted).map_err(|errno| file(errno.into()))?;
    if length == 0 {
        return Err(OpenError::Empty(path.to_owned()));
    }
    let mode = match access {
        Access::Write => OpenFlags::SQLITE_OPEN_READ_WRITE,
        Access::Read => OpenFlags::SQLITE_OPEN_READ_ONLY,
    };
    let sqlite = OpenError::sqlite(path);
    let connection = connect(path, mode).map_err(sqlite)?;
    configure(&connection, access).map_err(sqlite)?;
    require_tables(&connection, path)?;
    Ok(connection)
}

/// Opens a database through Aspen's VFS, and [hardens](harden) the connection. All connections are opened
/// here, except those of `read`, which need a VFS without locks or a URI with parameters, and that of
/// `pair_spool`.
pub fn connect(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(file_name(path), flags, vfs::vfs())?;
    harden(&connection)?;
    replaced_pair::define_function(&connection)?;
    Ok(connection)
}

/// Makes `path` absolute. Otherwise SQLite would read `file:x.db` as a URI, and `:memory:` as an
/// in-memory database.
#[must_use]
pub fn file_name(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| Path::new(".").join(path))
}

/// Keeps SQLite from running triggers, views and other code in an untrusted file
/// (<https://sqlite.org/security.html>).
pub(crate) fn harden(connection: &Connection) -> rusqlite::Result<()> {
    for (setting, on) in [
        (DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true),
        (DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false),
        (DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false),
        (DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW, false),
    ] {
        connection.set_db_config(setting, on)?;
    }
    Ok(())
}

/// Turns off the rollback journal of a file that is still being built. Defensive mode forbids this
/// change, so it is suspended for the one statement.
pub fn without_journal(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    connection.pragma_update(None, "journal_mode", "OFF")?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    Ok(())
}

/// Lets SQLite roll back the transaction that a killed program left open in `path`. Any program
/// that opens the database for writing does the same.
pub(crate) fn recover(path: &Path) -> Result<(), OpenError> {
    let recovered = (|| {
        let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        let count = "SELECT count(*) FROM sqlite_schema";
        connection.query_row(count, [], |_| Ok(()))?;
        connection.close().map_err(|(_, error)| error)
    })();
    recovered.map_err(OpenError::sqlite(path))
}

fn configure(connection: &Connection, access: Access) -> rusqlite::Result<()> {
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
    if access == Access::Write {
        checked_pages::write_checksums(connection)?;
        connection.pragma_update(None, "journal_mode", "WAL")?;
        checked_pages::write_checksums(connection)?;
        connection.pragma_update(None, "synchronous", "FULL")?;
    }
    Ok(())
}

/// Fails unless the tables of a state machine are there.
pub(crate) fn require_tables(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    for table in [KV, META] {
        let found = has_table(connection, table).map_err(OpenError::sqlite(path))?;
        if !found {
            return Err(OpenError::NoTable {
                path: path.to_owned(),
                table,
            });
        }
    }
    Ok(())
}

/// Whether a table exists.
pub fn has_table(connection: &Connection, table: &str) -> rusqlite::Result<bool> {
    connection
        .prepare_cached("SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name = ?1")?
        .query_row([table], |row| row.get::<_, i64>(0))
        .map(|n| n > 0)
}

/// Counts the pairs. SQLite reads the whole index of keys to do so.
pub(crate) fn count_pairs(connection: &Connection) -> rusqlite::Result<u64> {
    const COUNT: &str = "SELECT count(*) FROM state_machine_kv";
    connection.query_row(COUNT, [], |row| row.get(0).map(i64::unsigned_abs))
}

/// The value of one key.
pub fn value_of(connection: &Connection, key: &str) -> rusqlite::Result<Option<String>> {
    connection
        .prepare_cached("SELECT value FROM state_machine_kv WHERE key = ?1")?
        .query_row([key], |row| row.get(0))
        .optional()
}

/// All metadata records, as they are in one commit.
///
/// # Errors
/// When the table cannot be read, or is larger than any node makes it.
pub fn metadata(connection: &Connection) -> rusqlite::Result<BTreeMap<String, Vec<u8>>> {
    let mut select = connection.prepare_cached("SELECT key, value FROM state_machine_meta")?;
    let mut size = MetadataSize::default();
    let rows = select.query_map([], |row| {
        let bytes = |column: usize| match row.get_ref(column) {
            Ok(ValueRef::Text(bytes) | ValueRef::Blob(bytes)) => bytes.len(),
            _ => 0,
        };
        size.add(bytes(0) + bytes(1)).map_err(|error| {
            rusqlite::Error::FromSqlConversionFailure(1, Type::Blob, Box::new(error))
        })?;
        Ok((row.get(0)?, row.get(1)?))
    })?;
    rows.collect()
}

/// Passes every remembered idempotent write to `sink`, in the order of the Raft log: the index of
/// its entry, its idempotency key, its record. If `sink` fails, the scan ends and returns `Ok`: the
/// caller must keep that error itself.
///
/// # Errors
/// When the table cannot be read. A missing table is not an error.
pub(crate) fn scan_idempotency<E>(
    connection: &Connection,
    mut sink: impl FnMut(u64, &str, &[u8]) -> Result<(), E>,
) -> rusqlite::Result<()> {
    if !has_table(connection, IDEMPOTENCY)? {
        return Ok(());
    }
    let mut select = connection
        .prepare("SELECT log_index, key, record FROM aspen_idempotency ORDER BY log_index")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let index = row.get::<_, i64>(0)?.cast_unsigned();
        let (key, record) = (row.get_ref(1)?.as_str()?, row.get_ref(2)?.as_blob()?);
        if sink(index, key, record).is_err() {
            break;
        }
    }
    Ok(())
}

/// Converts a log index to SQLite's signed integer, bit for bit. A legacy node multiplies its index by 256
/// each time that it returns to its snapshot, so an index may exceed `i64::MAX`. The conversion keeps the
/// order of a table's rows, unless the table has indexes both below and above `i64::MAX`.
#[must_use]
pub fn log_index(index: u64) -> i64 {
    index.cast_signed()
}
