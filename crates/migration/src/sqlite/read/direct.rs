//! Reads the pairs in key order directly from the pages of their two b-trees, and compares the table with
//! its index on the way (<https://sqlite.org/fileformat2.html>). That is several times faster than SQLite's
//! scan plus its search for each key.
//!
//! The scan follows the index, and looks up the row of each entry. It is complete only if:
//!
//! - every record is encoded as SQLite itself encodes it. Each of SQLite's decoders then reads the same
//!   columns, so its search finds every key that a scan finds.
//! - the keys ascend, each leads to a row with the same key, and no row is left over.
//! - all keys and values are UTF-8 text.
//!
//! Invariant: this module never calls a file corrupt. It gives up at anything unusual, also at a failed
//! read, and SQLite then decides. The layout of the pages is left to [SQLite's check](crate::sqlite::tree_check).

use std::borrow::Cow;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use crate::rows::sink::RowSink;
use crate::sqlite::MAX_ROW_BYTES;
use crate::sqlite::pages::{
    INDEX_BRANCH, INDEX_LEAF, PageNumber, RESERVED_BYTES_AT, TABLE_BRANCH, TABLE_LEAF, local_bytes,
    number_at,
};
use crate::sqlite::schema::Roots;
use crate::sqlite::trees::{MAX_DEPTH, integer_of, take_varint};

/// A database that has no write-ahead log.
pub(super) struct DirectScan<'f> {
    file: &'f File,
    file_bytes: u64,
    page_bytes: u64,
    usable_bytes: usize,
    roots: Roots,
    /// The memory for leaves of the table that are partly read.
    kept_bytes: u64,
}

/// A page of a b-tree, without its reserved bytes.
struct Page {
    bytes: Box<[u8]>,
}

/// The leaves of the table, in the order of their row IDs.
///
/// A leaf stays in memory until all its rows are read, while there is room. So a table in key order needs
/// one leaf at a time, and each leaf of a table in random order is still read only once.
struct Leaves {
    /// For each leaf, the highest row ID that it may have.
    last_rows: Vec<i64>,
    leaves: Vec<Leaf>,
    /// The position of the leaf that was used last.
    current: usize,
    /// How many more leaves may stay in memory.
    room: u64,
}

impl Leaves {
    /// Makes the leaf of `row` the current one. Returns the row's position in it if row IDs have no gaps.
    fn move_to(&mut self, row: i64) -> u16 {
        let before = |leaf: usize| leaf.checked_sub(1).map_or(0, |it| self.last_rows[it]);
        if !(before(self.current) < row && row <= self.last_rows[self.current]) {
            let found = self.last_rows.partition_point(|last| *last < row);
            self.current = found.min(self.last_rows.len() - 1);
        }
        let guess = row.wrapping_sub(before(self.current)).wrapping_sub(1);
        u16::try_from(guess).unwrap_or(0)
    }
}

struct Leaf {
    number: PageNumber,
    /// `None` until the page is read for the first time.
    unread_rows: Option<u16>,
    page: Option<Page>,
}

impl<'f> DirectScan<'f> {
    pub(super) fn new(
        file: &'f File,
        page_bytes: u32,
        roots: Roots,
        kept_bytes: u64,
    ) -> Option<Self> {
        let mut reserved = [0];
        file.read_exact_at(&mut reserved, RESERVED_BYTES_AT as u64)
            .ok()?;
        Some(Self {
            file,
            file_bytes: file.metadata().ok()?.len(),
            page_bytes: page_bytes.into(),
            usable_bytes: page_bytes as usize - usize::from(reserved[0]),
            roots,
            kept_bytes,
        })
    }

    /// Hands the pairs to `sink`, in key order. `None` unless the scan is complete.
    pub(super) fn run(&self, sink: RowSink<'_>) -> Option<()> {
        let mut table = self.leaves()?;
        let mut previous = None::<Vec<u8>>;
        self.each_entry(self.roots.index, 1, &mut |entry| {
            let (key, kind, row) = columns(entry)?;
            if previous.as_deref().is_some_and(|previous| previous >= key) {
                return None;
            }
            key.clone_into(previous.get_or_insert_default());
            self.with_row(&mut table, integer_of(kind, row)?, |record| {
                let (own_key, kind, value) = columns(record)?;
                if own_key != key || text_bytes(kind)? != value.len() {
                    return None;
                }
                sink(str::from_utf8(key).ok()?, str::from_utf8(value).ok()?).ok()
            })
        })?;
        let is_read = |leaf: &Leaf| leaf.unread_rows == Some(0);
        table.leaves.iter().all(is_read).then_some(())
    }

