//! Making a SQLite copy as fast as it can be made.
//!
//! SQLite pulls the rows itself, by `INSERT ... SELECT` from a virtual table
//! over the [`Feed`] (`virtual_table`). This is a third faster than one statement for each row, and
//! eight times faster than such statements with SQLite's journal. The file needs no journal,
//! because it is temporary until it is complete, verified and durable.

mod verify;
mod virtual_table;

use std::ffi::c_int;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};

pub(crate) use self::verify::{verify, verify_sample};
use super::TargetError;
use crate::format::checksum::{CHECKSUM, RowSum};
use crate::format::sqlite;
use crate::fs::durable;
use crate::fs::sqlite_vfs::{checked_pages, with_large_writes};
use crate::os::throttle;
use crate::statefile::copy_rows::Feed;
use crate::statefile::reader::Metadata;

/// Page cache while the copy is made. Rows arrive in key order, so only the pages from the root to
/// the last leaf of each tree are needed again. A cache that is larger than the processor's
/// cache makes writing slower.
const BUILD_CACHE_KIB: i64 = 2 * 1024;
/// Bytes at the end of the file where SQLite may still have pages to write: twice its page cache.
pub(crate) const DIRTY_TAIL_BYTES: u64 = 2 * 1024 * BUILD_CACHE_KIB.unsigned_abs();
/// SQLite instructions between two checks of the stop flag: some hundred rows.
const INSTRUCTIONS_PER_STOP_CHECK: c_int = 1_000;

/// Makes the tables in the empty file `path` and fills them.
pub(crate) fn build(
    path: &Path,
    feed: Feed,
    metadata: &Metadata,
    stop: &Arc<AtomicBool>,
) -> Result<(), TargetError> {
    let failed = |operation| error_or_stopped(operation, path, stop);
    let mut connection = sqlite::connect(path, flags()).map_err(failed("open"))?;
    prepare(&connection).map_err(failed("create the tables of"))?;
    connection
        .progress_handler(INSTRUCTIONS_PER_STOP_CHECK, Some(rest_or_stop(stop)))
        .map_err(failed("watch"))?;
    fill(&connection, feed, metadata, path).map_err(failed("write rows to"))?;
    // The file records that it is in WAL mode. It has no `-wal` file yet.
    connection
        .pragma_update(None, "journal_mode", "WAL")
        .map_err(failed("finish"))?;
    connection
        .close()
        .map_err(|(_, source)| failed("close")(source))
}

/// Makes an empty state machine in the empty file `path`.
pub(crate) fn create_empty(path: &Path) -> Result<(), TargetError> {
    let failed = TargetError::sqlite("create", path);
    let connection = sqlite::connect(path, flags()).map_err(failed)?;
    prepare(&connection).map_err(failed)?;
    write_checksum(&connection, &Metadata::default(), RowSum::default()).map_err(failed)?;
    connection
        .pragma_update(None, "journal_mode", "WAL")
        .map_err(failed)?;
    close(connection, path)
}

fn flags() -> OpenFlags {
    OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE
}

/// Sets up the connection for fast writing without a journal, and creates the tables.
pub(crate) fn prepare(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "page_size", sqlite::PAGE_BYTES)?;
    checked_pages::reserve(connection)?;
    connection.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    sqlite::without_journal(connection)?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    connection.pragma_update(None, "cache_size", -BUILD_CACHE_KIB)?;
    connection.execute_batch(sqlite::SCHEMA)?;
    connection.execute_batch(sqlite::MIGRATIONS_SCHEMA)?;
    connection.execute_batch(sqlite::IDEMPOTENCY_SCHEMA)
}

fn close(connection: Connection, path: &Path) -> Result<(), TargetError> {
    let failed = TargetError::sqlite("close", path);
    connection.close().map_err(|(_, source)| failed(source))
}

/// Like [`TargetError::sqlite`], but a failure after a request to stop becomes
/// [`TargetError::Stopped`].
fn error_or_stopped(
    operation: &'static str,
    path: &Path,
    stop: &AtomicBool,
) -> impl Fn(rusqlite::Error) -> TargetError + Copy {
    move |source| {
        if stop.load(Ordering::Relaxed) {
            return TargetError::Stopped;
        }
        TargetError::sqlite(operation, path)(source)
    }
}

/// A progress handler.
fn rest_or_stop(stop: &Arc<AtomicBool>) -> impl FnMut() -> bool + Send + 'static {
    let stop = Arc::clone(stop);
    move || {
        throttle::rest();
        stop.load(Ordering::Relaxed)
    }
}

fn fill(
    connection: &Connection,
    feed: Feed,
    metadata: &Metadata,
    path: &Path,
) -> rusqlite::Result<()> {
    let take_feed = virtual_table::create(connection, feed, durable::open(path).ok())?;
    connection.execute_batch("BEGIN")?;
    let insert_rows = "INSERT INTO state_machine_kv(key, value) SELECT key, value FROM aspen_feed";
    with_large_writes(|| connection.execute_batch(insert_rows))?;
    let mut insert = connection.prepare("INSERT INTO state_machine_meta VALUES (?1, ?2)")?;
    for (key, value) in &metadata.records {
        insert.execute((key, value))?;
    }
    sqlite::expiry::insert_all(connection, &metadata.expiries)?;
    if let Some(mut feed) = take_feed() {
        let mut insert = connection.prepare("INSERT INTO aspen_idempotency VALUES (?1, ?2, ?3)")?;
        while let Some((index, key, record)) = feed.next_idempotent() {
            insert.execute((sqlite::log_index(index), ValueRef::Text(key), record))?;
        }
        if let Some(rows) = feed.sum() {
            write_checksum(connection, metadata, rows)?;
        }
    }
    connection.execute_batch("COMMIT")
}

fn write_checksum(
    connection: &Connection,
    metadata: &Metadata,
    rows: RowSum,
) -> rusqlite::Result<()> {
    let replace = "REPLACE INTO state_machine_meta VALUES (?1, ?2)";
    let record = (CHECKSUM, metadata.checksum_for(rows));
    connection.execute(replace, record).map(drop)
}
