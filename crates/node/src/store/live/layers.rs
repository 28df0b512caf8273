//! Two layers that read as one state machine: the unchanging redb source, and on top of it the changes
//! that were applied after the source's last entry.
//!
//! The changes can outgrow memory, so they are in a scratch SQLite file. That file has the tables of a
//! state machine, and the value NULL is a tombstone. It is never synced and never reopened: each start
//! rebuilds it from the Raft log. Only pairs are looked up in the source. The records of idempotent
//! writes, whose number is bounded, and the TTLs are all copied into the scratch file.
//!
//! If the disk loses a write to the scratch file, the node can serve an old value until the switch. The
//! SQLite copy never reads that file, so the fault cannot reach the migrated data.

use std::ops::Bound;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};

use crate::store::apply::{self, Rows};
use crate::store::eviction::Recollection;
use crate::store::pagination::{self, Collector, Merger};
use crate::store::sqlite::pool::Pool;
use crate::store::sqlite::read::{GET, in_read_transaction, last_applied, recall};
use crate::store::sqlite::statements::Statements;
use crate::store::{Effect, PairPage, Query, QueryResult, Range, StorageError, discard_snapshot};
use aspen_base::fs::{durable, names};
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::{Expiries, Expiry};
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::{self, LogId};
use aspen_migration::datafile::reader::CheckedPairs;
use aspen_migration::migration::live::LiveSource;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::rows::sink::StopScan;
use aspen_migration::sqlite;
use aspen_migration::sqlite::expiry::{self, ExpiryTable};

/// Sets up the scratch file. WAL mode lets reads run during a write, and a rollback in that mode needs no
/// disk space.
const SETUP: &str = "\
PRAGMA synchronous = OFF;
PRAGMA journal_mode = WAL;
PRAGMA journal_size_limit = 8000000;
PRAGMA cache_size = -16384;
PRAGMA busy_timeout = 100;
CREATE TABLE state_machine_kv(key TEXT PRIMARY KEY, value TEXT);
CREATE TABLE state_machine_meta(key TEXT PRIMARY KEY, value BLOB NOT NULL);";
/// Overlapping reads keep SQLite from reusing the write-ahead log. Once the log is this long, the writer
/// waits for the readers and resets the log.
const LONG_WAL_BYTES: u64 = 32 << 20;
/// The number of read connections. It is small, because the SQLite copy's readers are open at the same
/// time, and the node has a budget of file descriptors.
const READERS: u32 = 4;

/// The redb source, and the connections to the scratch file at `path`.
pub(in crate::store) struct Layers {
    source: CheckedPairs,
    path: PathBuf,
    readers: Pool,
    writer: Mutex<Connection>,
}