    fn read(&self, number: PageNumber) -> Option<Box<[u8]>> {
        let at = u64::from(number.checked_sub(1)?) * self.page_bytes;
        let mut bytes = vec![0; self.usable_bytes].into_boxed_slice();
        self.file.read_exact_at(&mut bytes, at).ok()?;
        Some(bytes)
    }

    /// An empty page is unusual, even as the root of an empty tree: SQLite is fast enough for that.
    fn page(&self, number: PageNumber, kinds: &[u8]) -> Option<Page> {
        let bytes = self.read(number)?;
        Some(Page { bytes }).filter(|page| kinds.contains(&page.kind()) && page.cells() > 0)
    }

    /// The record of `length` bytes that begins at `start`, on a page of this `kind`.
    fn record<'p>(&self, kind: u8, length: u64, start: &'p [u8]) -> Option<Cow<'p, [u8]>> {
        if length > self.file_bytes.min(MAX_ROW_BYTES) {
            return None;
        }
        let length = usize::try_from(length).ok()?;
        let (local, rest) = start.split_at_checked(local_bytes(kind, length, self.usable_bytes))?;
        if local.len() == length {
            return Some(local.into());
        }
        let (mut record, mut next) = (local.to_vec(), number_at(rest, 0)?);
        record.try_reserve_exact(length - local.len()).ok()?;
        while record.len() < length {
            let page = self.read(next)?;
            record.extend(&page[4..page.len().min(4 + length - record.len())]);
            next = number_at(&page, 0)?;
        }
        (next == 0).then_some(record.into())
    }

    /// Hands the records of the index below the page `number` to `take`, in their order.
    fn each_entry(
        &self,
        number: PageNumber,
        depth: usize,
        take: &mut impl FnMut(&[u8]) -> Option<()>,
    ) -> Option<()> {
        let page = self.page(number, &[INDEX_LEAF, INDEX_BRANCH]);
        let page = page.filter(|_| depth < MAX_DEPTH)?;
        for position in 0..page.cells() {
            let mut cell = page.cell(position)?;
            if page.is_branch() {
                self.each_entry(number_at(cell.split_off(..4)?, 0)?, depth + 1, take)?;
            }
            let length = take_shortest_varint(&mut cell)?;
            take(&self.record(page.kind(), length, cell)?)?;
        }
        if page.is_branch() {
            self.each_entry(page.last_child()?, depth + 1, take)?;
        }
        Some(())
    }

    /// Reads the table's branches, level by level.
    fn leaves(&self) -> Option<Leaves> {
        let mut level = vec![(i64::MAX, self.roots.table)];
        for _ in 1..MAX_DEPTH {
            if self.page(level[0].1, &[TABLE_LEAF]).is_some() {
                let leaf = |number| Leaf {
                    number,
                    unread_rows: None,
                    page: None,
                };
                let all = level.into_iter().map(|(last, number)| (last, leaf(number)));
                let (last_rows, leaves) = all.unzip();
                return Some(Leaves {
                    last_rows,
                    leaves,
                    current: 0,
                    room: self.kept_bytes / self.page_bytes,
                });
            }
            let mut below = Vec::new();
            for (last_row, number) in level {
                let branch = self.page(number, &[TABLE_BRANCH])?;
                for position in 0..branch.cells() {
                    let mut cell = branch.cell(position)?;
                    let child = number_at(cell.split_off(..4)?, 0)?;
                    below.push((take_shortest_varint(&mut cell)?.cast_signed(), child));
                }
                below.push((last_row, branch.last_child()?));
                // Branches that form a cycle would multiply with each level.
                if below.len() as u64 > self.file_bytes / self.page_bytes {
                    return None;
                }
            }
            level = below;
        }
        None
    }

    /// Hands the record of a `row` to `take`, and counts the row as read.
    fn with_row(
        &self,
        table: &mut Leaves,
        row: i64,
        take: impl FnOnce(&[u8]) -> Option<()>,
    ) -> Option<()> {
        let guess = table.move_to(row);
        let leaf = &mut table.leaves[table.current];
        table.room += u64::from(leaf.page.is_some());
        let page = leaf.page.take();
        let page = page.or_else(|| self.page(leaf.number, &[TABLE_LEAF]))?;
        let (length, start) = page.find_row(row, guess)?;
        take(&self.record(TABLE_LEAF, length, start)?)?;
        let unread_rows = leaf.unread_rows.unwrap_or(page.cells()).checked_sub(1)?;
        leaf.unread_rows = Some(unread_rows);
        if unread_rows > 0 && table.room > 0 {
            table.room -= 1;
            leaf.page = Some(page);
        }
        Some(())
    }
}

