//! Saves the keys and values of a corrupt SQLite file. The index has a second copy of each key, with the ID
//! of its row. Corruption rarely hits both the table and the index. So the index names the keys that the
//! table has lost, and it *confirms* a row of the table if it has the same key and row ID.
//!
//! Each key is saved once, from the most trustworthy row that has it. Rows that are not suspect are saved
//! before suspect rows, and within each of these two groups, confirmed rows are saved first.

use std::collections::{BTreeSet, HashMap, HashSet};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::layout::{FileLayout, KV_INDEX};
use crate::rows::salvaged::LostKeys;
use crate::rows::sink::{RowSink, StopScan};
use crate::sqlite::KV;
use crate::sqlite::pages::PageNumber;
use crate::sqlite::trees::{Column, TreeRow};
use aspen_base::model::checksum::RowSum;

/// The passes over the leaves, in order. Each pass saves the rows with this `(is_suspect, is_unconfirmed)`.
const PASSES: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];

/// What is known about the saved pairs. The large sets hold hashes in place of keys, so that the keys need
/// not fit into memory.
#[derive(Default)]
pub(super) struct SavedPairs {
    /// The hash of the key and the row ID of each entry of the index.
    indexed: HashSet<u64>,
    /// Whether entries of the index may be missing from `indexed`.
    has_index_gap: bool,
    /// The hashes of the saved keys.
    saved: HashSet<u64>,
    /// The saved keys whose rows are suspect.
    pub(super) suspect: BTreeSet<String>,
    /// The suspect keys that lie on a page which fails its page checksum.
    pub(super) on_failed_pages: BTreeSet<String>,
    /// The row sum of the saved pairs.
    pub(super) sum: RowSum,
    /// Whether the table has a gap, or a row that cannot be read.
    has_lost_rows: bool,
    /// Whether intact pages contradict each other, so that one of them is outdated.
    pub(super) has_contradiction: bool,
}

impl SavedPairs {
    pub(super) fn save(layout: &FileLayout<'_>, sink: RowSink<'_>) -> Result<Self, StopScan> {
        let (file, table) = (layout.file, &layout.trees[KV]);
        let mut pairs = Self {
            has_lost_rows: table.has_gap,
            ..Self::default()
        };
        file.scan_index(
            layout.trees[KV_INDEX].root,
            &mut |entry| match indexed_key(entry.as_ref()) {
                Some((key, id)) => drop(pairs.indexed.insert(hash_of_entry(key, id))),
                None => pairs.has_index_gap = true,
            },
        );
        let (free, mut leaves): (Vec<PageNumber>, Vec<_>) = table
            .pages
            .iter()
            .partition(|page| layout.free.pages.contains(*page));
        if layout.free.is_intact {
            leaves.extend(&layout.strays);
        } else if table.has_lost_branch || !file.has_checksums {
            // Without page checksums, a branch may have lost a child unnoticed.
            leaves.extend(likeliest_first(layout));
        }
        leaves.extend(free);
        for pass in PASSES {
            for page in std::mem::take(&mut leaves) {
                if pairs.save_leaf(layout, page, pass, sink)? {
                    leaves.push(page);
                }
            }
        }
        // A page that fails its page checksum may have had more rows, unless the index has exactly as many
        // entries as there are saved keys.
        let agree = !layout.trees[KV_INDEX].has_gap && pairs.saved.len() == pairs.indexed.len();
        pairs.has_lost_rows |= !table.suspect.is_empty() && !agree;
        Ok(pairs)
    }

    /// Saves the rows of `page` that belong to `pass`. Returns whether the page has rows for a later pass.
    fn save_leaf(
        &mut self,
        layout: &FileLayout<'_>,
        page: PageNumber,
        pass: (bool, bool),
        sink: RowSink<'_>,
    ) -> Result<bool, StopScan> {
        let table = &layout.trees[KV];
        let (is_reached, is_in_use) = (table.pages.contains(&page), layout.is_in_use(table, page));
        let takes_unconfirmed = if is_reached {
            is_in_use || !layout.free.pages.contains(&page)
        } else {
            self.has_index_gap && (table.has_lost_branch || is_in_use)
        };
        let mut has_more = false;
        for row in layout.file.rows_of_page(page) {
            let Some((row, (key, value))) = row.as_ref().and_then(|row| Some((row, pair_in(row)?)))
            else {
                self.has_lost_rows |= is_reached;
                continue;
            };
            let is_suspect = row.is_suspect || !is_in_use;
            let is_unconfirmed = !self.indexed.contains(&hash_of_entry(key, row.id));
            self.has_contradiction |= !is_suspect && is_unconfirmed && !self.has_index_gap;
            self.has_lost_rows |= is_reached && is_suspect && is_unconfirmed;
            if is_unconfirmed && !takes_unconfirmed {
                continue;
            }
            has_more |= (is_suspect, is_unconfirmed) > pass;
            if (is_suspect, is_unconfirmed) != pass {
                continue;
            }
            if !self.saved.insert(xxh3_64(key.as_bytes())) {
                self.has_contradiction |= !is_suspect;
                continue;
            }
            self.suspect.extend(is_suspect.then(|| key.to_owned()));
            self.on_failed_pages
                .extend(row.is_suspect.then(|| key.to_owned()));
            self.sum += RowSum::pair(key, value);
            sink(key, value)?;
        }
        Ok(has_more)
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.saved.contains(&xxh3_64(key.as_bytes()))
    }

