//! Verifies a SQLite copy: its pages, and all of its rows, a sample or none.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::channel;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::{close, error_or_stopped, rest_or_stop};
use crate::format::checksum::RowSum;
use crate::format::digest::{Digester, RowBatch, RowsDigest};
use crate::format::idempotency;
use crate::format::sqlite::tree_check::{STEPS_PER_CALL, TreeCheck, first_defect};
use crate::format::sqlite::{self, Access};
use crate::fs::durable;
use crate::fs::sqlite_vfs::checked_pages::{self, OnMismatch, Place};
use crate::fs::sqlite_vfs::{ScanRole, with_large_reads, with_large_scan};
use crate::os::system_resources::memory;
use crate::os::threads;
use crate::statefile::copy_rows::SampledRow;
use crate::statefile::progress_and_cancel::{CopyControl, VerifiedPart};
use crate::statefile::reader::SourceError;
use crate::statefile::writer::{Expected, TargetError, compare_records, compare_sample};

/// Page cache of each pass that reads the copy back. It is small, because a pass reads each page
/// only once.
const VERIFY_CACHE_KIB: i64 = 512;
/// The scan of the table reports its progress after this many rows.
const ROWS_PER_REPORT: u64 = 1_000;

/// Verifies the whole copy, opened as a node opens it: its structure, its table, its index and its
/// metadata. Table and index are each compared with the source, so they also match each other.
///
/// `PRAGMA integrity_check` is not used for the pairs: it looks up the index entry of every row,
/// which takes longer than copying. Three checks prove the same:
///
/// - SQLite verifies the structure of all b-trees, and each page that it reads has its checksum.
/// - A scan of the table shows that row n is the source's n-th row.
/// - A scan of the index shows that its n-th entry is the source's n-th key and points at row n.
///
/// SQLite begins with the table's last page. The table is scanned in the same direction, on another
/// thread, so that the disk reads each page once for both.
pub(crate) fn verify(
    path: &Path,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    // Opened as the node will open it, so that a copy that the node would refuse fails here.
    let connection = sqlite::open(path, Access::Write)?;
    let fits = durable::metadata(path).is_ok_and(|copy| memory::can_hold(copy.len()));
    // SQLite's check is the quicker one, so it stays close behind.
    let (leader, follower) = if fits {
        Default::default()
    } else {
        ScanRole::pair_for_last_pass()
    };
    let (has_same_rows, index, checksums) =
        std::thread::scope(|scope| -> Result<_, TargetError> {
            let structure = threads::start_in(scope, "structure", || {
                let trees =
                    with_large_scan(follower, || open_and_check_pages(path, control, || {}));
                (trees, digest_of(path, "index", INDEX, control))
            });
            let structure = structure.map_err(SourceError::from)?;
            let has_same_rows = with_large_scan(leader, || has_same_rows(path, expected, control));
            let (trees, index) = structure
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((has_same_rows?, index?, trees?))
        })?;
    let wanted = expected.read.rows_digest;
    if !has_same_rows {
        // The error names the count or the digest of the copy.
        let found = digest_of(path, "table", TABLE, control)?;
        expected.compare_count(found.rows, control)?;
        expected.compare_rows(found)?;
        return Err(TargetError::corrupt(path, "two scans of the table differ"));
    }
    expected.compare_count(wanted.rows, control)?;
    if index != expected.read.keys_digest {
        return Err(TargetError::corrupt(path, "table and index disagree"));
    }
    expected.report_rows(None, control);
    verify_metadata_and_idempotency(&connection, path, expected)?;
    checksums.require_intact(path)?;
    control.observer.verified(VerifiedPart::Metadata);
    control.observer.verified(VerifiedPart::Digest(wanted));
    close(connection, path)
}

/// Checks the pages, and compares counts, a sample of rows and the metadata.
pub(crate) fn verify_sample(
    path: &Path,
    expected: Expected<'_>,
    sample: &[SampledRow],
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    let connection = sqlite::open(path, Access::Write)?;
    let checksums = check_pages_with_progress(path, expected, control)?;
    let failed = TargetError::sqlite("read", path);
    let rows = sqlite::count_pairs(&connection).map_err(failed)?;
    expected.compare_count(rows, control)?;
    compare_sample(sample, |key| {
        sqlite::value_of(&connection, key).map_err(failed)
    })?;
    expected.report_rows(Some(sample), control);
    verify_metadata_and_idempotency(&connection, path, expected)?;
    checksums.require_intact(path)?;
    control.observer.verified(VerifiedPart::Metadata);
    close(connection, path)
}

/// Checks only the pages, for a caller that wants no rows compared.
pub(crate) fn verify_pages(
    path: &Path,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    // Only a connection that can write removes the `-wal` and `-shm` files.
    let connection = sqlite::open(path, Access::Write)?;
    check_pages_with_progress(path, expected, control)?.require_intact(path)?;
    close(connection, path)
}

/// Opens a connection as the node does, to read the copy once. The stop flag interrupts it.
fn open_to_verify(path: &Path, control: &CopyControl<'_>) -> Result<Connection, TargetError> {
    let mut connection = sqlite::open(path, Access::Read)?;
    let handler = Some(rest_or_stop(&control.stop));
    connection
        .pragma_update(None, "cache_size", -VERIFY_CACHE_KIB)
        .and_then(|()| connection.progress_handler(STEPS_PER_CALL, handler))
        .map_err(TargetError::sqlite("prepare to check", path))?;
    Ok(connection)
}

