//! Finds the leaves whose parent is lost, by looking at every page of the file.
//!
//! redb never changes a page, so the file also has former versions of these leaves, and only the
//! parent told them apart. So a row of a leaf is saved only if each leaf that overlaps it has the
//! same row. One of those is the current one, unless that is corrupt too, or no key of the former
//! leaf's range is left. A row that was written shortly before the corruption is disputed, and left out.

use std::collections::HashMap;
use std::io;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::cursor::BytesSink;
use super::page::{self, LEAF, PAGE_BYTES, Tree, ValueKind};

/// A longer leaf is not read. It is nearly always a legacy snapshot, which may have gigabytes.
const MAX_LEAF_BYTES: usize = 16 << 20;

/// The layout of the table of keys and values.
const TEXTS: Tree = Tree {
    key: None,
    value: None,
    value_kind: ValueKind::Rows,
};

/// The keys between two others, without these. `None` is an end of the table.
#[derive(Default)]
pub(crate) struct Gap {
    pub(crate) after: Option<Vec<u8>>,
    pub(crate) before: Option<Vec<u8>>,
}

impl Gap {
    fn contains(&self, leaf: &Leaf) -> bool {
        self.after.as_ref().is_none_or(|key| *key < leaf.first)
            && self.before.as_ref().is_none_or(|key| leaf.last < *key)
    }
}

/// A page that looks like a leaf of keys and values.
struct Leaf {
    /// Its offset in the file.
    at: u64,
    first: Vec<u8>,
    last: Vec<u8>,
}

struct Row {
    key: String,
    value: String,
}

impl Row {
    fn hash(&self) -> u128 {
        xxh3_128_with_seed(self.value.as_bytes(), xxh3_64(self.key.as_bytes()))
    }
}

/// A redb file, of which not even the header need be intact.
pub(crate) struct Pages<'a> {
    /// Reads at a byte offset.
    pub(crate) read: &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>,
    pub(crate) file_bytes: u64,
}

impl Pages<'_> {
    /// Hands each row in the `gaps` on which the leaves agree to `sink`, until it ends the scan.
    /// Returns whether there was one.
    pub(crate) fn save_undisputed_rows(&self, gaps: &[&Gap], sink: BytesSink<'_, ()>) -> bool {
        let mut leaves = Vec::new();
        let mut leaves_with_row = HashMap::<u128, usize>::new();
        for page in 1..self.file_bytes / PAGE_BYTES {
            let at = page * PAGE_BYTES;
            let rows = self.read_rows(at).unwrap_or_default();
            let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
                continue;
            };
            let leaf = Leaf {
                at,
                first: first.key.clone().into(),
                last: last.key.clone().into(),
            };
            if gaps.iter().any(|gap| gap.contains(&leaf)) {
                leaves.push(leaf);
                for row in &rows {
                    *leaves_with_row.entry(row.hash()).or_default() += 1;
                }
            }
        }
        let mut firsts = Vec::from_iter(leaves.iter().map(|leaf| &leaf.first));
        let mut lasts = Vec::from_iter(leaves.iter().map(|leaf| &leaf.last));
        firsts.sort();
        lasts.sort();
        let mut has_saved = false;
        for leaf in &leaves {
            let begun = firsts.partition_point(|first| **first <= leaf.last);
            let ended = lasts.partition_point(|last| **last < leaf.first);
            // This counts the leaf itself.
            let overlapping = begun - ended;
            for row in self.read_rows(leaf.at).unwrap_or_default() {
                if leaves_with_row.get(&row.hash()) != Some(&overlapping) {
                    continue;
                }
                leaves_with_row.remove(&row.hash());
                has_saved = true;
                if sink(row.key.as_bytes(), row.value.as_bytes()).is_break() {
                    return true;
                }
            }
        }
        has_saved
    }

    /// The rows of the page at the offset `at`, if it is a leaf with ordered keys and text values. A
    /// leaf does not name its table, but those of all other tables have a zero byte in a value.
    fn read_rows(&self, at: u64) -> Option<Vec<Row>> {
        let mut bytes = vec![0; usize::try_from(PAGE_BYTES).ok()?];
        (self.read)(at, &mut bytes).ok()?;
        if bytes[0] != LEAF {
            return None;
        }
        let length = page::checksummed_bytes(&bytes, TEXTS)?;
        if length > MAX_LEAF_BYTES {
            return None;
        }
        if length > bytes.len() {
            bytes.resize(length, 0);
            (self.read)(at, &mut bytes).ok()?;
        }
        let mut rows = Vec::<Row>::new();
        for n in 0..page::count(&bytes) {
            let key = str::from_utf8(page::key(&bytes, TEXTS, n)?).ok()?;
            let value = str::from_utf8(page::value(&bytes, TEXTS, n)?).ok()?;
            if value.contains('\0') || rows.last().is_some_and(|last| *last.key >= *key) {
                return None;
            }
            rows.push(Row {
                key: key.to_owned(),
                value: value.to_owned(),
            });
        }
        Some(rows)
    }
}
