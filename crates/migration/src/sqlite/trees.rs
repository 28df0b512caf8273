//! Reads the b-trees of a SQLite file and their records, without SQLite. Any byte may be wrong. A page or
//! cell that cannot be decoded is a *gap*, and the rest of the tree is still read.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Range;

use super::pages::{
    HEADER_BYTES, INDEX_BRANCH, INDEX_LEAF, PageFile, PageNumber, TABLE_BRANCH, TABLE_LEAF,
    local_bytes, number_at,
};

/// The maximum depth of a b-tree, which is SQLite's own limit.
pub(super) const MAX_DEPTH: usize = 20;
/// The size of a disk sector: the smallest unit that a disk loses.
const SECTOR_BYTES: usize = 512;

/// A column of a record.
#[derive(Debug)]
pub(crate) enum Column {
    Null,
    Integer(i64),
    Text(String),
    Blob(Vec<u8>),
}

/// A row of a table, or an entry of an index.
#[derive(Debug)]
pub(crate) struct TreeRow {
    /// The row ID. It is 0 for an entry of an index, which has the row ID in its last column.
    pub(crate) id: i64,
    pub(crate) columns: Vec<Column>,
    /// Whether a page that holds a part of the row fails its page checksum.
    pub(crate) is_suspect: bool,
}

/// The pages of a table or an index that its root leads to, without overflow pages.
#[derive(Default)]
pub(crate) struct TreePages {
    pub(crate) root: PageNumber,
    pub(crate) pages: BTreeSet<PageNumber>,
    /// The pages that fail their page checksum, or lie below a branch that does.
    pub(crate) suspect: BTreeSet<PageNumber>,
    /// Whether a page of the tree is unreadable or malformed, or was reached twice.
    pub(crate) has_gap: bool,
    /// Whether a corrupt page may have had children.
    pub(crate) has_lost_branch: bool,
}

impl TreePages {
    pub(crate) fn is_intact(&self) -> bool {
        !self.has_gap && self.suspect.is_empty()
    }
}

/// Receives the entries of an index in their order; `None` is a gap.
pub(crate) type IndexSink<'a> = &'a mut dyn FnMut(Option<TreeRow>);

struct TreePage {
    bytes: Vec<u8>,
    kind: u8,
    /// The offsets of its cells.
    cells: Vec<usize>,
    last_child: PageNumber,
    is_suspect: bool,
}

impl TreePage {
    fn read(file: &PageFile<'_>, number: PageNumber) -> Option<Self> {
        let bytes = file.read(number)?;
        let header = &bytes[if number == 1 { HEADER_BYTES } else { 0 }..];
        let kind = header[0];
        let header_bytes = match kind {
            TABLE_LEAF | INDEX_LEAF => 8,
            TABLE_BRANCH | INDEX_BRANCH => 12,
            _ => return None,
        };
        let count = usize::from(u16::from_be_bytes([header[3], header[4]]));
        let offsets = header[header_bytes..].as_chunks().0.iter().take(count);
        Some(Self {
            cells: offsets.map(|it| u16::from_be_bytes(*it).into()).collect(),
            last_child: number_at(header, 8)?,
            is_suspect: file.is_suspect(number, &bytes),
            kind,
            bytes,
        })
    }

    /// Whether a cell's offset lies outside the page. Garbage may begin like a page header, but its offsets
    /// are arbitrary.
    fn is_malformed(&self) -> bool {
        self.cells.iter().any(|at| *at >= self.bytes.len())
    }

    /// The page numbers of a branch's children; none for a leaf. 0 stands for a number that cannot be read.
    fn children(&self) -> Vec<PageNumber> {
        if [TABLE_LEAF, INDEX_LEAF].contains(&self.kind) {
            return Vec::new();
        }
        let child = |at: &usize| number_at(&self.bytes, *at).unwrap_or(0);
        self.cells
            .iter()
            .map(child)
            .chain([self.last_child])
            .collect()
    }

