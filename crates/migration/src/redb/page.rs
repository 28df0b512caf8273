//! The layout of a page of a redb file: the positions of keys, values and children.
//!
//! Every access is bounds-checked: a range outside the page gives `None`.
//!
//! Source of the layout: the design document and `tree_store/btree_base.rs` of redb 2.6.4 and 5.0.1.

use std::io;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use aspen_base::os::buffer;

/// Reads at a byte offset of the file.
pub(crate) type ReadAt<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> io::Result<()>;

/// redb's page size: the two releases that are linked here accept no other.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// The first byte of a leaf.
pub(super) const LEAF: u8 = 1;
/// The first byte of a branch.
pub(super) const BRANCH: u8 = 2;
/// Bytes before the arrays of a leaf.
const LEAF_HEADER_BYTES: usize = 4;
/// Bytes before the arrays of a branch.
const BRANCH_HEADER_BYTES: usize = 8;
/// Bytes that a branch stores for each child: its checksum and its page number.
const CHILD_BYTES: usize = 16 + 8;

/// Bytes of a legacy snapshot that are in memory at once. The first piece of a leaf holds all its
/// offsets, which take 8 bytes for each of at most 65,535 rows.
const PIECE_BYTES: usize = 1 << 20;

/// The key and value types of a tree, which determine the layout of its pages.
#[derive(Clone, Copy)]
pub(crate) struct Tree {
    /// Bytes of a key, if keys have a fixed width.
    pub(crate) key: Option<usize>,
    /// Bytes of a value, if values have a fixed width.
    pub(crate) value: Option<usize>,
    pub(super) value_kind: ValueKind,
}

/// What the values of a tree are.
#[derive(Clone, Copy)]
pub(crate) enum ValueKind {
    /// Opaque bytes.
    Rows,
    /// Opaque bytes, in leaves that are read later.
    DeferredRows,
    /// Legacy snapshots, each as large as all rows together. Nothing needs their content.
    Snapshots,
    /// Opaque bytes; only the root page of the tree is checked.
    SkippedRows,
    /// Definitions of tables, each with the root of its tree. They are the user's tables if
    /// `is_user_table`, else redb's own. `follow` says whether to walk those trees too; it is false
    /// for the user's tables when only the list of tables is needed.
    Tables { follow: bool, is_user_table: bool },
    /// Each value is a set, stored in the leaf or as a tree of its own. `value` is the size of an
    /// element in bytes, if elements have a fixed width.
    Multimap { value: Option<usize> },
}

/// A page that is still to be visited.
pub(crate) struct PendingPage {
    /// Its offset in the file.
    pub(crate) at: u64,
    pub(crate) length: u64,
    /// The checksum that its parent has for it.
    pub(crate) checksum: u128,
    /// 1 for the root of a tree.
    pub(super) depth: u8,
    pub(super) tree: Tree,
}

impl PendingPage {
    /// Reads the page into `page`, and returns whether it matches its checksum. Of a leaf with
    /// [`ValueKind::Snapshots`], `page` keeps only the first piece.
    pub(super) fn read_and_verify(&self, page: &mut Vec<u8>, read: ReadAt<'_>) -> io::Result<bool> {
        let length = usize::try_from(self.length).map_err(io::Error::other)?;
        if matches!(self.tree.value_kind, ValueKind::Snapshots) && length > PIECE_BYTES {
            buffer::resize(page, PIECE_BYTES)?;
            read(self.at, page)?;
            if page.first() != Some(&BRANCH) {
                return match checksummed_bytes(page, self.tree).filter(|end| *end <= length) {
                    Some(end) => Ok(self.hash_in_pieces(end, read)? == self.checksum),
                    None => Ok(false),
                };
            }
        }
        // A row may have gigabytes. Without the memory for it, this returns an error and does not
        // abort.
        buffer::resize(page, length)?;
        read(self.at, page)?;
        Ok(checksummed_part(page, self.tree).is_some_and(|part| xxh3_128(part) == self.checksum))
    }

    fn hash_in_pieces(&self, end: usize, read: ReadAt<'_>) -> io::Result<u128> {
        let (mut hasher, mut piece) = (Xxh3Default::new(), vec![0; PIECE_BYTES]);
        for start in (0..end).step_by(PIECE_BYTES) {
            piece.truncate(end - start);
            read(self.at + start as u64, &mut piece)?;
            hasher.update(&piece);
        }
        Ok(hasher.digest128())
    }
}

/// A set of the 4 KiB pages of a file, as a bitmap.
pub(crate) struct PageSet(Vec<u64>);

impl PageSet {
    /// An empty set for a file of `file_bytes` bytes.
    pub(crate) fn new(file_bytes: u64) -> Self {
        let words = usize::try_from(file_bytes / PAGE_BYTES / 64 + 1).unwrap_or_default();
        Self(vec![0; words])
    }

    /// Adds a page. False if it was there already, or the file has no such page.
    pub(crate) fn insert(&mut self, page: u64) -> bool {
        let word = usize::try_from(page / 64).ok();
        let Some(word) = word.and_then(|word| self.0.get_mut(word)) else {
            return false;
        };
        let before = *word;
        *word |= 1 << (page % 64);
        *word != before
    }