impl Page {
    fn kind(&self) -> u8 {
        self.bytes[0]
    }

    fn is_branch(&self) -> bool {
        matches!(self.kind(), TABLE_BRANCH | INDEX_BRANCH)
    }

    fn cells(&self) -> u16 {
        u16::from_be_bytes([self.bytes[3], self.bytes[4]])
    }

    fn last_child(&self) -> Option<PageNumber> {
        number_at(&self.bytes, 8)
    }

    /// The bytes from a cell to the end of the page.
    fn cell(&self, position: u16) -> Option<&[u8]> {
        let header_bytes = if self.is_branch() { 12 } else { 8 };
        let pointer = self.bytes.get(header_bytes + 2 * usize::from(position)..)?;
        self.bytes
            .get(u16::from_be_bytes(*pointer.first_chunk()?).into()..)
    }

    /// Searches a leaf of the table. Returns the length of the row's record, and where that begins. The
    /// search begins at the position `guess`, because each step may miss the processor's cache.
    fn find_row(&self, row: i64, guess: u16) -> Option<(u64, &[u8])> {
        let mut range = 0..self.cells();
        let mut middle = guess.min(range.end - 1);
        while !range.is_empty() {
            let mut cell = self.cell(middle)?;
            let length = take_shortest_varint(&mut cell)?;
            match take_shortest_varint(&mut cell)?.cast_signed() {
                found if found < row => range.start = middle + 1,
                found if found > row => range.end = middle,
                _ => return Some((length, cell)),
            }
            middle = range.start.midpoint(range.end);
        }
        None
    }
}

/// Splits a record of two columns, of which the first is text. Returns that text, the serial type of the
/// second column, and the rest of the record.
fn columns(record: &[u8]) -> Option<(&[u8], u64, &[u8])> {
    let (header, body) = record.split_at_checked((*record.first()?).into())?;
    let mut kinds = header.get(1..)?;
    let (text, rest) = body.split_at_checked(text_bytes(take_shortest_varint(&mut kinds)?)?)?;
    let second_kind = take_shortest_varint(&mut kinds)?;
    kinds.is_empty().then_some((text, second_kind, rest))
}

/// The length of a column with this serial type, if it is text.
fn text_bytes(kind: u64) -> Option<usize> {
    let doubled = kind.checked_sub(13).filter(|it| it.is_multiple_of(2))?;
    usize::try_from(doubled / 2).ok()
}

