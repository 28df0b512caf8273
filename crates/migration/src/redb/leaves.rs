//! The leaves of one table of a redb file, read in the order of the file.
//!
//! redb returns rows in key order, and on disk their pages lie anywhere. Reading them one by one is
//! 15 to 100 times slower than reading the file in sequence. So the walk over the branches
//! (`tree`) records where all leaves of a table are, and the leaves are then read in file
//! order.
//!
//! The checksum of each leaf is in its parent. To remember 16 bytes for each leaf would take
//! gigabytes for a large file. So only a sum is kept, to which each leaf adds a hash of its
//! position and its checksum. [`read`](Leaves::read) computes the sum again from the leaves that it
//! reads. If the two sums differ, a leaf is corrupt, but it is not known which one.
//!
//! Invariants: memory holds two bits for each page of the file, and one read buffer; each leaf is
//! passed on once; no row may be trusted before `read` has returned `true`.

use std::io;

use xxhash_rust::xxh3::xxh3_128;

use super::page::{self, LEAF, PAGE_BYTES, PageSet, PendingPage, ReadAt, Tree};
use crate::rows::order_hash::OrderHash;
use crate::rows::read_error::LONGEST_LEAF_BYTES;
use aspen_base::os::buffer;

/// Bytes read at once, unless a leaf is longer.
const CHUNK_BYTES: u64 = 1 << 20;

/// Where the leaves of a table are, and the sum that verifies their content.
pub(crate) struct Leaves {
    table: String,
    file_bytes: u64,
    /// The layout of the leaves, which is the same for all of them.
    tree: Option<Tree>,
    /// The depth of the first leaf. The walk in the module `tree` takes each page at this depth for a
    /// leaf.
    depth: Option<u8>,
    /// The first 4 KiB page of each leaf. A leaf can span several such pages.
    first_pages: PageSet,
    /// All other pages of leaves.
    continuation_pages: PageSet,
    /// The sum of [`leaf_hash`] of all leaves.
    sum: u128,
    /// A hash of the leaves' offsets, taken in key order.
    order: OrderHash,
    bytes: u64,
    has_oversized: bool,
}

/// One leaf. It is not verified until [`Leaves::read`] has returned `true`.
pub(crate) struct Leaf<'a> {
    at: u64,
    page: &'a [u8],
    tree: Tree,
}

impl Leaf<'_> {
    /// The leaf's offset in the file.
    #[must_use]
    pub(crate) fn at(&self) -> u64 {
        self.at
    }

    /// How many rows the leaf has.
    #[must_use]
    pub(crate) fn rows(&self) -> usize {
        page::count(self.page)
    }

    /// The `n`-th key and its value; `None` if the page is malformed there.
    #[must_use]
    pub(crate) fn row(&self, n: usize) -> Option<(&[u8], &[u8])> {
        let key = page::key(self.page, self.tree, n)?;
        Some((key, page::value(self.page, self.tree, n)?))
    }
}

impl Leaves {
    pub(crate) fn new(file_bytes: u64, table: &str) -> Self {
        Self {
            table: table.to_owned(),
            file_bytes,
            tree: None,
            depth: None,
            first_pages: PageSet::new(file_bytes),
            continuation_pages: PageSet::new(file_bytes),
            sum: 0,
            order: OrderHash::default(),
            bytes: 0,
            has_oversized: false,
        }
    }

    pub(crate) fn table(&self) -> &[u8] {
        self.table.as_bytes()
    }

    pub(super) fn depth(&self) -> Option<u8> {
        self.depth
    }

    /// The [`OrderHash`] of the leaves in key order.
    #[must_use]
    pub(crate) fn order(&self) -> u64 {
        self.order.finish()
    }

    /// Bytes of all leaves.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether a leaf has more than [`LONGEST_LEAF_BYTES`]: then the leaves cannot be read.
    #[must_use]
    pub(crate) fn has_oversized(&self) -> bool {
        self.has_oversized
    }

