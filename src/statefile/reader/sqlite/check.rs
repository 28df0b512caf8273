//! Verifies the integrity of a SQLite source.
//!
//! `PRAGMA integrity_check` searches the index for each row of the table. If the file does not fit
//! into memory, each search may wait for the disk. In that case the table of the pairs and its
//! index are each read once, in their own order:
//!
//! - SQLite verifies the pages of all trees ([`tree_check`](crate::format::sqlite::tree_check)).
//! - The keys of the index must ascend, so each key is unique.
//! - A search in the index must find each key. A scan alone does not prove this, because SQLite
//!   decodes an entry differently when it searches. In key order, the searches need only pages that
//!   were just read.
//! - Table and index must have the same keys with the same row ids. So the hashes of their entries
//!   must have the same sum; a sum does not depend on the order. The hash function has a random
//!   seed, so nobody can craft a file whose sums match although its entries differ.
//!
//! The first of these checks and the others run side by side, each on a connection of its own.
//! SQLite begins with the table's last page. The table is scanned in the same direction, so
//! that the disk reads each page once for both. The other tables are small, and get SQLite's complete check.

use std::hash::{BuildHasher as _, RandomState};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::OptionalExtension as _;

use super::{SqliteError, SqliteReader};
use crate::format::checksum::RowSum;
use crate::format::sqlite::KV;
use crate::format::sqlite::tree_check::first_defect;
use crate::fs::sqlite_vfs::with_large_reads;
use crate::os::system_resources::memory;
use crate::os::threads;
use crate::statefile::reader::StopScan;

const SEARCH: &str = "SELECT rowid FROM state_machine_kv \
     INDEXED BY sqlite_autoindex_state_machine_kv_1 WHERE key = ?1";

/// The sum of the pairs of a sound file, or the first defect.
pub(crate) type SumOrDefect = Result<RowSum, String>;

impl SqliteReader {
    /// Checks the structure. A row that is not text is an error. Once `stopped` is true, the result
    /// is meaningless.
    pub(crate) fn check_integrity(
        &self,
        stopped: &(dyn Fn() -> bool + Sync),
    ) -> Result<SumOrDefect, SqliteError> {
        if !memory::can_hold(self.bytes()?) {
            return self.check_sequentially(stopped);
        }
        if let Some(complaint) =
            self.context(first_defect(&self.connection, "integrity_check(1)"))?
        {
            return Ok(Err(complaint));
        }
        let mut pairs = RowSum::default();
        self.scan_table(&mut |_, key, value| {
            pairs += RowSum::pair(key, value);
            StopScan::when(stopped())
        })?;
        Ok(Ok(pairs))
    }

    /// Like `check_sequentially`, within this reader's transaction: for a database that is in use.
    /// Asks `stopped` twice for each pair.
    pub(crate) fn check_in_use(
        &self,
        stopped: &dyn Fn() -> bool,
    ) -> Result<SumOrDefect, SqliteError> {
        match self.check_structure()? {
            Some(complaint) => Ok(Err(complaint)),
            None => Ok(with_large_reads(|| self.index_matches_table(stopped))?.0),
        }
    }

    /// Like `check_integrity`, but with sequential reads, for a file that is larger than memory.
    pub(in crate::statefile::reader) fn check_sequentially(
        &self,
        stopped: &(dyn Fn() -> bool + Sync),
    ) -> Result<SumOrDefect, SqliteError> {
        let is_damaged = AtomicBool::new(false);
        // A scan of a damaged tree may be nearly endless.
        let is_over = || stopped() || is_damaged.load(Ordering::Relaxed);
        let compare = |reader: &Self| with_large_reads(|| reader.index_matches_table(&is_over));
        let (complaint, compared) = std::thread::scope(|scope| {
            let beside = Self::open(&self.path).ok().and_then(|second| {
                threads::start_in(scope, "index", move || compare(&second)).ok()
            });
            let complaint = self.check_structure();
            is_damaged.store(!matches!(complaint, Ok(None)), Ordering::Relaxed);
            let compared = match beside {
                Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                None => compare(self),
            };
            (complaint, compared)
        });
        if let Some(complaint) = complaint? {
            return Ok(Err(complaint));
        }
        let (result, rows) = compared?;
        self.rows.set(Some(rows));
        Ok(result)
    }

    fn check_structure(&self) -> Result<Option<String>, SqliteError> {
        self.context(with_large_reads(|| self.tree_check.run(&self.connection)))
    }

    /// Compares the table of the pairs with its index, as the module's comment describes. Also
    /// returns the number of rows.
    fn index_matches_table(
        &self,
        stopped: &dyn Fn() -> bool,
    ) -> Result<(SumOrDefect, u64), SqliteError> {
        let hasher = RandomState::new();
        let (mut rows, mut difference) = (0, 0_u64);
        let mut pairs = RowSum::default();
        self.scan_table_backwards(&mut |row, key, value| {
            rows += 1;
            pairs += RowSum::pair(key, value);
            difference = difference.wrapping_add(hasher.hash_one((row, key)));
            StopScan::when(stopped())
        })?;
        let mut search = self.context(self.connection.prepare(SEARCH))?;
        let (mut is_found, mut last) = (Ok(true), None::<String>);
        self.scan_index(&mut |row, key, _| {
            let ascends = last.as_deref().is_none_or(|last| last < key);
            let found = search.query_row([key], |found| found.get::<_, i64>(0));
            is_found = found.optional().map(|found| ascends && found == Some(row));
            key.clone_into(last.get_or_insert_default());
            difference = difference.wrapping_sub(hasher.hash_one((row, key)));
            StopScan::when(!matches!(is_found, Ok(true)) || stopped())
        })?;
        let agree = (self.context(is_found)? && difference == 0).then_some(pairs);
        let disagree = || format!("table {KV} and its index disagree");
        Ok((agree.ok_or_else(disagree), rows))
    }
}
