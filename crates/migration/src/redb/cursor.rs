//! Lookups and ordered scans in a redb file of format 2 or 3, without redb, and without a check of
//! the whole file beforehand.
//!
//! The header has the checksum of the root page, and each branch has the checksums of its children.
//! Every page is compared with its checksum whenever it is read, and only the bytes that the checksum
//! covers are used. So a read either fails, or returns exactly what the commit wrote. That includes the
//! answer "no such key".
//!
//! Invariants: no path has more than [`MAX_DEPTH`] pages; the keys of a scan are strictly ordered,
//! so it visits no leaf twice; nothing is cached, so threads share a table without a lock.

pub(crate) mod salvage;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::header::{Commit, Layout, ROOT_BYTES};
use super::page::{self, BRANCH, Tree, ValueKind, read_checksum, read_u64};
use super::tree::{MAX_DEPTH, TreeError, require_layout, tree_of_table, types_of_table};
use aspen_base::os::buffer;

/// Which rows a scan visits.
#[derive(Clone, Copy)]
pub(crate) enum Direction<'a> {
    /// The rows from this key on, in key order.
    From(&'a [u8]),
    /// All rows, in reverse key order.
    Backwards,
}

/// Receives a key and its value.
pub(crate) type BytesSink<'a, B> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<B>;

/// Reads the page at a byte offset of the file.
pub(crate) type ReadPage = Arc<dyn Fn(u64, &mut [u8]) -> io::Result<()> + Send + Sync>;

/// One table of one commit, whose pages are verified on every read. Keys of variable width are ordered
/// as bytes; keys of a fixed width are ordered as little-endian numbers.
pub(crate) struct CheckedTable {
    read_page: ReadPage,
    layout: Layout,
    /// The reference to the root page, and the layout of the table's pages. `None` if the table is
    /// empty.
    root: Option<([u8; ROOT_BYTES], Tree)>,
    /// redb's names of the types of keys and values; `None` for a multimap.
    types: Option<[String; 2]>,
}

/// The user's tables in `commit`, by name.
pub(crate) fn tables(
    read_page: &ReadPage,
    layout: Layout,
    commit: &Commit,
) -> Result<BTreeMap<String, CheckedTable>, TreeError> {
    require_layout(layout)?;
    let table = |root, types| CheckedTable {
        read_page: Arc::clone(read_page),
        layout,
        root,
        types,
    };
    let definitions = Tree {
        key: None,
        value: None,
        value_kind: ValueKind::Rows,
    };
    let definitions = table(commit.user_root().map(|root| (root, definitions)), None);
    let mut tables = BTreeMap::new();
    let invalid = definitions.scan(Direction::From(b""), &mut |name, definition| {
        let Some(root) = tree_of_table(definition) else {
            return ControlFlow::Break(TreeError::Foreign);
        };
        let root = root.map(|(root, tree)| (*root, tree));
        let name = String::from_utf8_lossy(name).into_owned();
        tables.insert(name, table(root, types_of_table(definition)));
        ControlFlow::Continue(())
    })?;
    invalid.map_or(Ok(tables), Err)
}

impl CheckedTable {
    /// Whether keys and values have these types. The width of the keys must fit, too, because it
    /// decides their order.
    pub(crate) fn has_types(&self, types: [&str; 2]) -> bool {
        let key_width = (types[0] == "u64").then_some(size_of::<u64>());
        self.types.as_ref().is_some_and(|own| *own == types)
            && self.root.is_none_or(|(_, tree)| tree.key == key_width)
    }

