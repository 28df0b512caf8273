//! Reads a SQLite state machine without changing it or the files beside it. `check` verifies the file's
//! integrity. To read the pairs in key order, `direct` is the fast way for a file that fits into memory, and
//! `sort` for a larger one.
//!
//! A write-ahead log (WAL) that a killed node left is part of the data, so `immutable=1`, which
//! ignores it, would lose writes. If there is no WAL, `immutable=1` keeps SQLite from creating one.
//!
//! If there is a WAL, SQLite opens the database read-only, and does not checkpoint on close.
//! Exclusive locking mode makes SQLite keep the WAL's index in memory instead of in `-shm`. A VFS
//! without locks keeps SQLite from really taking that lock.
//!
//! In both cases SQLite takes no lock. Instead, `datafile` takes the
//! shared lock that a SQLite reader normally holds. A rollback journal that a killed program left
//! cannot be replayed without writing to the database, so such a source is refused
//! ([`hot_journal`]).

mod check;
mod direct;
mod sort;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};

use self::direct::DirectScan;
use super::schema::Roots;
use super::tree_check::TreeCheck;
use super::vfs::{vfs, vfs_without_locks};
use super::{OpenError, schema, wal_matches_database};
use crate::rows::sink::{IdempotentSink, RowSink, StopScan};
use crate::sqlite;
use aspen_base::fs::{durable, names, shell_quote};
use aspen_base::model::checksum::RowSum;
use aspen_base::model::digest::RowsDigest;
use aspen_base::model::expiry::Expiries;
use aspen_base::os::exit::Exit;
use aspen_base::os::system_resources::memory;

/// How every source is opened.
const READ_ONLY: OpenFlags =
    OpenFlags::SQLITE_OPEN_READ_ONLY.union(OpenFlags::SQLITE_OPEN_NO_MUTEX);

/// The memory in which a direct scan keeps pages that it needs again: by default, and at most.
const KEPT_BYTES: u64 = 2 << 20;
const MAX_KEPT_BYTES: u64 = 128 << 20;

/// Receives rows with their row IDs; an error ends the scan.
type TableSink<'a> = &'a mut dyn FnMut(i64, &str, &str) -> Result<(), StopScan>;

/// Why a SQLite source cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SqliteError {
    /// SQLite fails.
    #[error("cannot read {}", path.display())]
    Read {
        /// The database.
        path: PathBuf,
        /// SQLite's reason.
        source: rusqlite::Error,
    },
    /// A key or a value is not text; no release writes such a row. The message omits the key, since
    /// the text log and the journal must not hold keys.
    #[error(
        "{} is corrupt: the {column} in row {row} of state_machine_kv is {found} (to see the row: \
         {} {})",
        path.display(),
        shell_quote::sqlite3(path),
        shell_quote::word(&format!(
            "SELECT quote(key), quote(value) FROM state_machine_kv WHERE rowid = {row}"
        ))
    )]
    Row {
        /// The database.
        path: PathBuf,
        /// The row ID.
        row: i64,
        /// `key` or `value`.
        column: &'static str,
        /// What is wrong with the column, such as `NULL, not text`.
        found: &'static str,
    },
}

impl SqliteError {
    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        use rusqlite::ErrorCode::{CannotOpen, DiskFull, OutOfMemory, SystemIoFailure};
        match self {
            Self::Read { source, .. } => match source.sqlite_error_code() {
                Some(CannotOpen | DiskFull | OutOfMemory | SystemIoFailure) => Exit::Io,
                _ => Exit::Data,
            },
            Self::Row { .. } => Exit::Data,
        }
    }
}

/// A state machine opened for reading only.
#[derive(Debug)]
pub struct SqliteReader {
    path: PathBuf,
    connection: Connection,
    tree_check: TreeCheck,
    /// The number of rows, cached because counting them reads the whole index.
    rows: Cell<Option<u64>>,
    /// What the integrity check has found, if it has read the pairs in key order.
    checked_pairs: Cell<Option<(RowsDigest, RowSum)>>,
    /// Whether the file alone has all data: it has no write-ahead log, and is not in use.
    is_self_contained: bool,
    kept_bytes: u64,
}

