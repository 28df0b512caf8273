//! The rows of a SQLite database that is larger than memory, in key order.
//!
//! A table stores its rows in insertion order. If a migration inserted them, that is key order, and
//! a scan in key order reads the file sequentially. If clients inserted them, the order is random,
//! and such a scan waits for the disk once for each row. A table of the second kind is read in
//! insertion order and then sorted.

use std::io;
use std::path::Path;

use super::{SqliteError, SqliteReader};
use crate::rows::merge_sort::{ROW_OVERHEAD_BYTES, Sorted, Sorter, require_room};
use crate::rows::order_hash::OrderHash;
use crate::rows::read_error::{LONGEST_LEAF_BYTES, Unsortable};
use crate::rows::sink::{RowSink, StopScan};
use crate::sqlite::vfs::with_large_reads;
use aspen_base::fs::durable;
use aspen_base::os::system_resources::memory;

/// How many rows are sampled to estimate whether a table is in key order.
const SAMPLED_ROWS: u32 = 200;
/// Bytes that a solid-state disk reads sequentially in the time of one random page read.
const SEEK_COST_BYTES: f64 = 65_536.0;

/// Estimates the number of seeks in a scan in key order. A row causes a seek if the row with the
/// next key is not the next row in the table. The query samples `?1` rows that are spread over the
/// table. Their positions are multiples of the golden ratio (618034 / 1000003), because a regular
/// stride could coincide with the size of a client's batches.
const ESTIMATE_SEEKS: &str = "
    WITH RECURSIVE
      ends(low, high) AS (SELECT (SELECT min(rowid) FROM state_machine_kv),
                                 (SELECT max(rowid) FROM state_machine_kv)),
      sample(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM sample WHERE n < ?1)
    SELECT coalesce((high - low) * avg((
      SELECT (SELECT rowid FROM state_machine_kv WHERE key > this.key ORDER BY key LIMIT 1)
        IS NOT (SELECT rowid FROM state_machine_kv WHERE rowid > this.rowid ORDER BY rowid LIMIT 1)
      FROM state_machine_kv AS this
      WHERE this.rowid >= low + (high - low) * (n * 618034 % 1000003 / 1000003.0)
      ORDER BY this.rowid LIMIT 1
    )), 0) FROM ends, sample";

impl SqliteReader {
    /// Estimates whether sorting the rows is faster than letting SQLite read them in key order.
    /// False if the estimate fails.
    pub fn is_worth_sorting(&self) -> bool {
        self.bytes().is_ok_and(|bytes| !memory::can_hold(bytes))
            && self.is_scattered().unwrap_or(false)
    }

    /// Whether the random reads cost more than sorting, which writes all rows and reads them again.
    pub(crate) fn is_scattered(&self) -> Result<bool, SqliteError> {
        let seeks = self
            .connection
            .query_row(ESTIMATE_SEEKS, [SAMPLED_ROWS], |row| row.get::<_, f64>(0));
        Ok(self.context(seeks)? * SEEK_COST_BYTES > 2.0 * self.bytes()? as f64)
    }

    /// Upper bound on the bytes of the sorted rows: the pages in use, which hold all keys and
    /// values, plus the sorter's overhead for each row.
    pub(crate) fn sorted_at_most(&self) -> Result<u64, SqliteError> {
        let overhead = self.rows()?.saturating_mul(ROW_OVERHEAD_BYTES);
        Ok(self.bytes()?.saturating_add(overhead))
    }

    /// Sorts the rows, using an unnamed file in `dir`. Fails once `stopped` returns true. For the
    /// [`Sorter`], each row is a group of its own, and the row ID is the group's position.
    pub(crate) fn sort(
        &self,
        dir: &Path,
        stopped: &dyn Fn() -> bool,
    ) -> Result<Sorted, Unsortable> {
        let (mut order, mut rows) = (OrderHash::default(), 0);
        let indexed = self.scan_index(&mut |row, _, _| {
            order.push(row.cast_unsigned());
            rows += 1;
            StopScan::when(stopped())
        });
        indexed.map_err(io::Error::other)?;
        // Require the size of the database twice: once for the sorted rows, and once for the copy
        // or for the writes of a running node.
        let bytes = self.bytes().map_err(io::Error::other)?;
        require_room(dir, 2 * bytes + rows * ROW_OVERHEAD_BYTES)?;
        let (mut sorter, mut added) = (Sorter::new(durable::create_unnamed(dir)?), Ok(()));
        let mut add_row = |row: i64, key: &str, value: &str| {
            added = if (key.len() + value.len()) as u64 > LONGEST_LEAF_BYTES {
                Err(Unsortable::LongRow)
            } else {
                sorter
                    .row(key.as_bytes(), value.as_bytes())
                    .and_then(|()| sorter.end_group(row.cast_unsigned()))
                    .map_err(Unsortable::from)
            };
            StopScan::when(added.is_err() || stopped())
        };
        with_large_reads(|| self.scan_table(&mut add_row)).map_err(io::Error::other)?;
        added?;
        if stopped() {
            return Err(Unsortable::Io(io::ErrorKind::Interrupted.into()));
        }
        Ok(sorter.finish(order.finish())?)
    }

    /// Sorts the rows, using a file in the database's directory, and hands them to `sink` in key
    /// order.
    ///
    /// # Errors
    /// When the rows cannot be sorted, or `stopped` returns true during the sorting. The rows that
    /// `sink` received are then useless.
    pub fn scan_sorted(
        &self,
        stopped: &dyn Fn() -> bool,
        sink: RowSink<'_>,
    ) -> Result<(), Unsortable> {
        self.sort(durable::parent(&self.path), stopped)?.scan(sink)
    }
}