/// Which layer has failed.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
enum LayerError {
    Source(#[from] SourceError),
    Changes(#[from] rusqlite::Error),
}

impl LayerError {
    fn into_storage(self, operation: &'static str, changes: &Path) -> StorageError {
        match self {
            Self::Source(error) => error.into(),
            Self::Changes(error) => StorageError::sqlite(operation, changes, error),
        }
    }
}

impl Layers {
    /// Makes the scratch file at `path`.
    pub(in crate::store) fn create(
        source: LiveSource,
        path: PathBuf,
    ) -> Result<Self, StorageError> {
        drop(durable::create_new(&path)?);
        let writer = set_up(&source, &path).map_err(|error| error.into_storage("make", &path))?;
        Ok(Self {
            source: source.pairs,
            readers: Pool::new(&path, READERS)?,
            writer: Mutex::new(writer),
            path,
        })
    }

    pub(in crate::store) fn recall(
        &self,
        key: &str,
        after: u64,
    ) -> Result<Recollection, StorageError> {
        self.readers.read(|changes| recall(changes, key, after))
    }

    pub(in crate::store) fn expiries(&self) -> Result<Expiries, StorageError> {
        self.readers.read(expiry::read_all)
    }

    pub(in crate::store) fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        let work = |changes: &Connection| -> Result<_, LayerError> {
            let expiries = ExpiryTable::of(changes)?;
            query.run(
                last_applied(changes)?,
                |keys| pagination::values(keys, |key| get(changes, &self.source, key)),
                |range| scan(changes, &self.source, range),
                |key| Ok(expiries.get(key)?),
            )
        };
        let in_one_view = |changes: &_| in_read_transaction(changes, || Ok(work(changes)));
        let read = self.readers.read(in_one_view)?;
        read.map_err(|error| error.into_storage("read", &self.path))
    }

    /// Applies all entries, or none.
    pub(in crate::store) fn apply(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        let applied = (|| {
            let mut writer = self.writer.lock();
            let changes = writer.transaction()?;
            let mut rows = LayeredRows {
                source: &self.source,
                changes: &changes,
                statements: Statements::prepare(&changes)?,
            };
            let outcomes = apply::apply(&mut rows, entries)?;
            drop(rows);
            set_last_applied(&changes, entries.last().map(|last| last.log_id))?;
            changes.commit()?;
            Ok(outcomes)
        })();
        applied.map_err(|error: LayerError| error.into_storage("write", &self.path))
    }

    /// Fails if another program has overwritten the source. Otherwise a retry of the migration would copy
    /// different data than the node serves.
    pub(in crate::store) fn require_own_source(&self) -> Result<(), StorageError> {
        if self.source.is_overwritten() {
            Err(StorageError::Overwritten(self.source.path.clone()))
        } else {
            Ok(())
        }
    }

    pub(in crate::store) fn shorten_wal(&self) {
        let [wal, ..] = names::sqlite_companions(&self.path);
        if durable::metadata(&wal).is_ok_and(|wal| wal.len() > LONG_WAL_BYTES) {
            // After a failure, the next batch tries again.
            let _ = (self.writer.lock()).pragma_update(None, "wal_checkpoint", "RESTART");
        }
    }

    /// Releases the source, and removes the scratch file. If the removal fails, the next start removes
    /// the file.
    pub(in crate::store) fn discard(self) {
        drop((self.readers, self.writer));
        let _ = discard_snapshot(&self.path);
    }
}

fn set_up(source: &LiveSource, path: &Path) -> Result<Connection, LayerError> {
    let mut writer = sqlite::connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // Without a checkpoint, closing is quick, so the connection may be dropped on any thread.
    writer.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    writer.execute_batch(SETUP)?;
    writer.execute_batch(sqlite::IDEMPOTENCY_SCHEMA)?;
    let changes = writer.transaction()?;
    let mut insert = changes.prepare("INSERT INTO aspen_idempotency VALUES (?1, ?2, ?3)")?;
    let mut inserted = Ok(0);
    source.source.scan_idempotency(&mut |index, key, record| {
        inserted = insert.execute((sqlite::log_index(index), key, record));
        StopScan::when(inserted.is_err())
    })?;
    inserted?;
    drop(insert);
    let metadata = source.source.metadata()?;
    expiry::insert_all(&changes, &metadata.expiries)?;
    set_last_applied(&changes, metadata.last_applied)?;
    changes.commit()?;
    Ok(writer)
}

fn set_last_applied(changes: &Connection, last: Option<LogId>) -> rusqlite::Result<()> {
    if last.is_some() {
        let record = raft_metadata::encode_last_applied(last)
            .map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
        let mut set = changes.prepare_cached("REPLACE INTO state_machine_meta VALUES (?1, ?2)")?;
        set.execute((raft_metadata::LAST_APPLIED, record))?;
    }
    Ok(())
}

fn get(
    changes: &Connection,
    source: &CheckedPairs,
    key: &str,
) -> Result<Option<String>, LayerError> {
    let mut select = changes.prepare_cached(GET)?;
    match select.query_row([key], |row| row.get(0)).optional()? {
        Some(value_or_tombstone) => Ok(value_or_tombstone),
        None => Ok(source.get(key)?),
    }
}

/// Merges the layers in key order.
fn scan(
    changes: &Connection,
    source: &CheckedPairs,
    range: &Range,
) -> Result<PairPage, LayerError> {
    let first = match Collector::start(range) {
        // Appending NUL gives the smallest string that is greater than `after`.
        Bound::Excluded(after) => format!("{after}\0"),
        _ => range.prefix.clone(),
    };
    let sql = "SELECT key, value FROM state_machine_kv WHERE key >= ?1 ORDER BY key";
    let mut select = changes.prepare_cached(sql)?;
    let changes = select.query_map([&first], |row| Ok((row.get::<_, String>(0)?, row.get(1)?)))?;
    let mut page = Merger::new(range, changes)?;
    let mut takes_more = Ok(true);
    let scanned = source.scan(&first, &mut |key, value| {
        takes_more = page.offer(Some((key, value)));
        StopScan::when(!matches!(takes_more, Ok(true)))
    });
    scanned.map_err(|error| source.locate(error, &first, &range.prefix))?;
    if takes_more? {
        page.offer(None)?;
    }
    Ok(page.finish())
}

/// The rows of both layers, inside a write transaction on the scratch file.
struct LayeredRows<'a> {
    source: &'a CheckedPairs,
    changes: &'a Connection,
    statements: Statements<'a>,
}

impl LayeredRows<'_> {
    /// `None` is a tombstone.
    fn write(&self, key: &str, value: Option<&str>) -> rusqlite::Result<()> {
        let sql = "INSERT INTO state_machine_kv VALUES (?1, ?2) \
                   ON CONFLICT (key) DO UPDATE SET value = excluded.value";
        self.changes.prepare_cached(sql)?.execute((key, value))?;
        Ok(())
    }
}

impl Rows for LayeredRows<'_> {
    type Error = LayerError;
    type Removed = ();

    fn get(&mut self, key: &str) -> Result<Option<String>, LayerError> {
        get(self.changes, self.source, key)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), LayerError> {
        Ok(self.write(key, Some(value))?)
    }

    fn delete(&mut self, key: &str) -> Result<Option<()>, LayerError> {
        Ok(self.get(key)?.map(|_| self.write(key, None)).transpose()?)
    }

    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, LayerError> {
        Ok(self.statements.expiry(key)?)
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), LayerError> {
        Ok(self.statements.set_expiry(key, expiry)?)
    }

    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, LayerError> {
        Ok(self.statements.find_record(key)?)
    }

    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, LayerError> {
        Ok(self.statements.newest()?)
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), LayerError> {
        Ok(self.statements.insert_record(index, key, record)?)
    }

    fn evict_records(&mut self, newest: &IdempotencyRecord) -> Result<(), LayerError> {
        self.statements.evict_records(newest)?;
        Ok(())
    }
}
