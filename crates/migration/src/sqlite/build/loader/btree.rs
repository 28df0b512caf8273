//! Builds one b-tree from the leaves up (<https://sqlite.org/fileformat2.html#b_tree_pages>).
//!
//! Invariants:
//!
//! - Each level has one open page, so memory grows only with the depth of the tree.
//! - A page is written after its children. The root keeps the number that the schema has for it.
//! - Every page has a cell, except the root of an empty tree. SQLite calls any other empty page corrupt.

use super::page_writer::{PageWriter, USABLE_BYTES};
use super::put_varint;
use crate::rows::write_error::TargetError;
use crate::sqlite::pages::{INDEX_BRANCH, INDEX_LEAF, PageNumber, TABLE_BRANCH, TABLE_LEAF};

/// An index page takes no more cells once this many of its bytes are used. SQLite's own inserts in key
/// order fill a page as far. With full index pages, each of the node's first new keys would split a page.
/// The table needs no spare room, because new rows go to its end.
const INDEX_FILL_BYTES: usize = USABLE_BYTES * 7 / 8;
const POINTER_BYTES: usize = 2;

pub(super) struct BTree {
    root: PageNumber,
    branch_kind: u8,
    /// One level for each height of the tree, beginning with the leaves.
    levels: Vec<Level>,
}

struct Level {
    page: OpenPage,
    /// The first cell that `page` had no room for. Once a further cell arrives to begin the next page, this
    /// cell moves up into the parent as the separator of the two pages.
    waiting: Option<Vec<u8>>,
}

impl Level {
    fn new(kind: u8) -> Self {
        Self {
            page: OpenPage::new(kind),
            waiting: None,
        }
    }
}

impl BTree {
    pub(super) fn table(root: PageNumber) -> Self {
        Self {
            root,
            branch_kind: TABLE_BRANCH,
            levels: vec![Level::new(TABLE_LEAF)],
        }
    }

    pub(super) fn index(root: PageNumber) -> Self {
        Self {
            root,
            branch_kind: INDEX_BRANCH,
            levels: vec![Level::new(INDEX_LEAF)],
        }
    }

    /// Adds a row to a table. Row IDs count up from 1.
    pub(super) fn push_row(
        &mut self,
        row_id: u64,
        cell: &[u8],
        pages: &mut PageWriter<'_>,
    ) -> Result<(), TargetError> {
        let leaf = &mut self.levels[0].page;
        if !leaf.has_room(cell) {
            // A table has all rows in its leaves, so a separator holds only the last row ID of a child.
            let mut branch_cell = pages.append(leaf.complete(None))?.to_be_bytes().to_vec();
            put_varint(&mut branch_cell, row_id - 1);
            self.push(1, &branch_cell, pages)?;
        }
        self.levels[0].page.push(cell);
        Ok(())
    }

    /// Adds an entry to an index, in key order.
    pub(super) fn push_entry(
        &mut self,
        cell: &[u8],
        pages: &mut PageWriter<'_>,
    ) -> Result<(), TargetError> {
        self.push(0, cell, pages)
    }

    fn push(
        &mut self,
        height: usize,
        cell: &[u8],
        pages: &mut PageWriter<'_>,
    ) -> Result<(), TargetError> {
        if height == self.levels.len() {
            self.levels.push(Level::new(self.branch_kind));
        }
        if let Some(separator) = self.levels[height].waiting.take() {
            self.end_page(height, &separator, pages)?;
        }
        let level = &mut self.levels[height];
        if level.page.has_room(cell) {
            level.page.push(cell);
        } else {
            level.waiting = Some(cell.to_vec());
        }
        Ok(())
    }

    /// Writes the open page at `height`, and moves `separator`, the cell that follows the page, into the
    /// parent. If the page is a branch, the separator's child becomes the page's rightmost child.
    fn end_page(
        &mut self,
        height: usize,
        separator: &[u8],
        pages: &mut PageWriter<'_>,
    ) -> Result<(), TargetError> {
        let (right_child, key) = match separator.split_first_chunk() {
            Some((child, key)) if height > 0 => (Some(PageNumber::from_be_bytes(*child)), key),
            _ => (None, separator),
        };
        let number = pages.append(self.levels[height].page.complete(right_child))?;
        self.push(height + 1, &[&number.to_be_bytes(), key].concat(), pages)
    }

