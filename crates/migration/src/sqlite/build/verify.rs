//! Verifies a SQLite copy: its structure, its table, its index and its metadata.
//!
//! `PRAGMA integrity_check` is not used for the pairs: it looks up the index entry of every row, which takes
//! longer than copying. These checks take its place:
//!
//! - SQLite verifies the structure of all b-trees, and each page that it reads must match its page
//!   checksum.
//! - A scan of the table shows that it has the source's pairs, with the row IDs from 1 on.
//! - A scan of the index shows that its keys ascend, and that each key leads to its own row.
//! - The scan of the index also [searches](super::search) for a sample of the keys.
//!
//! If the rows came in key order, row n and entry n must both have the source's n-th key. Otherwise the
//! table and the index must have the same sum of hashes of keys and row IDs, which costs one more hash for
//! each row.

use std::fs::File;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::search::SearchSample;
use super::{close, error_or_stopped, rest_or_stop};
use crate::rows::control::{CopyControl, VerifiedPart};
use crate::rows::expected::{Expected, compare_records};
use crate::rows::read_error::SourceError;
use crate::rows::write_error::TargetError;
use crate::sqlite::tree_check::{STEPS_PER_CALL, TreeCheck, first_defect};
use crate::sqlite::vfs::checked_pages::{self, OnMismatch, Place};
use crate::sqlite::vfs::{ScanRole, with_large_scan};
use crate::sqlite::{self, Access, OpenError};
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::model::checksum::RowSum;
use aspen_base::model::digest::{Digester, RowBatch, RowsDigest};
use aspen_base::model::idempotency;
use aspen_base::os::system_resources::memory;
use aspen_base::os::threads;

/// Page cache of each pass that reads the copy back. It is small, because a pass reads each page
/// only once.
const VERIFY_CACHE_KIB: i64 = 512;
/// The scan of the table reports its progress after this many rows.
const ROWS_PER_REPORT: u64 = 1_000;

/// The table's rows in the order in which they were written.
const TABLE: &str = "SELECT rowid, key, value FROM state_machine_kv NOT INDEXED ORDER BY rowid";
/// The index's entries in key order; SQLite need not read the table for them.
const INDEX: &str = "SELECT rowid, key FROM state_machine_kv \
     INDEXED BY sqlite_autoindex_state_machine_kv_1 ORDER BY key";

/// What a copy is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A node will open it, so it is in WAL mode.
    StateMachine,
    /// It is not in WAL mode, so SQLite can read it without creating files beside it, for example in a
    /// read-only directory.
    Snapshot,
}

/// A file that the loader has written. Unless [`verify`](Self::verify) passes, the file is emptied when
/// this value is dropped.
#[must_use]
pub struct Unverified {
    path: PathBuf,
    /// `None` once the file is verified.
    file: Option<File>,
    purpose: Purpose,
    /// Whether the loader took all pairs, so that the table's rows are in key order.
    pub(super) is_in_key_order: bool,
    /// The row sum of the pairs that were read from the source.
    pub(super) pair_sum: RowSum,
}

impl Drop for Unverified {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            // After an error the caller removes the file anyway.
            let _ = file.set_len(0);
        }
    }
}

/// What a scan has found out about the keys and their row IDs.
#[derive(PartialEq)]
enum Keys {
    /// The n-th key has the row ID n, and this is the digest of all keys.
    InOrder(RowsDigest),
    /// The rows are not in key order, and this is the sum of the hashes of each key with its row ID.
    Summed(RowSum),
}

impl Unverified {
    /// Takes charge of the empty file `path`, before anything is written to it.
    pub(super) fn begin(path: &Path, purpose: Purpose) -> Result<Self, TargetError> {
        let file = durable::open_to_write(path);
        Ok(Self {
            path: path.to_owned(),
            file: Some(file.map_err(|error| DurableError::new("open", path, error))?),
            purpose,
            is_in_key_order: true,
            pair_sum: RowSum::default(),
        })
    }

    /// For a file that a test has built, and then changed.
    #[cfg(test)]
    #[allow(clippy::unwrap_used)]
    pub(crate) fn of_sorted_rows(path: &Path, pair_sum: RowSum) -> Self {
        let mut copy = Self::begin(path, Purpose::StateMachine).unwrap();
        copy.pair_sum = pair_sum;
        copy
    }

