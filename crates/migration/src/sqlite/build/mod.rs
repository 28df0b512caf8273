//! Makes a SQLite state machine from a stream of rows.
//!
//! SQLite creates the tables, the `loader` writes the pairs and their index, and SQLite adds all other
//! rows. The file needs no journal, because it is temporary until it is complete, verified and durable.
//!
//! - `loader`: writes the b-tree pages of the pairs and of their index directly.
//! - `verify`: reads the copy back, and compares it with what was read from the source.
//! - `search`: searches the copy's index for a sample of the keys, as a part of the verification.
//!
//! Invariant: no file that the loader has written is used before its table and its index are compared with
//! the rows that the loader was given. Only [`build`] runs the loader. It returns an [`Unverified`], which
//! empties the file unless its verification passes.

mod loader;
mod search;
mod verify;

use std::ffi::c_int;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};

pub use self::verify::{Purpose, Unverified};
use super::schema::Roots;
use super::vfs::checked_pages;
use crate::rows::metadata::Metadata;
use crate::rows::stream::Feed;
use crate::rows::write_error::TargetError;
use crate::sqlite;
use aspen_base::model::checksum::{CHECKSUM, RowSum};
use aspen_base::os::throttle;

/// Page cache while the copy is made. Rows arrive in key order, so only the pages from the root to
/// the last leaf of each tree are needed again. A cache that is larger than the processor's
/// cache makes writing slower.
const BUILD_CACHE_KIB: i64 = 2 * 1024;
/// Bytes at the end of the file where SQLite may still have pages to write: twice its page cache.
pub const DIRTY_TAIL_BYTES: u64 = 2 * 1024 * BUILD_CACHE_KIB.unsigned_abs();
/// SQLite instructions between two checks of the stop flag: some hundred rows.
const INSTRUCTIONS_PER_STOP_CHECK: c_int = 1_000;

/// Makes the tables in the empty file `path`, and fills them. The rows may come in any order, but key order
/// is several times faster.
pub fn build(
    path: &Path,
    purpose: Purpose,
    mut feed: Feed,
    metadata: &Metadata,
    stop: &Arc<AtomicBool>,
) -> Result<Unverified, TargetError> {
    let mut copy = Unverified::begin(path, purpose)?;
    let roots = create_tables(path)?;
    loader::load(path, roots, &mut feed, stop)?;
    // The loader stops at the first row that it cannot take, which is then the feed's current row.
    copy.is_in_key_order = feed.row().is_none();

    let failed = |operation| error_or_stopped(operation, path, stop);
    let mut connection = sqlite::connect(path, flags()).map_err(failed("open"))?;
    write_without_journal(&connection)
        .and_then(|()| checked_pages::write_checksums(&connection))
        .map_err(failed("open"))?;
    connection
        .progress_handler(INSTRUCTIONS_PER_STOP_CHECK, Some(rest_or_stop(stop)))
        .map_err(failed("watch"))?;
    insert_other_rows(&connection, &mut feed, metadata).map_err(failed("write rows to"))?;
    // The sum is missing only if reading the source has failed. The verification then fails, too.
    copy.pair_sum = feed.pair_sum().unwrap_or_default();
    if purpose == Purpose::StateMachine {
        // The file then records that it is in WAL mode. It has no `-wal` file yet.
        connection
            .pragma_update(None, "journal_mode", "WAL")
            .map_err(TargetError::sqlite("finish", path))?;
    }
    close(connection, path)?;
    Ok(copy)
}

fn create_tables(path: &Path) -> Result<Roots, TargetError> {
    let failed = |operation| TargetError::sqlite(operation, path);
    let connection = sqlite::connect(path, flags()).map_err(failed("open"))?;
    let roots = prepare(&connection)
        .and_then(|()| Roots::read(&connection))
        .map_err(failed("create the tables of"))?;
    close(connection, path)?;
    Ok(roots)
}

/// Makes an empty state machine in the empty file `path`.
pub fn create_empty(path: &Path) -> Result<(), TargetError> {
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
pub fn prepare(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "page_size", sqlite::PAGE_BYTES)?;
    checked_pages::reserve(connection)?;
    write_without_journal(connection)?;
    connection.execute_batch(sqlite::SCHEMA)?;
    connection.execute_batch(sqlite::MIGRATIONS_SCHEMA)?;
    connection.execute_batch(sqlite::IDEMPOTENCY_SCHEMA)
}

fn write_without_journal(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    sqlite::without_journal(connection)?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    connection.pragma_update(None, "cache_size", -BUILD_CACHE_KIB)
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

/// Returns a progress handler that pauses for the throttle, and interrupts SQLite once `stop` is set.
fn rest_or_stop(stop: &Arc<AtomicBool>) -> impl FnMut() -> bool + Send + 'static {
    let stop = Arc::clone(stop);
    move || {
        throttle::rest();
        stop.load(Ordering::Relaxed)
    }
}

/// Inserts the pairs that the loader did not take, the metadata, the TTLs, the idempotent writes and the
/// row checksum.
fn insert_other_rows(
    connection: &Connection,
    feed: &mut Feed,
    metadata: &Metadata,
) -> rusqlite::Result<()> {
    connection.execute_batch("BEGIN")?;
    let mut insert = connection.prepare("INSERT INTO state_machine_kv VALUES (?1, ?2)")?;
    while let Some((key, value)) = feed.row() {
        insert.execute((ValueRef::Text(key), ValueRef::Text(value)))?;
        feed.advance();
    }
    let mut insert = connection.prepare("INSERT INTO state_machine_meta VALUES (?1, ?2)")?;
    for (key, value) in &metadata.records {
        insert.execute((key, value))?;
    }
    sqlite::expiry::insert_all(connection, &metadata.expiries)?;
    let mut insert = connection.prepare("INSERT INTO aspen_idempotency VALUES (?1, ?2, ?3)")?;
    while let Some((index, key, record)) = feed.next_idempotent() {
        insert.execute((sqlite::log_index(index), ValueRef::Text(key), record))?;
    }
    if let Some(rows) = feed.sum() {
        write_checksum(connection, metadata, rows)?;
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