/// What the check of the pages has found out about their checksums. It is reported after the comparison
/// of the rows, whose errors tell more.
#[must_use]
pub(super) struct PageChecksums {
    first_mismatch: Option<Place>,
}

impl PageChecksums {
    pub(super) fn require_intact(self, path: &Path) -> Result<(), TargetError> {
        let Some(Place::Database(at) | Place::Wal(at)) = self.first_mismatch else {
            return Ok(());
        };
        let defect = format!("the page at byte {at} does not match its checksum");
        Err(TargetError::corrupt(path, defect))
    }
}

/// Runs SQLite's check of the b-trees, which reads every page. `on_step` is called after each
/// [`STEPS_PER_CALL`] pages.
pub(super) fn check_pages(
    connection: &mut Connection,
    path: &Path,
    stop: &Arc<AtomicBool>,
    on_step: impl Fn() + Send + 'static,
) -> Result<PageChecksums, TargetError> {
    let failed = error_or_stopped("check", path, stop);
    let mut should_stop = rest_or_stop(stop);
    let handler = move || {
        on_step();
        should_stop()
    };
    let tree_check = TreeCheck::install(connection, handler).map_err(failed)?;
    if !checked_pages::verify_reads(connection, c"main", OnMismatch::Record).map_err(failed)? {
        return Err(TargetError::corrupt(path, "it has no page checksums"));
    }
    require_none(tree_check.run(connection).map_err(failed)?, path)?;
    let first_mismatch = checked_pages::take_mismatches(connection)
        .into_keys()
        .next();
    Ok(PageChecksums { first_mismatch })
}

fn open_and_check_pages(
    path: &Path,
    control: &CopyControl<'_>,
    on_step: impl Fn() + Send + 'static,
) -> Result<PageChecksums, TargetError> {
    let mut connection = open_to_verify(path, control)?;
    check_pages(&mut connection, path, &control.stop, on_step)
}

/// Reports the share of the pages that is done as that share of the rows: a start that shows no progress
/// is ended. SQLite's handler cannot borrow the observer, so the check runs on another thread.
fn check_pages_with_progress(
    path: &Path,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<PageChecksums, TargetError> {
    let rows = expected.read.rows_digest.rows;
    let length = durable::metadata(path).map_or(0, |copy| copy.len());
    let all_steps = length / u64::from(sqlite::PAGE_BYTES * STEPS_PER_CALL.unsigned_abs()) + 1;
    let (sender, steps) = channel();
    std::thread::scope(|scope| {
        let check = threads::start_in(scope, "structure", || {
            let on_step = move || _ = sender.send(());
            with_large_reads(|| open_and_check_pages(path, control, on_step))
        });
        let check = check.map_err(SourceError::from)?;
        for (done, ()) in (1..).zip(steps) {
            let done = rows * all_steps.min(done) / all_steps;
            control.observer.verifying(done, rows);
        }
        check
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn require_none(defect: Option<String>, path: &Path) -> Result<(), TargetError> {
    defect.map_or(Ok(()), |defect| Err(TargetError::corrupt(path, defect)))
}

/// Reads the table from its last row to its first. The sum shows that it has the source's pairs. If their
/// keys descend, and their row ids count down to 1, then row n is the source's n-th row.
fn has_same_rows(
    path: &Path,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<bool, TargetError> {
    let failed = error_or_stopped("read back", path, &control.stop);
    let connection = open_to_verify(path, control)?;
    let mut select = connection
        .prepare(&format!("{TABLE} DESC"))
        .map_err(failed)?;
    let mut rows = select.query([]).map_err(failed)?;
    let total = expected.read.rows_digest.rows;
    let (mut done, mut sum, mut previous_key) = (0, RowSum::default(), Vec::new());
    while let Some(row) = rows.next().map_err(failed)? {
        let (key, value) = (text(row, 1).map_err(failed)?, text(row, 2).map_err(failed)?);
        let row_id = ValueRef::Integer((total - done).cast_signed());
        let descends = done == 0 || key < previous_key.as_slice();
        if done == total || row.get_ref(0).map_err(failed)? != row_id || !descends {
            return Ok(false);
        }
        key.clone_into(&mut previous_key);
        sum += RowSum::pair_of_bytes(key, value);
        done += 1;
        if done.is_multiple_of(ROWS_PER_REPORT) {
            control.observer.verifying(done, total);
        }
    }
    control.observer.verifying(done, total);
    Ok(done == total && sum == expected.pair_sum)
}

/// The table's rows in the order in which they were written.
const TABLE: &str = "SELECT rowid, key, value FROM state_machine_kv NOT INDEXED ORDER BY rowid";
/// The index's entries in key order; SQLite need not read the table for them. The empty value lets
/// [`digest_of`] treat both queries alike. The digest then covers only the keys.
const INDEX: &str = "SELECT rowid, key, '' FROM state_machine_kv \
     INDEXED BY sqlite_autoindex_state_machine_kv_1 ORDER BY key";

/// Computes the digest of the rows that `select` yields. The copy was written in key order into an
/// empty table, so the n-th row of either scan has row id n. `name` says in an error which b-tree was
/// read.
fn digest_of(
    path: &Path,
    name: &str,
    select: &str,
    control: &CopyControl<'_>,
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
            let defect = format!("position {done} of the {name} does not have row id {done}");
            return Err(TargetError::corrupt(path, defect));
        }
        batch.push(text(row, 1).map_err(failed)?, text(row, 2).map_err(failed)?);
        digester.drain_if_full(&mut batch);
    }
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
    let defect = first_defect(connection, "integrity_check(aspen_idempotency)");
    require_none(defect.map_err(failed)?, path)
}