/// Refuses leading zeros, which SQLite's scan skips and its search does not.
#[inline]
fn take_shortest_varint(bytes: &mut &[u8]) -> Option<u64> {
    bytes.first().filter(|first| **first != 0x80)?;
    take_varint(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use proptest::prelude::*;
    use rusqlite::Connection;

    use super::*;
    use crate::rows::sink::StopScan;
    use crate::sqlite::SCHEMA;
    use crate::sqlite::read::{SqliteError, SqliteReader};
    use crate::sqlite::tree_check::first_defect;

    type Pairs = Vec<(String, String)>;

    /// Small pages give deep trees. The rows are in no order, and some have overflow pages or were deleted.
    fn make(path: &Path, rows: u32) {
        let fill = format!(
            "PRAGMA page_size = 512; PRAGMA synchronous = OFF; {SCHEMA}
             WITH RECURSIVE numbers(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM numbers LIMIT {rows})
             INSERT INTO state_machine_kv SELECT format('ä%.*c%d', iif(n % 23, 1, 700), 'k', n * 7919 % 10007),
               format('%.*c', iif(n % 17, n % 40, 1500), 'v') FROM numbers;
             DELETE FROM state_machine_kv WHERE rowid % 11 = 0;
             INSERT INTO state_machine_kv(rowid, key, value) VALUES (-5, '', ''), (1 << 40, 'z', '')"
        );
        Connection::open(path)
            .unwrap()
            .execute_batch(&fill)
            .unwrap();
    }

    fn collected<T>(scan: impl FnOnce(RowSink<'_>) -> T) -> (T, Pairs) {
        let mut pairs = Vec::new();
        let result = scan(&mut |key, value| {
            pairs.push((key.to_owned(), value.to_owned()));
            Ok(())
        });
        (result, pairs)
    }

    #[test]
    fn an_intact_file_is_read_as_by_sqlite_with_any_amount_of_memory() {
        let dir = tempfile::tempdir().unwrap();
        for rows in [1, 3000] {
            let path = dir.path().join(format!("{rows}.db"));
            make(&path, rows);
            let (mut reader, file) = (
                SqliteReader::open(&path).unwrap(),
                File::open(&path).unwrap(),
            );
            let (_, expected) = collected(|sink| reader.scan(sink).unwrap());
            for kept_bytes in [0, 2048, 1 << 20] {
                reader.kept_bytes = kept_bytes;
                let direct = reader.direct(&file).unwrap();
                assert_eq!(
                    collected(|sink| direct.run(sink)),
                    (Some(()), expected.clone())
                );
                assert_eq!(direct.run(&mut |_, _| Err(StopScan)), None);
            }
        }
    }

    #[test]
    fn sqlite_goes_on_where_the_direct_scan_gives_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        // The varint of this row ID begins with seven zero bits.
        let rows = "INSERT INTO state_machine_kv VALUES ('a', printf('%4000d', 1)), ('c', printf('%4000d', 3));
             INSERT INTO state_machine_kv(rowid, key, value) VALUES (1 << 56, 'b', printf('%4000d', 2))";
        let connection = Connection::open(&path).unwrap();
        connection.execute_batch(&[SCHEMA, rows].concat()).unwrap();
        let (reader, file) = (
            SqliteReader::open(&path).unwrap(),
            File::open(&path).unwrap(),
        );
        let (end, first) = collected(|sink| reader.direct(&file).unwrap().run(sink));
        assert_eq!((end, first.len()), (None, 1));
        let (_, pairs) = collected(|sink| {
            reader
                .scan_file(&file, || Ok::<_, SqliteError>(()), sink)
                .unwrap()
        });
        assert_eq!(pairs, collected(|sink| reader.scan(sink).unwrap()).1);
        assert!(reader.check_integrity(&file, &|| false).unwrap().is_ok());
    }

    /// Whether the file passes the check. If it does, SQLite must agree in every way.
    fn passes_rightly(path: &Path) -> bool {
        let (Ok(reader), file) = (SqliteReader::open(path), File::open(path).unwrap()) else {
            return false;
        };
        if reader.check_directly(&file, &|| false).is_none() {
            return false;
        }
        let defect = first_defect(reader.connection(), "integrity_check(1)");
        assert_eq!(defect, Ok(None));
        let (_, pairs) = collected(|sink| {
            reader
                .scan_file(&file, || Ok::<_, SqliteError>(()), sink)
                .unwrap()
        });
        assert_eq!(pairs, collected(|sink| reader.scan(sink).unwrap()).1);
        for (key, value) in pairs {
            assert_eq!(reader.get(&key).unwrap(), Some(value));
        }
        true
    }

    proptest! {
        #![proptest_config(common::seed::cases(200))]

        #[test]
        fn no_changed_file_passes_that_sqlite_would_refuse_or_read_differently(
            changes in prop::collection::vec((any::<prop::sample::Index>(), 1..=255_u8), 8),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("state-machine.db");
            make(&path, 60);
            prop_assert!(passes_rightly(&path));
            let intact = std::fs::read(&path).unwrap();
            // The other bytes are mostly unused, or within long texts.
            let places = Vec::from_iter((512..intact.len()).filter(|at| at % 512 < 12 || !b"\0kv".contains(&intact[*at])));
            for (place, bits) in changes {
                let mut bytes = intact.clone();
                bytes[*place.get(&places)] ^= bits;
                std::fs::write(&path, bytes).unwrap();
                passes_rightly(&path);
            }
        }
    }
}