    /// Writes the open pages. Each of them is the rightmost child of the open page one level up.
    pub(super) fn finish(mut self, pages: &mut PageWriter<'_>) -> Result<(), TargetError> {
        let mut right_child = None;
        let mut height = 0;
        loop {
            if let Some(last) = self.levels[height].waiting.take() {
                // No cell follows the waiting cell, so it cannot be a separator. It begins the next page
                // instead, and the last cell of the full page moves up.
                let separator = self.levels[height].page.pop();
                self.end_page(height, &separator, pages)?;
                self.levels[height].page.push(&last);
            }
            let is_root = height + 1 == self.levels.len();
            let page = self.levels[height].page.complete(right_child);
            if is_root {
                return pages.overwrite(self.root, page);
            }
            right_child = Some(pages.append(page)?);
            height += 1;
        }
    }
}

/// A page that is being filled. The pointers to its cells grow from its header, and the cells from its end.
struct OpenPage {
    bytes: Box<[u8; USABLE_BYTES]>,
    kind: u8,
    cells: usize,
    /// Where the last cell begins.
    content_at: usize,
    last_cell_bytes: usize,
}

impl OpenPage {
    fn new(kind: u8) -> Self {
        Self {
            bytes: Box::new([0; USABLE_BYTES]),
            kind,
            cells: 0,
            content_at: USABLE_BYTES,
            last_cell_bytes: 0,
        }
    }

    fn pointers_end(&self) -> usize {
        let header_bytes = match self.kind {
            TABLE_LEAF | INDEX_LEAF => 8,
            _ => 12,
        };
        header_bytes + POINTER_BYTES * self.cells
    }

    /// Whether `cell` may be added. The file format limits the size of a cell, so that an empty page has
    /// room for any cell, and an index page for any four cells.
    fn has_room(&self, cell: &[u8]) -> bool {
        let free = self.content_at - self.pointers_end();
        let is_index = matches!(self.kind, INDEX_LEAF | INDEX_BRANCH);
        if is_index && USABLE_BYTES - free >= INDEX_FILL_BYTES {
            return false;
        }
        POINTER_BYTES + cell.len() <= free
    }

    fn push(&mut self, cell: &[u8]) {
        self.content_at -= cell.len();
        self.bytes[self.content_at..][..cell.len()].copy_from_slice(cell);
        self.put_u16(self.pointers_end(), self.content_at);
        self.cells += 1;
        self.last_cell_bytes = cell.len();
    }

    /// Removes the last cell and returns it. This works only once after each [`push`](Self::push).
    fn pop(&mut self) -> Vec<u8> {
        let cell = self.bytes[self.content_at..][..self.last_cell_bytes].to_vec();
        self.content_at += cell.len();
        self.cells -= 1;
        cell
    }

    /// Returns the finished page, and begins an empty one. Only a branch has a `right_child`.
    fn complete(&mut self, right_child: Option<PageNumber>) -> &[u8] {
        let unused = self.pointers_end()..self.content_at;
        self.bytes[unused].fill(0);
        self.bytes[0] = self.kind;
        self.put_u16(3, self.cells);
        self.put_u16(5, self.content_at);
        if let Some(child) = right_child {
            self.bytes[8..12].copy_from_slice(&child.to_be_bytes());
        }
        self.cells = 0;
        self.content_at = USABLE_BYTES;
        self.bytes.as_slice()
    }

    /// Writes a big-endian `u16`. `number` is a count or an offset within the page, so it fits.
    fn put_u16(&mut self, at: usize, number: usize) {
        let [.., high, low] = number.to_be_bytes();
        self.bytes[at..at + 2].copy_from_slice(&[high, low]);
    }
}