    /// Compares the whole copy with `expected`.
    pub fn verify(
        mut self,
        expected: Expected<'_>,
        control: &CopyControl<'_>,
    ) -> Result<(), TargetError> {
        // A stop may have ended the source early.
        if control.stopped() {
            return Err(TargetError::Stopped);
        }
        let path = &self.path;
        // Opened as the node will open it, so that a copy that the node would refuse fails here.
        let connection = match self.purpose {
            Purpose::StateMachine => open(path, Access::Write)?,
            Purpose::Snapshot => open(path, Access::Read)?,
        };
        let (table, index, checksums) = self.read_back(expected, control)?;
        let look_up_sample = || {
            expected.compare_sample(|key| {
                sqlite::value_of(&connection, key).map_err(TargetError::sqlite("read", path))
            })
        };
        let wanted = expected.read.rows_digest;
        let Some(table) = table else {
            // The table differs from the source. Find the most specific error: the count, a sampled key or
            // the digest.
            let found = digest_of_table(path, control)?;
            expected.compare_count(found.rows, control)?;
            look_up_sample()?;
            expected.compare_rows(found)?;
            return Err(TargetError::corrupt(path, "two scans of the table differ"));
        };
        expected.compare_count(wanted.rows, control)?;
        if index != table {
            return Err(TargetError::corrupt(path, "table and index disagree"));
        }
        look_up_sample()?;
        expected.report_rows(control);
        verify_metadata_and_idempotency(&connection, path, expected)?;
        checksums.require_intact(path)?;
        control.observer.verified(VerifiedPart::Metadata);
        control.observer.verified(VerifiedPart::Digest(wanted));
        close(connection, path)?;
        self.file = None;
        Ok(())
    }

    /// Returns the results of [`Self::scan_table`], [`Self::scan_index`] and [`check_pages`].
    ///
    /// SQLite's check begins with the table's last page. The table is scanned in the same direction, on
    /// another thread, so that the disk reads each page once for both.
    fn read_back(
        &self,
        expected: Expected<'_>,
        control: &CopyControl<'_>,
    ) -> Result<(Option<Keys>, Keys, PageChecksums), TargetError> {
        let fits = durable::metadata(&self.path).is_ok_and(|copy| memory::can_hold(copy.len()));
        // SQLite's check is faster than the scan of the table, so it follows, and stays close behind.
        let (leader, follower) = if fits {
            Default::default()
        } else {
            ScanRole::pair_for_last_pass()
        };
        std::thread::scope(|scope| {
            let structure = threads::start_in(scope, "structure", || {
                let trees = with_large_scan(follower, || check_pages(&self.path, control));
                (trees, self.scan_index(expected, control))
            });
            let structure = structure.map_err(SourceError::from)?;
            let table = with_large_scan(leader, || self.scan_table(expected, control));
            let (trees, index) = structure
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((table?, index?, trees?))
        })
    }

    /// Reads the table from its last row to its first. Returns what the index must hold, or `None` if the
    /// table does not have the source's rows.
    ///
    /// The row sum shows that the table has the source's pairs. If their keys descend, and their row IDs
    /// count down to 1, then row n is the source's n-th row.
    fn scan_table(
        &self,
        expected: Expected<'_>,
        control: &CopyControl<'_>,
    ) -> Result<Option<Keys>, TargetError> {
        let failed = error_or_stopped("read back", &self.path, &control.stop);
        let connection = open_to_verify(&self.path, control)?;
        let mut select = connection
            .prepare(&format!("{TABLE} DESC"))
            .map_err(failed)?;
        let mut rows = select.query([]).map_err(failed)?;
        let total = expected.read.rows_digest.rows;
        let mut done = 0;
        let mut pair_sum = RowSum::default();
        let mut key_sum = RowSum::default();
        let mut previous_key = Vec::new();
        while let Some(row) = rows.next().map_err(failed)? {
            let (key, value) = (text(row, 1).map_err(failed)?, text(row, 2).map_err(failed)?);
            let row_id = (total - done).cast_signed();
            if done == total || row.get_ref(0).map_err(failed)? != ValueRef::Integer(row_id) {
                return Ok(None);
            }
            if !self.is_in_key_order {
                key_sum += hash_of_entry(key, row_id);
            } else if done == 0 || key < previous_key.as_slice() {
                key.clone_into(&mut previous_key);
            } else {
                return Ok(None);
            }
            pair_sum += RowSum::pair_of_bytes(key, value);
            done += 1;
            if done.is_multiple_of(ROWS_PER_REPORT) {
                control.observer.verifying(done, total);
            }
        }
        control.observer.verifying(done, total);
        if done != total || pair_sum != self.pair_sum {
            return Ok(None);
        }
        Ok(Some(if self.is_in_key_order {
            Keys::InOrder(expected.read.keys_digest)
        } else {
            Keys::Summed(key_sum)
        }))
    }