    pub(crate) fn rows(&self) -> u64 {
        let rows = self.root.and_then(|(root, _)| read_u64(&root, 24));
        rows.unwrap_or(0)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TreeError> {
        let Some(mut page) = self.read_root()? else {
            return Ok(None);
        };
        while page.is_branch() {
            page = self.read_child(&page, page.first_from(key)?)?;
        }
        let n = page.first_from(key)?;
        if n < page.slots() && page.key(n)? == key {
            Ok(Some(page.value(n)?.to_vec()))
        } else {
            Ok(None)
        }
    }

    /// Passes rows to `sink`. If `sink` breaks, returns the value that it broke with; otherwise `None`.
    pub(crate) fn scan<B>(
        &self,
        direction: Direction<'_>,
        sink: BytesSink<'_, B>,
    ) -> Result<Option<B>, TreeError> {
        let with_slots = |page: CheckedPage| -> Result<(Range<usize>, _), TreeError> {
            match direction {
                Direction::From(key) => Ok((page.first_from(key)?..page.slots(), page)),
                Direction::Backwards => Ok((0..page.slots(), page)),
            }
        };
        let mut path = Vec::from_iter(self.read_root()?.map(with_slots).transpose()?);
        let (mut previous, mut empty_leaves) = (None::<Vec<u8>>, 0);
        while let Some((slots, page)) = path.last_mut() {
            let (next, order) = match direction {
                Direction::From(_) => (slots.next(), Ordering::Less),
                Direction::Backwards => (slots.next_back(), Ordering::Greater),
            };
            match next {
                None => drop(path.pop()),
                Some(n) if page.is_branch() => {
                    let child = with_slots(self.read_child(page, n)?)?;
                    // Only the first leaf of a scan can have no row to visit, when all its keys are
                    // below the start key.
                    empty_leaves += u8::from(child.0.is_empty());
                    if empty_leaves > 1 {
                        return Err(page.malformed("has keys out of order"));
                    }
                    path.push(child);
                }
                Some(n) => {
                    let key = page.key(n)?;
                    let found = previous.as_ref().map(|last| page.compare(last, key));
                    if found.is_some_and(|found| found != order) {
                        return Err(page.malformed("has keys out of order"));
                    }
                    key.clone_into(previous.get_or_insert_default());
                    if let ControlFlow::Break(reason) = sink(key, page.value(n)?) {
                        return Ok(Some(reason));
                    }
                }
            }
        }
        Ok(None)
    }

    fn read_root(&self) -> Result<Option<CheckedPage>, TreeError> {
        let read = |(root, tree): &([u8; ROOT_BYTES], Tree)| {
            let reference = read_u64(root, 0).zip(read_checksum(root, 8));
            self.read(reference.unwrap_or_default(), *tree, 1)
        };
        self.root.as_ref().map(read).transpose()
    }

    fn read_child(&self, branch: &CheckedPage, n: usize) -> Result<CheckedPage, TreeError> {
        let child = page::child(&branch.bytes, n);
        let child = child.ok_or_else(|| branch.malformed("ends before its children"))?;
        self.read(child, branch.tree, branch.depth + 1)
    }

    fn read(
        &self,
        (number, checksum): (u64, u128),
        tree: Tree,
        depth: u8,
    ) -> Result<CheckedPage, TreeError> {
        let mut page = self.read_unchecked(number, tree, depth)?;
        let covered = page::checksummed_part(&page.bytes, tree);
        let covered = covered.filter(|covered| xxh3_128(covered) == checksum);
        let length = covered.ok_or(TreeError::Checksum(page.at))?.len();
        page.bytes.truncate(length);
        Ok(page)
    }

    fn read_unchecked(&self, number: u64, tree: Tree, depth: u8) -> Result<CheckedPage, TreeError> {
        let place = self.layout.locate(number);
        let (at, length) = place.ok_or(TreeError::OutsideFile(number))?;
        if depth > MAX_DEPTH {
            return Err(TreeError::TooDeep(at));
        }
        let mut bytes = Vec::new();
        buffer::resize(&mut bytes, length.try_into().map_err(io::Error::other)?)?;
        (self.read_page)(at, &mut bytes)?;
        Ok(CheckedPage {
            at,
            bytes,
            tree,
            depth,
        })
    }
}

/// A page, cut to the bytes that have matched its checksum. Only a salvage keeps an unverified page in
/// this type, from `read_unchecked`.
struct CheckedPage {
    at: u64,
    bytes: Vec<u8>,
    tree: Tree,
    depth: u8,
}

impl CheckedPage {
    fn is_branch(&self) -> bool {
        self.bytes.first() == Some(&BRANCH)
    }

    /// The number of rows of a leaf, or of children of a branch.
    fn slots(&self) -> usize {
        page::count(&self.bytes) + usize::from(self.is_branch())
    }

    fn key(&self, n: usize) -> Result<&[u8], TreeError> {
        let key = if self.is_branch() {
            page::separator(&self.bytes, self.tree, n)
        } else {
            page::key(&self.bytes, self.tree, n)
        };
        key.ok_or_else(|| self.malformed("has a key that lies outside the page"))
    }

    fn value(&self, n: usize) -> Result<&[u8], TreeError> {
        let value = page::value(&self.bytes, self.tree, n);
        value.ok_or_else(|| self.malformed("has a value that lies outside the page"))
    }

    /// The first slot that can hold `key` or a greater key.
    fn first_from(&self, key: &[u8]) -> Result<usize, TreeError> {
        let (mut low, mut high) = (0, page::count(&self.bytes));
        while low < high {
            let middle = low.midpoint(high);
            match self.compare(self.key(middle)?, key) {
                Ordering::Less => low = middle + 1,
                _ => high = middle,
            }
        }
        Ok(low)
    }

    fn compare(&self, a: &[u8], b: &[u8]) -> Ordering {
        match self.tree.key {
            // Numbers are little-endian.
            Some(_) => a.iter().rev().cmp(b.iter().rev()),
            None => a.cmp(b),
        }
    }

    fn malformed(&self, what: &'static str) -> TreeError {
        TreeError::Malformed { at: self.at, what }
    }
}