    /// The row of each cell; `None` for one that is corrupt.
    fn rows(&self, file: &PageFile<'_>) -> Vec<Option<TreeRow>> {
        let cells: Vec<_> = self.cells.iter().map(|at| self.cell(file, *at)).collect();
        let is_corrupt = cells.iter().any(Option::is_none);
        // A value may hold zeros. So a zeroed sector makes a row count as corrupt only if another cell of
        // the page is corrupt.
        let has_zeroed_sector = |place: &Range<usize>| {
            let sectors = self.bytes.chunks(SECTOR_BYTES);
            let sectors = sectors.take(place.end.div_ceil(SECTOR_BYTES));
            sectors.skip(place.start / SECTOR_BYTES).any(is_zeroed)
        };
        let row_of = |cell: Option<(TreeRow, Range<usize>)>| {
            let (row, place) = cell?;
            if is_corrupt && has_zeroed_sector(&place) {
                return None;
            }
            Some(row)
        };
        cells.into_iter().map(row_of).collect()
    }

    /// The row of the cell at `start`, and the bytes of this page that it takes.
    fn cell(&self, file: &PageFile<'_>, start: usize) -> Option<(TreeRow, Range<usize>)> {
        let child_bytes = if self.kind == INDEX_BRANCH { 4 } else { 0 };
        let mut rest = self.bytes.get(start + child_bytes..)?;
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        let mut id = 0;
        if self.kind == TABLE_LEAF {
            id = take_varint(&mut rest)?.cast_signed();
        }
        let local = local_bytes(self.kind, length, file.usable_bytes);
        let mut record = rest.split_off(..local)?.to_vec();
        let mut is_suspect = self.is_suspect;
        if local < length {
            let first = number_at(rest.split_off(..4)?, 0)?;
            is_suspect |= read_overflow(file, first, length, &mut record)?;
        }
        let columns = decode(&record)?;
        Some((
            TreeRow {
                id,
                columns,
                is_suspect,
            },
            start..self.bytes.len() - rest.len(),
        ))
    }
}

fn is_zeroed(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Extends `record` to `length` bytes from a chain of overflow pages. Returns whether one of the pages is
/// suspect, or `None` if the chain is corrupt.
fn read_overflow(
    file: &PageFile<'_>,
    mut next: PageNumber,
    length: usize,
    record: &mut Vec<u8>,
) -> Option<bool> {
    let mut is_suspect = false;
    let mut visited = BTreeSet::new();
    while record.len() < length {
        let page = file.read(next).filter(|_| visited.insert(next))?;
        let part = &page[4..file.usable_bytes.min(4 + length - record.len())];
        // A lost last page looks like a value that ends with zeros.
        if part.len() > 1 && is_zeroed(&page) && record.last() != Some(&0) {
            return None;
        }
        record.extend(part);
        is_suspect |= file.is_suspect(next, &page);
        next = number_at(&page, 0)?;
    }
    (next == 0).then_some(is_suspect)
}

#[inline]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for _ in 0..8 {
        let byte = *bytes.split_off_first()?;
        number = number << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some(number);
        }
    }
    Some(number << 8 | u64::from(*bytes.split_off_first()?))
}

/// The length of a column with this serial type, if it is an integer.
fn integer_bytes(kind: u64) -> Option<usize> {
    match kind {
        1..=4 => usize::try_from(kind).ok(),
        5 => Some(6),
        6 => Some(8),
        8 | 9 => Some(0),
        _ => None,
    }
}

/// `None` unless `bytes` are exactly an integer with this serial type.
#[inline]
pub(super) fn integer_of(kind: u64, bytes: &[u8]) -> Option<i64> {
    let start = match bytes.first() {
        _ if integer_bytes(kind)? != bytes.len() => return None,
        Some(first) => -i64::from(first >> 7),
        None => i64::from(kind == 9),
    };
    Some(
        bytes
            .iter()
            .fold(start, |sum, it| sum << 8 | i64::from(*it)),
    )
}

/// `None` unless the columns fill `record` exactly, and all text is UTF-8.
fn decode(record: &[u8]) -> Option<Vec<Column>> {
    let mut rest = record;
    let header_bytes = usize::try_from(take_varint(&mut rest)?).ok()?;
    let mut types = record.get(record.len() - rest.len()..header_bytes)?;
    let mut body = record.get(header_bytes..)?;
    let mut columns = Vec::new();
    while !types.is_empty() {
        let kind = take_varint(&mut types)?;
        columns.push(match kind {
            0 => Column::Null,
            1..=6 | 8 | 9 => {
                let bytes = body.split_off(..integer_bytes(kind)?)?;
                Column::Integer(integer_of(kind, bytes)?)
            }
            // No table of a state machine has a floating-point number.
            7 | 10 | 11 => return None,
            _ => {
                let bytes = body
                    .split_off(..usize::try_from((kind - 12) / 2).ok()?)?
                    .to_vec();
                if kind % 2 == 0 {
                    Column::Blob(bytes)
                } else {
                    Column::Text(String::from_utf8(bytes).ok()?)
                }
            }
        });
    }
    body.is_empty().then_some(columns)
}