impl SqliteReader {
    /// Opens `path`, which must be a state machine.
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        let failed = OpenError::sqlite(path);
        let has_wal = durable::exists(&wal_path(path));
        let opened = (|| {
            let connection = if has_wal {
                Connection::open_with_flags_and_vfs(resolved(path), READ_ONLY, vfs_without_locks())
            } else {
                open_without_wal(path)
            }?;
            sqlite::harden(&connection)?;
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
            connection.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
            // Detect a corrupt page when it is read, not by its later effects.
            connection.pragma_update(None, "cell_size_check", true)?;
            // All reads from here on see the same commit.
            connection.execute_batch("BEGIN")?;
            Ok(connection)
        })();
        let connection = opened.map_err(failed)?;
        require_matching_wal(&connection, path)?;
        schema::check(&connection, path)?;
        Ok(Self {
            is_self_contained: !has_wal,
            ..Self::from_transaction(connection, path, || false).map_err(failed)?
        })
    }

    /// Makes a reader from a `connection` to `path` that has begun a transaction. `should_stop` is called
    /// during each long statement, and interrupts the statement by returning true.
    pub fn from_transaction(
        mut connection: Connection,
        path: &Path,
        should_stop: impl FnMut() -> bool + Send + 'static,
    ) -> rusqlite::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            tree_check: TreeCheck::install(&mut connection, should_stop)?,
            connection,
            rows: Cell::default(),
            checked_pairs: Cell::default(),
            is_self_contained: false,
            kept_bytes: KEPT_BYTES,
        })
    }

    /// Lets a table whose rows are not in key order be read faster, with more memory.
    pub(crate) fn allow_more_memory(&mut self) {
        self.kept_bytes = (memory::total() / 16).min(MAX_KEPT_BYTES);
    }

    /// The direct scan of the database, which is open as `file`. It reads at random, so the file must fit
    /// into memory.
    fn direct<'f>(&self, file: &'f File) -> Option<DirectScan<'f>> {
        if !self.is_self_contained || !memory::can_hold(self.bytes().ok()?) {
            return None;
        }
        let page_bytes = self
            .connection
            .pragma_query_value(None, "page_size", |row| row.get(0));
        let roots = Roots::read(&self.connection).ok()?;
        DirectScan::new(file, page_bytes.ok()?, roots, self.kept_bytes)
    }

    fn context<T>(&self, result: rusqlite::Result<T>) -> Result<T, SqliteError> {
        result.map_err(|source| SqliteError::Read {
            path: self.path.clone(),
            source,
        })
    }

    /// Bytes of all pages in use, including those in the write-ahead log.
    fn bytes(&self) -> Result<u64, SqliteError> {
        const BYTES: &str = "SELECT (page_count - freelist_count) * page_size \
             FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
        let bytes = self
            .connection
            .query_row(BYTES, [], |row| row.get::<_, i64>(0));
        self.context(bytes).map(i64::unsigned_abs)
    }

    pub fn rows(&self) -> Result<u64, SqliteError> {
        if let Some(rows) = self.rows.get() {
            return Ok(rows);
        }
        let rows = self.context(sqlite::count_pairs(&self.connection))?;
        self.rows.set(Some(rows));
        Ok(rows)
    }

    pub(crate) fn checked_pairs(&self) -> Option<(RowsDigest, RowSum)> {
        self.checked_pairs.get()
    }

    pub fn meta(&self) -> Result<BTreeMap<String, Vec<u8>>, SqliteError> {
        self.context(sqlite::metadata(&self.connection))
    }

    /// The newest migration record, if this file has one.
    pub(crate) fn newest_record(&self) -> Result<Option<String>, SqliteError> {
        const NEWEST: &str =
            "SELECT record FROM aspen_migrations ORDER BY completed_at DESC, id DESC LIMIT 1";
        if !self.context(sqlite::has_table(&self.connection, sqlite::MIGRATIONS))? {
            return Ok(None);
        }
        let newest = self.connection.query_row(NEWEST, [], |row| row.get(0));
        self.context(newest.optional())
    }

    /// Hands every row to `sink`, in key order. This may need random reads, which are slow for a
    /// large file.
    pub fn scan(&self, sink: RowSink<'_>) -> Result<(), SqliteError> {
        const BY_KEY: &str = "SELECT key, value, rowid FROM state_machine_kv ORDER BY key";
        self.select(BY_KEY, &mut |_, key, value| sink(key, value))
    }

    /// Like `scan`, and faster. The database is open as `file`. If SQLite has to take over from the direct
    /// scan, which would have compared the table with its index, `before_sqlite` runs first.
    pub(crate) fn scan_file<E: From<SqliteError>>(
        &self,
        file: &File,
        before_sqlite: impl FnOnce() -> Result<(), E>,
        sink: RowSink<'_>,
    ) -> Result<(), E> {
        let (mut done, mut has_ended) = (0_u64, false);
        let mut counted = |key: &str, value: &str| {
            done += 1;
            sink(key, value).inspect_err(|_| has_ended = true)
        };
        if self
            .direct(file)
            .and_then(|it| it.run(&mut counted))
            .is_some()
        {
            self.rows.set(Some(done));
            return Ok(());
        }
        if has_ended {
            return Ok(());
        }
        before_sqlite()?;
        let mut position = 0;
        Ok(self.scan(&mut |key, value| {
            position += 1;
            if position > done {
                sink(key, value)
            } else {
                Ok(())
            }
        })?)
    }

    /// Hands every row to `sink` with its row ID, in table order, which is roughly the order of the file.
    fn scan_table(&self, sink: TableSink<'_>) -> Result<(), SqliteError> {
        const TABLE: &str = "SELECT key, value, rowid FROM state_machine_kv NOT INDEXED";
        self.select(TABLE, sink)
    }

    /// Like `scan_table`, from the last row to the first.
    fn scan_table_backwards(&self, sink: TableSink<'_>) -> Result<(), SqliteError> {
        const TABLE: &str =
            "SELECT key, value, rowid FROM state_machine_kv NOT INDEXED ORDER BY rowid DESC";
        self.select(TABLE, sink)
    }

    /// Hands every key to `sink` with its row ID and no value, in key order. SQLite reads only the index.
    fn scan_index(&self, sink: TableSink<'_>) -> Result<(), SqliteError> {
        const INDEX: &str = "SELECT key, '', rowid FROM state_machine_kv \
             INDEXED BY sqlite_autoindex_state_machine_kv_1 ORDER BY key";
        self.select(INDEX, sink)
    }

    fn select(&self, select: &str, sink: TableSink<'_>) -> Result<(), SqliteError> {
        let mut select = self.context(self.connection.prepare(select))?;
        let mut rows = self.context(select.query([]))?;
        while let Some(row) = self.context(rows.next())? {
            let row_id: i64 = self.context(row.get(2))?;
            let text_in = |index: usize, column: &'static str| {
                text(self.context(row.get_ref(index))?).map_err(|found| SqliteError::Row {
                    path: self.path.clone(),
                    row: row_id,
                    column,
                    found,
                })
            };
            if sink(row_id, text_in(0, "key")?, text_in(1, "value")?).is_err() {
                break;
            }
        }
        Ok(())
    }

    pub fn expiries(&self) -> Result<Expiries, SqliteError> {
        self.context(sqlite::expiry::read_all(&self.connection))
    }

    pub fn scan_idempotency(&self, sink: IdempotentSink<'_>) -> Result<(), SqliteError> {
        self.context(sqlite::scan_idempotency(&self.connection, sink))
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<String>, SqliteError> {
        self.context(sqlite::value_of(&self.connection, key))
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(crate) fn interrupter(&self) -> rusqlite::InterruptHandle {
        self.connection.get_interrupt_handle()
    }
}

/// Fails if the WAL does not continue this database, for example because an older copy of one of
/// them was put back. Compares numbers of applied entries: see [`wal_matches_database`].
fn require_matching_wal(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    let [wal, shm, _] = names::sqlite_companions(&resolved(path));
    let at_wal_start = match durable::open(&wal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.and_then(|file| wal_matches_database::count_at_wal_start(&file)),
    };
    let at_wal_start = at_wal_start.map_err(|source| OpenError::File {
        path: wal.clone(),
        source,
    })?;
    let without_wal = open_without_wal(path).map_err(OpenError::sqlite(path))?;
    let counts = (
        wal_matches_database::count_seen_by(&without_wal),
        wal_matches_database::count_seen_by(connection),
    );
    // If the number of applied entries cannot be read, skip the comparison. An intact database may
    // look truncated without its WAL, and real corruption is found later.
    if let (Ok(in_database), Ok(with_wal)) = counts
        && !wal_matches_database::belong_together(at_wal_start, in_database, with_wal)
    {
        return Err(OpenError::MismatchedWal {
            path: path.to_owned(),
            wal,
            shm,
        });
    }
    Ok(())
}

/// Opens the database as if it had no write-ahead log.
fn open_without_wal(path: &Path) -> rusqlite::Result<Connection> {
    let flags = READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags_and_vfs(immutable_uri(path), flags, vfs())?;
    sqlite::harden(&connection)?;
    Ok(connection)
}

/// The fingerprint of a SQLite database. The file has no checksum of its content, so this is a hash
/// of the lengths and modification times of the database and its write-ahead log.
pub(crate) fn fingerprint(path: &Path, metadata: &std::fs::Metadata) -> String {
    use std::os::unix::fs::MetadataExt as _;
    let wal = durable::metadata(&wal_path(path)).ok();
    // A program that only reads may create an empty WAL. That must not change the fingerprint.
    let wal = wal.filter(|wal| wal.len() > 0);
    let mut identity = Vec::new();
    for metadata in [Some(metadata.clone()), wal].into_iter().flatten() {
        identity.extend_from_slice(&metadata.len().to_le_bytes());
        identity.extend_from_slice(&metadata.mtime().to_le_bytes());
        identity.extend_from_slice(&metadata.mtime_nsec().to_le_bytes());
    }
    format!("sqlite-{:032x}", xxhash_rust::xxh3::xxh3_128(&identity))
}

/// The path of the write-ahead log of the database `path`, whether or not that file exists.
pub(crate) fn wal_path(path: &Path) -> PathBuf {
    let [wal, ..] = names::sqlite_companions(&resolved(path));
    wal
}

/// The rollback journal of `path`, if a program that was killed in a transaction left it there. A
/// journal that is empty, or begins with a zero, is not hot
/// (<https://sqlite.org/lockingv3.html#hot_journals>).
pub(crate) fn hot_journal(path: &Path) -> io::Result<Option<PathBuf>> {
    let [_, _, journal] = names::sqlite_companions(&resolved(path));
    let mut first = [0];
    match durable::open(&journal).and_then(|mut file| file.read(&mut first)) {
        Ok(read) => Ok((read == 1 && first != [0]).then_some(journal)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The path, with the symbolic links in its directory resolved. The last component is not followed:
/// opening the source has shown that it is no link. Returns `path` if resolving fails.
fn resolved(path: &Path) -> PathBuf {
    let dir = durable::resolved_dir(durable::parent(path));
    match (dir, path.file_name()) {
        (Ok(dir), Some(name)) => dir.join(name),
        _ => path.to_owned(),
    }
}

/// The text in a column, or what is wrong with the column.
fn text(column: ValueRef<'_>) -> Result<&str, &'static str> {
    match column {
        ValueRef::Text(bytes) => std::str::from_utf8(bytes).map_err(|_| "not valid UTF-8"),
        ValueRef::Null => Err("NULL, not text"),
        ValueRef::Blob(_) => Err("a BLOB, not text"),
        ValueRef::Integer(_) | ValueRef::Real(_) => Err("a number, not text"),
    }
}

/// `path` as a URI (<https://sqlite.org/uri.html>) that declares the file immutable.
fn immutable_uri(path: &Path) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');
    let path = resolved(path);
    let escaped = percent_encode(path.as_os_str().as_bytes(), ESCAPED);
    format!("file:{escaped}?immutable=1")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the message advised a restore, the operator would lose writes although the file is
    /// intact.
    #[test]
    fn a_lack_of_memory_is_not_reported_as_corruption() {
        let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_NOMEM);
        let failure = || {
            (
                "state-machine.db".into(),
                rusqlite::Error::SqliteFailure(code, None),
            )
        };
        let (path, source) = failure();
        let message = OpenError::Sqlite { path, source }.to_string();
        assert!(
            message.contains("memory") && !message.contains("backup"),
            "{message}"
        );
        let (path, source) = failure();
        assert_eq!(SqliteError::Read { path, source }.exit(), Exit::Io);
    }
}