    /// The keys of the index that were not saved. If the table has lost rows, each gap in the index is
    /// reported too, as a range that may hold lost keys. With `joins_neighbours`, lost keys that follow
    /// each other become one range.
    pub(super) fn lost_keys(
        &self,
        layout: &FileLayout<'_>,
        joins_neighbours: bool,
    ) -> Vec<LostKeys> {
        let mut lost = Vec::new();
        // The range of lost keys that is being extended. After a gap, its end stays `None` until the next
        // key.
        let mut range: Option<LostKeys> = None;
        let mut previous: Option<String> = None;
        let index_root = layout.trees[KV_INDEX].root;
        layout.file.scan_index(index_root, &mut |entry| {
            let entry = entry.filter(|entry| !entry.is_suspect);
            let Some((key, _)) = indexed_key(entry.as_ref()) else {
                if self.has_lost_rows {
                    let from = range.take().map_or(previous.clone(), |it| it.from);
                    range = Some(LostKeys { from, to: None });
                }
                return;
            };
            previous = Some(key.to_owned());
            if !self.contains(key) {
                let from = range.take().map_or(previous.clone(), |it| it.from);
                let to = previous.clone();
                range = Some(LostKeys { from, to });
                if !joins_neighbours {
                    lost.extend(range.take());
                }
            } else if let Some(mut ended) = range.take() {
                ended.to.get_or_insert_with(|| key.to_owned());
                lost.push(ended);
            }
        });
        lost.extend(range);
        lost
    }
}

/// The stray leaves that hold pairs, beginning with those that are most likely in use rather than free. A
/// free leaf has no parent, and its rows have moved to other leaves or were deleted. So leaves with a
/// parent come first, and then leaves are ordered by their share of rows that are duplicated or not in the
/// index.
fn likeliest_first(layout: &FileLayout<'_>) -> Vec<PageNumber> {
    let rows_of = |page| layout.file.rows_of_page(page).into_iter().flatten();
    let mut indexed = HashSet::new();
    layout.scan(KV_INDEX, &mut |entry| {
        indexed.extend(indexed_key(Some(&entry)).map(|(key, id)| hash_of_entry(key, id)));
    });
    let mut copies = HashMap::<u64, u32>::new();
    let (mut leaves, mut children) = (BTreeSet::new(), BTreeSet::new());
    for page in &layout.strays {
        children.extend(layout.file.children_of(*page));
        for row in rows_of(*page) {
            if let Some((key, _)) = pair_in(&row) {
                *copies.entry(xxh3_64(key.as_bytes())).or_default() += 1;
                leaves.insert(*page);
            }
        }
    }
    let is_disputed = |row: &&TreeRow| {
        pair_in(row).is_none_or(|(key, _)| {
            copies.get(&xxh3_64(key.as_bytes())) != Some(&1)
                || !indexed.contains(&hash_of_entry(key, row.id))
        })
    };
    let mut leaves = Vec::from_iter(leaves);
    leaves.sort_by_cached_key(|page| {
        let rows = Vec::from_iter(rows_of(*page));
        let disputed_percent = 100 * rows.iter().filter(is_disputed).count() / rows.len().max(1);
        (!children.contains(page), disputed_percent)
    });
    leaves
}

fn pair_in(row: &TreeRow) -> Option<(&str, &str)> {
    match row.columns.as_slice() {
        [Column::Text(key), Column::Text(value)] => Some((key, value)),
        _ => None,
    }
}

/// The key and the row ID of an entry of the index.
fn indexed_key(entry: Option<&TreeRow>) -> Option<(&str, i64)> {
    match entry?.columns.as_slice() {
        [Column::Text(key), Column::Integer(id)] => Some((key, *id)),
        _ => None,
    }
}

fn hash_of_entry(key: &str, id: i64) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), id.cast_unsigned())
}
