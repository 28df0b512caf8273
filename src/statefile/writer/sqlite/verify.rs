//! Verifying a SQLite copy, all of it or a sample.

use std::path::Path;
use std::sync::mpsc::channel;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::{close, error_or_stopped, interrupt_on_stop};
use crate::format::digest::{Digester, RowBatch, RowsDigest};
use crate::format::idempotency;
use crate::format::sqlite::{self, Access};
use crate::fs::durable;
use crate::fs::sqlite_vfs::with_large_scan;
use crate::os::system_resources::memory;
use crate::os::threads;
use crate::statefile::copy_rows::SampledRow;
use crate::statefile::progress_and_cancel::{CopyControl, VerifiedPart};
use crate::statefile::reader::SourceError;
use crate::statefile::writer::{Expected, TargetError, compare_records, compare_sample};

/// Page cache of each pass that reads the copy back. It is small, because a pass reads each page
/// only once.
const VERIFY_CACHE_KIB: i64 = 512;
/// The scan of the table reports its progress after this many rows. The scan of the index may be at
/// most this many rows ahead of it: see [`verify`].
const ROWS_PER_REPORT: i64 = 1_000;

/// Verifies the whole copy, opened as a node opens it: its structure, its table, its index and its
/// metadata. Table and index are each compared with the source, so they also match each other.
///
/// `PRAGMA integrity_check` is not used for the pairs: it looks up the index entry of every row,
/// which takes longer than copying. Three parallel passes prove the same:
///
/// - `quick_check` verifies the structure of all b-trees.
/// - A scan of the table shows that row n is the source's n-th row.
/// - A scan of the index shows that its n-th entry is the source's n-th key and points at row n.
///
/// If the copy does not fit into memory, `quick_check` and the table scan each read the whole file
/// from the disk. The index scan usually adds no reads: the pages of the index lie between those of
/// the table. The index scan is usually faster, so it waits for the table scan every
/// [`ROWS_PER_REPORT`] rows. It then finds its pages in the system's cache.
pub(crate) fn verify(
    path: &Path,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    // Opened as the node will open it, so that a copy that the node would refuse fails here.
    let connection = sqlite::open(path, Access::Write)?;
    let fits = durable::metadata(path).is_ok_and(|copy| memory::can_hold(copy.len()));
    let digests = std::thread::scope(|scope| -> Result<_, TargetError> {
        let (table_progress, wait_for_table) = channel();
        let structure = threads::start_in(scope, "structure", || {
            with_large_scan(fits, || quick_check(path, control))
        });
        let structure = structure.map_err(SourceError::from)?;
        let index = threads::start_in(scope, "index", move || {
            // `recv` fails once the table scan has ended. The index scan then no longer waits.
            scan(path, "index", INDEX, control, |_| {
                let _ = wait_for_table.recv();
            })
        });
        let index = index.map_err(SourceError::from)?;
        let report = move |done| {
            // If the index scan has ended early, its error is returned below.
            let _ = table_progress.send(());
            let (observer, total) = (control.observer, expected.read.rows_digest.rows);
            observer.verifying(done, total);
        };
        let table = with_large_scan(fits, || scan(path, "table", TABLE, control, report));
        let index = index
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let structure = structure
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let digests = (table?, index?);
        structure?;
        Ok(digests)
    });
    let (found, index) = digests?;
    expected.compare_count(found.rows, control)?;
    expected.compare_rows(found)?;
    if index != expected.read.keys_digest {
        return Err(TargetError::damaged(path, "table and index disagree"));
    }
    expected.report_rows(None, control);
    verify_metadata_and_idempotency(&connection, path, expected)?;
    control.observer.verified(VerifiedPart::Metadata);
    control.observer.verified(VerifiedPart::Digest(found));
    close(connection, path)
}

/// Compares counts, a sample of rows and the metadata.
pub(crate) fn verify_sample(
    path: &Path,
    expected: Expected<'_>,
    sample: &[SampledRow],
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    let connection = sqlite::open(path, Access::Write)?;
    let failed = TargetError::sqlite("read", path);
    let rows = sqlite::count_pairs(&connection).map_err(failed)?;
    expected.compare_count(rows, control)?;
    compare_sample(sample, |key| {
        sqlite::value_of(&connection, key).map_err(failed)
    })?;
    expected.report_rows(Some(sample), control);
    verify_metadata_and_idempotency(&connection, path, expected)?;
    control.observer.verified(VerifiedPart::Metadata);
    close(connection, path)
}

