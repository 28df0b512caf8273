//! Finds orphaned leaves, whose parent page is lost, by looking at every page of the file.
//!
//! redb is copy-on-write, so the file also holds outdated versions of these leaves, and only the parent
//! told which version is current. A row is therefore saved only if it is *undisputed*: every leaf whose
//! key range overlaps that of the row's leaf has the same row. A row that was written shortly before
//! the corruption differs between the versions, and is left out.
//!
//! The current leaf is normally among the overlapping ones, so an undisputed row is current. An
//! outdated row can still be saved if the current leaf is corrupt too, or if all keys in the old leaf's
//! range were deleted.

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

/// The range of keys strictly between `after` and `before`. `None` stands for the start or the end of
/// the table.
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

/// A redb file as a plain sequence of pages. Not even its header needs to be intact.
pub(crate) struct Pages<'a> {
    /// Reads at a byte offset.
    pub(crate) read: &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>,
    pub(crate) file_bytes: u64,
}

impl Pages<'_> {
    /// Passes each undisputed row within `gaps` to `sink`, until `sink` breaks. Returns whether any row
    /// was passed.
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
            // The number of leaves whose key range overlaps this leaf's, including this leaf.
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

    /// The rows of the page at the offset `at`, if it looks like a leaf of the table of pairs: ordered
    /// keys and text values. A leaf does not name its table, but the leaves of all other tables have a
    /// zero byte in a value. So any leaf with a zero byte in a value is ignored, even if it does hold
    /// pairs.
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