    /// Records the tree's next leaf, which lies within the file.
    pub(crate) fn add(&mut self, leaf: &PendingPage) {
        self.tree = self.tree.or(Some(leaf.tree));
        self.depth = self.depth.or(Some(leaf.depth));
        if leaf.length > LONGEST_LEAF_BYTES {
            self.has_oversized = true;
            return;
        }
        let first = leaf.at / PAGE_BYTES;
        self.first_pages.insert(first);
        for page in first + 1..first + leaf.length / PAGE_BYTES {
            self.continuation_pages.insert(page);
        }
        let hash = leaf_hash(leaf.at, leaf.length, leaf.checksum);
        self.sum = self.sum.wrapping_add(hash);
        self.order.push(leaf.at);
        self.bytes += leaf.length;
    }

    /// Passes every leaf to `sink`, in file order. Returns whether the leaves match the checksums
    /// in their parents. If not, none of the leaves may be used. Also returns false, without
    /// reading, if [`has_oversized`](Self::has_oversized).
    ///
    /// # Errors
    /// When the file cannot be read, or `sink` fails.
    pub(crate) fn read(
        &self,
        read: ReadAt<'_>,
        sink: &mut dyn FnMut(&Leaf<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(tree) = self.tree.filter(|_| !self.has_oversized) else {
            // A table without leaves is valid. A table with an oversized leaf cannot be read.
            return Ok(self.tree.is_none());
        };
        let mut sum = 0_u128;
        let mut bytes = Vec::new();
        let mut next = self.next_leaf(0);
        while let Some(start) = next {
            let wanted = self.leaf_length(start).max(CHUNK_BYTES);
            let room = buffer::aligned(&mut bytes, to_usize(wanted.min(self.file_bytes - start))?)?;
            let chunk = &mut bytes[room];
            read(start, chunk)?;
            while let Some(at) = next {
                let length = self.leaf_length(at);
                let page = chunk.get(to_usize(at - start)?..to_usize(at - start + length)?);
                let Some(page) = page else { break };
                let content = page::checksummed_part(page, tree);
                let Some(content) = content.filter(|_| page.first() == Some(&LEAF)) else {
                    return Ok(false);
                };
                sum = sum.wrapping_add(leaf_hash(at, length, xxh3_128(content)));
                sink(&Leaf { at, page, tree })?;
                next = self.next_leaf(at + length);
            }
            if next == Some(start) {
                // No progress: this leaf seems to extend beyond the end of the file. That happens
                // only if leaves overlap, so the file is corrupt.
                return Ok(false);
            }
        }
        Ok(sum == self.sum)
    }

    /// The offsets of at most `count` leaves, spread evenly over the file.
    pub(crate) fn sample(&self, count: u64) -> impl Iterator<Item = u64> {
        (0..count).map_while(move |n| self.next_leaf(self.file_bytes * n / count))
    }

    /// Calls `each` with the offset and the length of every leaf.
    #[cfg(test)]
    pub(crate) fn for_each_leaf(&self, each: &mut dyn FnMut(u64, u64)) {
        let mut next = self.next_leaf(0);
        while let Some(at) = next {
            each(at, self.leaf_length(at));
            next = self.next_leaf(at + self.leaf_length(at));
        }
    }

    /// Where the first leaf at or after byte `at` begins.
    fn next_leaf(&self, at: u64) -> Option<u64> {
        let page = self.first_pages.first_from(at / PAGE_BYTES)?;
        Some(page * PAGE_BYTES)
    }

    /// Bytes of the leaf that begins at byte `at`.
    fn leaf_length(&self, at: u64) -> u64 {
        let first = at / PAGE_BYTES;
        let mut end = first + 1;
        while self.continuation_pages.contains(end) {
            end += 1;
        }
        (end - first) * PAGE_BYTES
    }
}

/// A leaf's contribution to the sum. It includes the offset, so that two swapped leaves are
/// detected.
fn leaf_hash(at: u64, length: u64, checksum: u128) -> u128 {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&at.to_le_bytes());
    bytes[8..16].copy_from_slice(&length.to_le_bytes());
    bytes[16..].copy_from_slice(&checksum.to_le_bytes());
    xxh3_128(&bytes)
}

fn to_usize(n: u64) -> io::Result<usize> {
    usize::try_from(n).map_err(io::Error::other)
}