    /// Reads the index in key order, and searches it for a sample of its entries.
    fn scan_index(
        &self,
        expected: Expected<'_>,
        control: &CopyControl<'_>,
    ) -> Result<Keys, TargetError> {
        let failed = error_or_stopped("read back", &self.path, &control.stop);
        let connection = open_to_verify(&self.path, control)?;
        let total = expected.read.rows_digest.rows;
        let mut sample = SearchSample::new(&connection, total).map_err(failed)?;
        let mut select = connection.prepare(INDEX).map_err(failed)?;
        let mut entries = select.query([]).map_err(failed)?;
        let (mut digester, mut batch) = (Digester::default(), RowBatch::default());
        let mut key_sum = RowSum::default();
        let mut previous_key = Vec::new();
        let mut position = 0_u64;
        while let Some(entry) = entries.next().map_err(failed)? {
            position += 1;
            let wrong = |defect: &str| {
                let defect = format!("entry {position} of the index {defect}");
                TargetError::corrupt(&self.path, defect)
            };
            let row_id: i64 = entry.get(0).map_err(failed)?;
            let key = text(entry, 1).map_err(failed)?;
            if self.is_in_key_order {
                if row_id != position.cast_signed() {
                    return Err(wrong("leads to another row"));
                }
                batch.push(key, b"");
                digester.drain_if_full(&mut batch);
            } else {
                if position > 1 && key <= previous_key.as_slice() {
                    return Err(wrong("is out of order"));
                }
                key.clone_into(&mut previous_key);
                key_sum += hash_of_entry(key, row_id);
            }
            if sample.misses(position, key, row_id).map_err(failed)? {
                return Err(wrong("is not found by a search"));
            }
        }
        digester.batch(&batch);
        Ok(if self.is_in_key_order {
            Keys::InOrder(digester.finish())
        } else {
            Keys::Summed(key_sum)
        })
    }
}

fn hash_of_entry(key: &[u8], row_id: i64) -> RowSum {
    RowSum::pair_of_bytes(key, &row_id.to_le_bytes())
}

/// Opens the copy as a node does. Corruption is reported as a defect of the copy, because the advice for a
/// node's corrupt file would mislead here.
fn open(path: &Path, access: Access) -> Result<Connection, TargetError> {
    sqlite::open(path, access).map_err(|error| match error {
        OpenError::Sqlite { source, .. } if sqlite::shows_corruption(&source) => {
            TargetError::sqlite("open", path)(source)
        }
        error => error.into(),
    })
}

/// Opens a connection as the node does, to read the copy once. The stop flag interrupts it.
fn open_to_verify(path: &Path, control: &CopyControl<'_>) -> Result<Connection, TargetError> {
    let mut connection = open(path, Access::Read)?;
    let handler = Some(rest_or_stop(&control.stop));
    connection
        .pragma_update(None, "cache_size", -VERIFY_CACHE_KIB)
        .and_then(|()| connection.progress_handler(STEPS_PER_CALL, handler))
        .map_err(TargetError::sqlite("prepare to check", path))?;
    Ok(connection)
}

/// The first page that failed its page checksum during [`check_pages`], if any. Such a page is reported
/// only after the comparison of the rows, whose errors are more specific.
#[must_use]
struct PageChecksums {
    first_mismatch: Option<Place>,
}

impl PageChecksums {
    fn require_intact(self, path: &Path) -> Result<(), TargetError> {
        let Some(Place::Database(at) | Place::Wal(at)) = self.first_mismatch else {
            return Ok(());
        };
        let defect = format!("the page at byte {at} does not match its checksum");
        Err(TargetError::corrupt(path, defect))
    }
}

/// Runs SQLite's check of the b-trees, which reads every page.
fn check_pages(path: &Path, control: &CopyControl<'_>) -> Result<PageChecksums, TargetError> {
    let failed = error_or_stopped("check", path, &control.stop);
    let mut connection = open_to_verify(path, control)?;
    let tree_check =
        TreeCheck::install(&mut connection, rest_or_stop(&control.stop)).map_err(failed)?;
    if !checked_pages::verify_reads(&connection, c"main", OnMismatch::Record).map_err(failed)? {
        return Err(TargetError::corrupt(path, "it has no page checksums"));
    }
    require_none(tree_check.run(&connection).map_err(failed)?, path)?;
    let first_mismatch = checked_pages::take_mismatches(&connection)
        .into_keys()
        .next();
    Ok(PageChecksums { first_mismatch })
}

fn require_none(defect: Option<String>, path: &Path) -> Result<(), TargetError> {
    defect.map_or(Ok(()), |defect| Err(TargetError::corrupt(path, defect)))
}

/// Computes the digest of the table. The table was empty before the copy, so its n-th row must have the row
/// ID n.
fn digest_of_table(path: &Path, control: &CopyControl<'_>) -> Result<RowsDigest, TargetError> {
    let failed = error_or_stopped("read back", path, &control.stop);
    let connection = open_to_verify(path, control)?;
    let mut select = connection.prepare(TABLE).map_err(failed)?;
    let mut rows = select.query([]).map_err(failed)?;
    let (mut digester, mut batch) = (Digester::default(), RowBatch::default());
    let mut done = 0_i64;
    while let Some(row) = rows.next().map_err(failed)? {
        done += 1;
        if row.get_ref(0).map_err(failed)? != ValueRef::Integer(done) {
            let defect = format!("position {done} of the table does not have row id {done}");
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
        Ok::<_, !>(())
    })
    .map_err(failed)?;
    expected.compare_idempotency(digester.finish())?;
    let defect = first_defect(connection, "integrity_check(aspen_idempotency)");
    require_none(defect.map_err(failed)?, path)
}