impl PageFile<'_> {
    /// Where the last readable row in a page ends. SQLite fills a page from its end.
    pub(super) fn end_of_rows(&self, number: PageNumber) -> Option<usize> {
        let page = TreePage::read(self, number).filter(|page| page.kind != TABLE_BRANCH)?;
        if page.is_malformed() {
            return None;
        }
        let rows = page.cells.iter().filter_map(|at| page.cell(self, *at));
        let with_key = rows.filter(|(row, _)| matches!(row.columns[..], [Column::Text(_), _, ..]));
        with_key.map(|(_, place)| place.end).max()
    }

    pub(crate) fn pages_of_tree(&self, root: PageNumber) -> TreePages {
        let mut tree = TreePages {
            root,
            ..TreePages::default()
        };
        // All leaves have the same depth, so corruption at a smaller depth has hit a branch.
        let (mut leaf_depth, mut corrupt_depth) = (usize::MAX, usize::MAX);
        // Level by level, and each level in the order of the file, so that the disk is read sequentially.
        let mut pending = BinaryHeap::from([Reverse((1, root, false))]);
        while let Some(Reverse((depth, number, is_below_suspect))) = pending.pop() {
            let Some(page) = TreePage::read(self, number).filter(|_| tree.pages.insert(number))
            else {
                tree.has_gap = true;
                corrupt_depth = corrupt_depth.min(depth - usize::from(number == 0));
                continue;
            };
            let is_suspect = is_below_suspect || page.is_suspect;
            let children = page.children();
            tree.suspect.extend(is_suspect.then_some(number));
            tree.has_gap |= page.is_malformed();
            if is_suspect || page.is_malformed() {
                corrupt_depth = corrupt_depth.min(depth);
            } else if children.is_empty() {
                leaf_depth = depth;
            }
            pending.extend(
                children
                    .into_iter()
                    .map(|child| Reverse((depth + 1, child, is_suspect))),
            );
        }
        tree.has_lost_branch = corrupt_depth < leaf_depth;
        tree
    }

    pub(crate) fn children_of(&self, number: PageNumber) -> Vec<PageNumber> {
        TreePage::read(self, number).map_or_else(Vec::new, |page| page.children())
    }

    /// The rows or index entries in a page, if it has any; `None` for one that is corrupt.
    pub(crate) fn rows_of_page(&self, number: PageNumber) -> Vec<Option<TreeRow>> {
        let page = TreePage::read(self, number).filter(|page| page.kind != TABLE_BRANCH);
        page.map(|page| page.rows(self)).unwrap_or_default()
    }

    /// Whether another program has made this page, and left its reserved bytes empty.
    pub(crate) fn lacks_checksum(&self, number: PageNumber) -> bool {
        self.read(number).is_some_and(|page| {
            is_zeroed(&page[self.usable_bytes..])
                && !is_zeroed(&page[self.page_bytes - SECTOR_BYTES..])
        })
    }

    /// Hands `sink` the entries of an index, or the rows of a table without row IDs, in their order.
    pub(crate) fn scan_index(&self, root: PageNumber, sink: IndexSink<'_>) {
        self.scan_subtree(root, 1, &mut BTreeSet::new(), sink);
    }

    fn scan_subtree(
        &self,
        number: PageNumber,
        depth: usize,
        visited: &mut BTreeSet<PageNumber>,
        sink: IndexSink<'_>,
    ) {
        let page = TreePage::read(self, number);
        if page.as_ref().is_some_and(|page| page.is_suspect) {
            // A suspect page may have had more entries, so a gap is reported.
            sink(None);
        }
        match page.filter(|_| depth <= MAX_DEPTH && visited.insert(number)) {
            Some(page) if page.kind == INDEX_LEAF => page.rows(self).into_iter().for_each(sink),
            Some(page) if page.kind == INDEX_BRANCH => {
                for (at, entry) in page.cells.iter().zip(page.rows(self)) {
                    let child = number_at(&page.bytes, *at).unwrap_or(0);
                    self.scan_subtree(child, depth + 1, visited, sink);
                    sink(entry);
                }
                self.scan_subtree(page.last_child, depth + 1, visited, sink);
            }
            _ => sink(None),
        }
    }
}