    pub(crate) fn contains(&self, page: u64) -> bool {
        let word = usize::try_from(page / 64).ok();
        let word = word.and_then(|word| self.0.get(word));
        word.is_some_and(|word| word & (1 << (page % 64)) != 0)
    }

    /// The first page in the set at or after `page`.
    pub(super) fn first_from(&self, page: u64) -> Option<u64> {
        let mut word = usize::try_from(page / 64).ok()?;
        let mut bits = self.0.get(word)? & (u64::MAX << (page % 64));
        while bits == 0 {
            word += 1;
            bits = *self.0.get(word)?;
        }
        Some(word as u64 * 64 + u64::from(bits.trailing_zeros()))
    }
}

/// The part of a page that its checksum covers, or `None` if the page is malformed and so cannot be
/// the one that its parent refers to.
pub(super) fn checksummed_part(page: &[u8], tree: Tree) -> Option<&[u8]> {
    page.get(..checksummed_bytes(page, tree)?)
}

/// The length of [`checksummed_part`]. `page` need only hold the page's header and its arrays of
/// offsets.
pub(super) fn checksummed_bytes(page: &[u8], tree: Tree) -> Option<usize> {
    match (*page.first()?, count(page)) {
        (LEAF, rows @ 1..) => values_end(page, tree, rows),
        (BRANCH, keys @ 1..) => separators_end(page, tree, keys),
        _ => None,
    }
}

/// Where the first `n` keys of a branch end.
fn separators_end(page: &[u8], tree: Tree, n: usize) -> Option<usize> {
    let children_end = BRANCH_HEADER_BYTES + CHILD_BYTES * (count(page) + 1);
    match tree.key {
        Some(width) => width.checked_mul(n)?.checked_add(children_end),
        None if n == 0 => Some(children_end + offsets_bytes(page, None)),
        None => read_offset(page, children_end + 4 * (n - 1)),
    }
}

/// The `n`-th key of a branch. The keys below child `n` are at most this key, and the keys below child
/// `n + 1` are greater.
pub(super) fn separator(page: &[u8], tree: Tree, n: usize) -> Option<&[u8]> {
    page.get(separators_end(page, tree, n)?..separators_end(page, tree, n + 1)?)
}

/// The page number and the checksum of the `n`-th child of a branch.
pub(super) fn child(page: &[u8], n: usize) -> Option<(u64, u128)> {
    let numbers = BRANCH_HEADER_BYTES + 16 * (count(page) + 1);
    read_u64(page, numbers + 8 * n).zip(read_checksum(page, BRANCH_HEADER_BYTES + 16 * n))
}

/// The size of a leaf's array of end offsets, for its keys or its values. The size is 0 if they
/// have a fixed `width`, because then there is no such array.
fn offsets_bytes(page: &[u8], width: Option<usize>) -> usize {
    if width.is_none() { 4 * count(page) } else { 0 }
}

/// Where the first `n` keys of a leaf end. The values begin after the last key.
fn keys_end(page: &[u8], tree: Tree, n: usize) -> Option<usize> {
    if tree.key.is_none() && n > 0 {
        return read_offset(page, LEAF_HEADER_BYTES + 4 * (n - 1));
    }
    let first = LEAF_HEADER_BYTES + offsets_bytes(page, tree.key) + offsets_bytes(page, tree.value);
    tree.key.unwrap_or(0).checked_mul(n)?.checked_add(first)
}

/// Where the first `n` values of a leaf end.
fn values_end(page: &[u8], tree: Tree, n: usize) -> Option<usize> {
    if tree.value.is_none() && n > 0 {
        let offsets = LEAF_HEADER_BYTES + offsets_bytes(page, tree.key);
        return read_offset(page, offsets + 4 * (n - 1));
    }
    let first = keys_end(page, tree, count(page))?;
    tree.value.unwrap_or(0).checked_mul(n)?.checked_add(first)
}

/// The `n`-th key of a leaf.
pub(crate) fn key(page: &[u8], tree: Tree, n: usize) -> Option<&[u8]> {
    page.get(keys_end(page, tree, n)?..keys_end(page, tree, n + 1)?)
}

/// The `n`-th value of a leaf.
pub(crate) fn value(page: &[u8], tree: Tree, n: usize) -> Option<&[u8]> {
    page.get(values_end(page, tree, n)?..values_end(page, tree, n + 1)?)
}

/// The number of pairs in a leaf, or of keys in a branch.
pub(crate) fn count(page: &[u8]) -> usize {
    let count = page.get(2..4).and_then(|bytes| bytes.try_into().ok());
    usize::from(u16::from_le_bytes(count.unwrap_or_default()))
}

pub(super) fn read_offset(page: &[u8], at: usize) -> Option<usize> {
    let bytes = page.get(at..at.checked_add(4)?)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(bytes)).ok()
}

pub(super) fn read_u64(page: &[u8], at: usize) -> Option<u64> {
    let bytes = page.get(at..at.checked_add(8)?)?.try_into().ok()?;
    Some(u64::from_le_bytes(bytes))
}

pub(super) fn read_checksum(page: &[u8], at: usize) -> Option<u128> {
    let bytes = page.get(at..at.checked_add(16)?)?.try_into().ok()?;
    Some(u128::from_le_bytes(bytes))
}
