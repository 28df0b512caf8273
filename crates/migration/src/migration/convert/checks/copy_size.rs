//! The disk space of a copy, from the lengths of its rows.

use super::{FIXED_REDB_BYTES, Problem};
use crate::rows::kind::FileKind;
use crate::sqlite::vfs::page_checksum::RESERVED_BYTES;
use crate::sqlite::{MAX_ROW_BYTES, PAGE_BYTES, ROW_OVERHEAD_BYTES};

/// Bytes of a page of the copy.
const PAGE: u64 = PAGE_BYTES as u64;
/// The bytes of a page that SQLite can fill: all but the reserved ones.
const USABLE: u64 = PAGE - RESERVED_BYTES as u64;
/// SQLite keeps the first bytes of a row or an index entry in the B-tree page, and the rest in
/// overflow pages. The next three constants limit the bytes in the B-tree page: the maximum for a
/// row, the maximum for an index entry, and the minimum if overflow pages are used
/// (<https://sqlite.org/fileformat2.html#b_tree_pages>).
const MAX_LOCAL_IN_TABLE: u64 = USABLE - 35;
const MAX_LOCAL_IN_INDEX: u64 = (USABLE - 12) * 64 / 255 - 23;
const MIN_LOCAL_BYTES: u64 = (USABLE - 12) * 32 / 255 - 23;

/// Estimates the copy's size by filling pages as the backends fill them.
#[derive(Debug, Default)]
pub(super) struct CopySize {
    pub(super) rows: u64,
    /// Bytes of all pages in redb.
    redb_bytes: u64,
    /// Free bytes in redb's last leaf page.
    left_in_leaf: u64,
    /// The number of SQLite pages: the table's leaf pages, and all overflow pages.
    pages: u64,
    /// Bytes used in the last leaf page of SQLite's table.
    used_in_page: u64,
    /// Bytes of SQLite's index entries, without their overflow pages.
    index_bytes: u64,
}

impl CopySize {
    /// Adds the next row in key order. Returns a problem if the backend `kind` cannot hold the row.
    pub(super) fn add_row(&mut self, kind: FileKind, key: &str, value: &str) -> Option<Problem> {
        let bytes = (key.len() + value.len()) as u64;
        self.add(key.len() as u64, bytes);
        let number = self.rows;
        let is_huge = kind == FileKind::Sqlite && bytes + ROW_OVERHEAD_BYTES > MAX_ROW_BYTES;
        is_huge.then_some(Problem::HugeRow { number, bytes })
    }

    pub(super) fn add(&mut self, key_bytes: u64, row_bytes: u64) {
        self.rows += 1;
        self.add_to_redb(key_bytes, row_bytes);
        // A payload begins with its header's length, then the type of each column. The type of a
        // text of n bytes is 2n + 13 (https://sqlite.org/fileformat2.html#record_format).
        let text_type = |bytes: u64| varint_len(2 * bytes + 13);
        let payload = 1 + text_type(key_bytes) + text_type(row_bytes - key_bytes) + row_bytes;
        let cell = self.add_payload(payload, MAX_LOCAL_IN_TABLE) + varint_len(self.rows);
        if self.pages == 0 || self.used_in_page + cell > USABLE - 8 {
            self.pages += 1;
            self.used_in_page = 0;
        }
        self.used_in_page += cell;
        let payload = 2 + text_type(key_bytes) + key_bytes + varint_len(self.rows);
        self.index_bytes += self.add_payload(payload, MAX_LOCAL_IN_INDEX);
    }

    /// redb fills each leaf of format v3 when rows come in key order. The file doubles in length, but
    /// its unused part takes no space.
    fn add_to_redb(&mut self, key_bytes: u64, row_bytes: u64) {
        /// In bytes: the header of a leaf page, the two offsets of a row, and what a branch page stores
        /// for each child in addition to the child's key.
        const OVERHEAD: (u64, u64, u64) = (4, 8, 28);
        let cell = row_bytes + OVERHEAD.1;
        if cell > self.left_in_leaf {
            let leaf = (OVERHEAD.0 + cell).next_power_of_two().max(PAGE);
            // Branches end up half full, and long keys make many levels.
            self.redb_bytes += leaf + 4 * (key_bytes + OVERHEAD.2);
            self.left_in_leaf = PAGE - OVERHEAD.0;
        }
        self.left_in_leaf = self.left_in_leaf.saturating_sub(cell);
    }

    /// Counts the overflow pages that the payload needs. Returns the bytes that stay in the B-tree
    /// page.
    fn add_payload(&mut self, payload: u64, max_local: u64) -> u64 {
        /// The cell's offset in the page, and the number of the first overflow page.
        const POINTERS: u64 = 2 + 4;
        let local_if_overflow_is_full =
            MIN_LOCAL_BYTES + payload.saturating_sub(MIN_LOCAL_BYTES) % (USABLE - 4);
        let local = match payload {
            all if all <= max_local => all,
            _ if local_if_overflow_is_full <= max_local => local_if_overflow_is_full,
            _ => MIN_LOCAL_BYTES,
        };
        self.pages += (payload - local).div_ceil(USABLE - 4);
        local + varint_len(payload) + POINTERS
    }

    /// The size of the copy in the backend `kind`.
    pub(super) fn bytes(&self, kind: FileKind) -> u64 {
        match kind {
            FileKind::Sqlite => self.sqlite_bytes(),
            _ => self.redb_bytes + FIXED_REDB_BYTES,
        }
    }

    /// When rows are inserted in key order, table pages end up full, and index pages at least 3/4
    /// full. Inner pages add at most 1%.
    pub(super) fn sqlite_bytes(&self) -> u64 {
        let bytes = self.pages * PAGE + self.index_bytes * 4 / 3;
        bytes + bytes / 100
    }
}

/// The length of `number` as a SQLite varint, which has seven bits per byte.
fn varint_len(number: u64) -> u64 {
    u64::from((64 - (number | 1).leading_zeros()).div_ceil(7))
}
