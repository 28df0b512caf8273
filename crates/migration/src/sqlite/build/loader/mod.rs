//! Bulk-loads the table of pairs and its index from sorted rows, in SQLite's file format
//! (<https://sqlite.org/fileformat2.html>).
//!
//! Both b-trees are built from the leaves up, so no row is searched for, no page is split, and each page is
//! written once. This file encodes the cells, `btree` puts the cells into pages, and `page_writer` appends
//! the pages to the file.
//!
//! Invariant: the loaded file is not trusted. It is compared with the source's rows before it is used
//! (`super::verify`).

mod btree;
mod page_writer;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::atomic::AtomicBool;

use self::btree::BTree;
use self::page_writer::{PageWriter, USABLE_BYTES};
use crate::rows::stream::Feed;
use crate::rows::write_error::TargetError;
use crate::sqlite::pages::{INDEX_LEAF, PageNumber, TABLE_LEAF, local_bytes};
use crate::sqlite::schema::Roots;
use crate::sqlite::{MAX_ROW_BYTES, ROW_OVERHEAD_BYTES};

/// Loads pairs into the database `path`, which has no pairs yet. No connection may have it open.
///
/// Ends at the first pair whose key does not ascend, or that may be too long for SQLite. That pair is
/// then the feed's [current row](Feed::row).
pub(super) fn load(
    path: &Path,
    roots: Roots,
    feed: &mut Feed,
    stop: &AtomicBool,
) -> Result<(), TargetError> {
    let mut loader = Loader {
        pages: PageWriter::open(path, stop)?,
        table: BTree::table(roots.table),
        index: BTree::index(roots.index),
        rows: 0,
        last_key: Vec::new(),
        header: Vec::new(),
        cell: Vec::new(),
    };
    while feed.advance()
        && let Some((key, value)) = feed.row()
        && loader.accepts(key, value)
    {
        loader.add(key, value)?;
    }
    loader.table.finish(&mut loader.pages)?;
    loader.index.finish(&mut loader.pages)?;
    loader.pages.finish()
}

struct Loader<'a> {
    pages: PageWriter<'a>,
    table: BTree,
    index: BTree,
    /// The number of rows so far, which is also the last row ID.
    rows: u64,
    last_key: Vec<u8>,
    /// The header of the current record. Like `cell`, it is kept to save an allocation for each row.
    header: Vec<u8>,
    cell: Vec<u8>,
}

impl Loader<'_> {
    fn accepts(&self, key: &[u8], value: &[u8]) -> bool {
        let ascends = self.rows == 0 || key > self.last_key.as_slice();
        ascends && (key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES <= MAX_ROW_BYTES
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), TargetError> {
        self.rows += 1;
        key.clone_into(&mut self.last_key);
        let key = Column::text(key);

        self.encode_cell(TABLE_LEAF, [key, Column::text(value)])?;
        self.table
            .push_row(self.rows, &self.cell, &mut self.pages)?;

        let row_id = self.rows.to_be_bytes();
        self.encode_cell(INDEX_LEAF, [key, Column::row_id(&row_id)])?;
        self.index.push_entry(&self.cell, &mut self.pages)
    }

    /// Encodes a record into `self.cell`, for a page of this `kind`. The part of the record that does not
    /// fit into the cell is written to overflow pages.
    fn encode_cell(&mut self, kind: u8, columns: [Column<'_>; 2]) -> Result<(), TargetError> {
        let [first, second] = columns;
        self.header.clear();
        // The header begins with its own length, which is below 128 and so takes one byte.
        self.header.push(0);
        put_varint(&mut self.header, first.serial_type);
        put_varint(&mut self.header, second.serial_type);
        self.header[0] = self.header.len().to_le_bytes()[0];
        let mut record = RecordParts([&self.header, first.bytes, second.bytes]);

        self.cell.clear();
        put_varint(&mut self.cell, record.len() as u64);
        if kind == TABLE_LEAF {
            put_varint(&mut self.cell, self.rows);
        }
        let local = local_bytes(kind, record.len(), USABLE_BYTES);
        record.move_to(&mut self.cell, local);
        if record.len() > 0 {
            self.cell.extend(self.pages.next_number().to_be_bytes());
            write_overflow(record, &mut self.pages)?;
        }
        Ok(())
    }
}

/// Appends a chain of overflow pages. Each page begins with the number of the next page, or with 0 if it is
/// the last.
fn write_overflow(
    mut rest: RecordParts<'_>,
    pages: &mut PageWriter<'_>,
) -> Result<(), TargetError> {
    const CONTENT_BYTES: usize = USABLE_BYTES - size_of::<PageNumber>();
    let mut page = Vec::with_capacity(USABLE_BYTES);
    while rest.len() > 0 {
        let next = if rest.len() > CONTENT_BYTES {
            page_writer::page_after(pages.next_number())
        } else {
            0
        };
        page.clear();
        page.extend(next.to_be_bytes());
        rest.move_to(&mut page, CONTENT_BYTES);
        pages.append(&page)?;
    }
    Ok(())
}

/// A value in a record (<https://sqlite.org/fileformat2.html#record_format>).
#[derive(Clone, Copy)]
struct Column<'a> {
    serial_type: u64,
    bytes: &'a [u8],
}

impl<'a> Column<'a> {
    fn text(bytes: &'a [u8]) -> Self {
        let serial_type = 2 * bytes.len() as u64 + 13;
        Self { serial_type, bytes }
    }

    /// Encodes a row ID in the fewest bytes that hold the number with its sign, as SQLite does.
    fn row_id(big_endian: &'a [u8; 8]) -> Self {
        let (serial_type, length) = match u64::from_be_bytes(*big_endian) {
            1 => (9, 0),
            ..0x80 => (1, 1),
            0x80..0x8000 => (2, 2),
            0x8000..0x80_0000 => (3, 3),
            0x80_0000..0x8000_0000 => (4, 4),
            0x8000_0000..0x8000_0000_0000 => (5, 6),
            _ => (6, 8),
        };
        let bytes = &big_endian[8 - length..];
        Self { serial_type, bytes }
    }
}

/// The bytes of a record that are not written yet: the rest of its header and of its two columns. The three
/// parts are not joined, because a value can have hundreds of megabytes.
struct RecordParts<'a>([&'a [u8]; 3]);

impl RecordParts<'_> {
    fn len(&self) -> usize {
        self.0.iter().map(|part| part.len()).sum()
    }

    /// Moves the first bytes to the end of `out`, at most `limit` of them.
    fn move_to(&mut self, out: &mut Vec<u8>, mut limit: usize) {
        for part in &mut self.0 {
            let (moved, rest) = part.split_at(part.len().min(limit));
            out.extend_from_slice(moved);
            limit -= moved.len();
            *part = rest;
        }
    }
}

/// Appends a big-endian varint. `number` is below 2^56, so the ninth byte's special form is not needed.
fn put_varint(out: &mut Vec<u8>, number: u64) {
    let group = |n: u32| (number >> (7 * n)).to_le_bytes()[0] & 0x7f;
    for n in (1..=(number | 1).ilog2() / 7).rev() {
        out.push(group(n) | 0x80);
    }
    out.push(group(0));
}
