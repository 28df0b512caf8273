//! Verifies the integrity of a SQLite source.
//!
//! `PRAGMA integrity_check` searches the index for each row of the table, which is slow. So a file that fits
//! into memory gets SQLite's check of its pages, and in parallel a [direct scan](super::direct). Only if one
//! of the two fails does `integrity_check` run, and decide.
//!
//! If the file does not fit into memory, each search may wait for the disk. In that case the table of the
//! pairs and its index are each read once, in their own order:
//!
//! - SQLite verifies the pages of all trees ([`tree_check`](crate::sqlite::tree_check)).
//! - The keys of the index must ascend, so each key is unique.
//! - A search in the index must find each key. A scan alone does not prove this, because SQLite
//!   decodes an entry differently when it searches. In key order, the searches need only pages that
//!   were just read.
//! - Table and index must have the same keys with the same row IDs. So the hashes of their entries
//!   must have the same sum; a sum does not depend on the order. The hash function has a random
//!   seed, so nobody can craft a file whose sums match although its entries differ.
//!
//! The first of these checks runs in parallel with the others, on a connection of its own. SQLite's check
//! begins with the table's last page. The table is scanned in the same direction, and SQLite's check stays
//! just behind that scan, so that the disk reads each page once for both. The other tables are small, and
//! get SQLite's complete check.
//!
//! In a file that does not fit into memory, an index entry with needless bytes or columns passes these checks
//! if it leads to its row.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::resume_unwind;

use rusqlite::OptionalExtension as _;

use super::{SqliteError, SqliteReader};
use crate::rows::sink::StopScan;
use crate::sqlite::tree_check::first_defect;
use crate::sqlite::vfs::{ScanRole, with_large_reads, with_large_scan};
use crate::sqlite::{KV, SEARCH_INDEX};
use aspen_base::model::checksum::RowSum;
use aspen_base::model::digest::{Digester, RowBatch};
use aspen_base::os::system_resources::memory;
use aspen_base::os::threads;

/// The row sum of the pairs of an intact file, or the first defect.
pub(crate) type SumOrDefect = Result<RowSum, String>;

impl SqliteReader {
    /// Checks the structure of the database, which is open as `file`, and computes the row sum of its pairs.
    /// A row that is not text is an error. Once `stopped` returns true, the result is meaningless.
    pub(crate) fn check_integrity(
        &self,
        file: &File,
        stopped: &(dyn Fn() -> bool + Sync),
    ) -> Result<SumOrDefect, SqliteError> {
        if !memory::can_hold(self.bytes()?) {
            return self.check_sequentially(stopped);
        }
        match self.check_directly(file, stopped) {
            Some(pairs) => return Ok(Ok(pairs)),
            None if stopped() => return Ok(Ok(RowSum::default())),
            None => {}
        }
        if let Some(defect) = self.context(first_defect(&self.connection, "integrity_check(1)"))? {
            return Ok(Err(defect));
        }
        let mut pairs = RowSum::default();
        self.scan_table(&mut |_, key, value| {
            pairs += RowSum::pair(key, value);
            StopScan::when(stopped())
        })?;
        Ok(Ok(pairs))
    }

    /// Whether the pages are intact, and the rest of the check can be left to a direct scan.
    pub(crate) fn check_before_direct_scan(&self, file: &File) -> bool {
        self.direct(file).is_some() && matches!(self.check_structure(ScanRole::default()), Ok(None))
    }

    /// The row sum of the pairs; `None` unless the file is certain to be intact.
    pub(super) fn check_directly(
        &self,
        file: &File,
        stopped: &(dyn Fn() -> bool + Sync),
    ) -> Option<RowSum> {
        let direct = self.direct(file)?;
        let scan = move || {
            let mut pairs = RowSum::default();
            let (mut digester, mut batch) = (Digester::default(), RowBatch::default());
            direct.run(&mut |key, value| {
                pairs += RowSum::pair(key, value);
                batch.push(key.as_bytes(), value.as_bytes());
                digester.drain_if_full(&mut batch);
                StopScan::when(stopped())
            })?;
            digester.batch(&batch);
            Some((digester.finish(), pairs))
        };
        let (digest, pairs) = std::thread::scope(|scope| {
            let thread = threads::start_in(scope, "pairs", scan).ok()?;
            let defect = self.check_structure(ScanRole::default());
            let scanned = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            scanned.filter(|_| matches!(defect, Ok(None)))
        })?;
        self.rows.set(Some(digest.rows));
        self.checked_pairs.set(Some((digest, pairs)));
        Some(pairs)
    }

    /// Like `check_sequentially`, but on one thread and within this reader's transaction, for a database
    /// that is in use. Calls `stopped` twice for each pair.
    pub fn check_in_use(&self, stopped: &dyn Fn() -> bool) -> Result<SumOrDefect, SqliteError> {
        match self.check_structure(ScanRole::default())? {
            Some(defect) => Ok(Err(defect)),
            None => Ok(self.index_matches_table(ScanRole::default(), stopped)?.0),
        }
    }