/// Opens a connection as the node does, to read the copy once. The stop flag interrupts it.
fn open_to_verify(path: &Path, control: &CopyControl<'_>) -> Result<Connection, TargetError> {
    let mut connection = sqlite::open(path, Access::Read)?;
    connection
        .pragma_update(None, "cache_size", -VERIFY_CACHE_KIB)
        .and_then(|()| interrupt_on_stop(&mut connection, &control.stop))
        .map_err(TargetError::sqlite("prepare to check", path))?;
    Ok(connection)
}

fn quick_check(path: &Path, control: &CopyControl<'_>) -> Result<(), TargetError> {
    let connection = open_to_verify(path, control)?;
    let failed = error_or_stopped("check", path, &control.stop);
    require_ok(&connection, path, "PRAGMA quick_check(1)", failed)
}

/// Runs one of SQLite's own checks, which answers `ok` or its first complaint.
fn require_ok(
    connection: &Connection,
    path: &Path,
    check: &str,
    failed: impl Fn(rusqlite::Error) -> TargetError,
) -> Result<(), TargetError> {
    let verdict = connection.query_row(check, [], |row| row.get::<_, String>(0));
    match verdict.map_err(failed)? {
        verdict if verdict == "ok" => Ok(()),
        complaint => Err(TargetError::damaged(path, complaint)),
    }
}

/// The table's rows in the order in which they were written.
const TABLE: &str = "SELECT rowid, key, value FROM state_machine_kv NOT INDEXED ORDER BY rowid";
/// The index's entries in key order; SQLite need not read the table for them. The empty value lets
/// [`scan`] treat both queries alike. The digest then covers only the keys.
const INDEX: &str = "SELECT rowid, key, '' FROM state_machine_kv \
     INDEXED BY sqlite_autoindex_state_machine_kv_1 ORDER BY key";

/// Computes the digest of the rows that `select` yields. The copy was written in key order into an
/// empty table, so the n-th row of either scan has row id n. `report` receives the number of rows
/// done, periodically and at the end. `name` says in an error which b-tree was read.
fn scan(
    path: &Path,
    name: &str,
    select: &str,
    control: &CopyControl<'_>,
    mut report: impl FnMut(u64),
) -> Result<RowsDigest, TargetError> {
    let failed = error_or_stopped("read back", path, &control.stop);
    let connection = open_to_verify(path, control)?;
    let mut select = connection.prepare(select).map_err(failed)?;
    let mut rows = select.query([]).map_err(failed)?;
    let (mut digester, mut batch) = (Digester::default(), RowBatch::default());
    let mut done = 0_i64;
    while let Some(row) = rows.next().map_err(failed)? {
        done += 1;
        if row.get_ref(0).map_err(failed)? != ValueRef::Integer(done) {
            let complaint = format!("position {done} of the {name} does not have row id {done}");
            return Err(TargetError::damaged(path, complaint));
        }
        batch.push(text(row, 1).map_err(failed)?, text(row, 2).map_err(failed)?);
        digester.drain_if_full(&mut batch);
        if done % ROWS_PER_REPORT == 0 {
            report(done.unsigned_abs());
        }
    }
    report(done.unsigned_abs());
    digester.batch(&batch);
    Ok(digester.finish())
}

fn text<'a>(row: &'a rusqlite::Row<'_>, column: usize) -> rusqlite::Result<&'a [u8]> {
    match row.get_ref(column)? {
        ValueRef::Text(bytes) => Ok(bytes),
        other => Err(rusqlite::Error::InvalidColumnType(
            column,
            "text".to_owned(),
            other.data_type(),
        )),
    }
}

/// Verifies the metadata and all records of idempotent writes. The number of these records has a
/// limit. So they are never sampled, and `PRAGMA integrity_check` is fast enough for their table.
fn verify_metadata_and_idempotency(
    connection: &Connection,
    path: &Path,
    expected: Expected<'_>,
) -> Result<(), TargetError> {
    let found = sqlite::metadata(connection).map_err(TargetError::sqlite("read", path))?;
    compare_records(&expected.metadata.records, &found)?;
    let expiries = sqlite::expiry::read_all(connection);
    expected.compare_expiries(&expiries.map_err(TargetError::sqlite("read the ttls of", path))?)?;
    let failed = TargetError::sqlite("read the idempotent writes of", path);
    let mut digester = Digester::default();
    sqlite::scan_idempotency(connection, |index, key, record| {
        idempotency::digest(&mut digester, index, key, record);
        Ok::<_, std::convert::Infallible>(())
    })
    .map_err(failed)?;
    expected.compare_idempotency(digester.finish())?;
    let check = "PRAGMA integrity_check(aspen_idempotency)";
    require_ok(connection, path, check, failed)
}