    /// Like `check_integrity`, but with sequential reads, for a file that is larger than memory.
    pub(crate) fn check_sequentially(
        &self,
        stopped: &(dyn Fn() -> bool + Sync),
    ) -> Result<SumOrDefect, SqliteError> {
        let (leader, follower) = ScanRole::pair();
        let (defect, compared) = std::thread::scope(|scope| {
            // If the thread cannot be started, `leader` is dropped, so `follower` does not wait for it.
            let beside = Self::open(&self.path).ok().and_then(move |second| {
                let compare = move || second.index_matches_table(leader, stopped);
                threads::start_in(scope, "index", compare).ok()
            });
            let defect = self.check_structure(follower);
            let compared = match beside {
                Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                None => self.index_matches_table(ScanRole::default(), stopped),
            };
            (defect, compared)
        });
        if let Some(defect) = defect? {
            return Ok(Err(defect));
        }
        let (result, rows) = compared?;
        self.rows.set(Some(rows));
        Ok(result)
    }

    fn check_structure(&self, role: ScanRole) -> Result<Option<String>, SqliteError> {
        self.context(with_large_scan(role, || {
            self.tree_check.run(&self.connection)
        }))
    }

    /// Compares the table of the pairs with its index, as the module's comment describes. Also
    /// returns the number of rows. Each scan ends at the first entry that is out of order: a corrupt
    /// tree could otherwise repeat its pages nearly without end.
    fn index_matches_table(
        &self,
        role: ScanRole,
        stopped: &dyn Fn() -> bool,
    ) -> Result<(SumOrDefect, u64), SqliteError> {
        let hasher = RandomState::new();
        let (mut rows, mut difference) = (0, 0_u64);
        let mut pairs = RowSum::default();
        let (mut descends, mut last_row) = (true, None);
        let mut add_row = |row: i64, key: &str, value: &str| {
            descends = last_row.replace(row).is_none_or(|last| row < last);
            rows += 1;
            pairs += RowSum::pair(key, value);
            difference = difference.wrapping_add(hasher.hash_one((row, key)));
            StopScan::when(!descends || stopped())
        };
        with_large_scan(role, || self.scan_table_backwards(&mut add_row))?;
        let mut search = self.context(self.connection.prepare(SEARCH_INDEX))?;
        let (mut is_found, mut last) = (Ok(true), None::<String>);
        let mut remove_entry = |row: i64, key: &str, _: &str| {
            let ascends = last.as_deref().is_none_or(|last| last < key);
            let found = search.query_row([key], |found| found.get::<_, i64>(0));
            is_found = found.optional().map(|found| ascends && found == Some(row));
            key.clone_into(last.get_or_insert_default());
            difference = difference.wrapping_sub(hasher.hash_one((row, key)));
            StopScan::when(!matches!(is_found, Ok(true)) || stopped())
        };
        with_large_reads(|| self.scan_index(&mut remove_entry))?;
        let agree = (self.context(is_found)? && descends && difference == 0).then_some(pairs);
        let disagree = || format!("table {KV} and its index disagree");
        Ok((agree.ok_or_else(disagree), rows))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::sqlite::SCHEMA;

    const PAGE: usize = 4096;
    /// The first byte of a page that is an inner page or a leaf of a table, or a leaf of an index.
    const PAGE_TYPES: [u8; 3] = [5, 13, 10];

    /// The file has several pieces, so SQLite's check waits for a scan that may end at any point.
    #[test]
    fn a_lost_or_misplaced_page_is_found_in_each_part_of_a_large_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        let rows = "WITH RECURSIVE numbers(n) AS (VALUES (1) UNION SELECT n + 1 FROM numbers LIMIT 4000) \
             INSERT INTO state_machine_kv SELECT format('%05d', n), format('%01000d', n) FROM numbers";
        let connection = rusqlite::Connection::open(&path).unwrap();
        connection.execute_batch(&[SCHEMA, rows].concat()).unwrap();
        drop(connection);
        let intact = std::fs::read(&path).unwrap();
        let passes = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let reader = SqliteReader::open(&path).unwrap();
            matches!(reader.check_sequentially(&|| false), Ok(Ok(_)))
        };
        assert!(passes(&intact));

        for page_type in PAGE_TYPES {
            // The first pages are the roots of the tables.
            let starts = (8 * PAGE..intact.len()).step_by(PAGE);
            let starts = Vec::from_iter(starts.filter(|start| intact[*start] == page_type));
            let last = starts.len() - 1;
            for (number, other) in [(0, last), (last / 2, last), (last, 0)] {
                let (start, other) = (starts[number], starts[other]);
                for page in [&[0; PAGE], &intact[other..other + PAGE]] {
                    let mut bytes = intact.clone();
                    bytes[start..start + PAGE].copy_from_slice(page);
                    assert!(!passes(&bytes), "type {page_type}, at {start}");
                }
            }
        }
    }
}
