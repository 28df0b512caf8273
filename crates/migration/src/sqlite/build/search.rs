//! Searches the index of a copy for a sample of its entries, as a node does for a key.
//!
//! SQLite decodes an entry differently when it searches, so a scan does not prove that a key can be found.
//! Searching for every key would take as long as the copy. But an error in the encoding repeats: in each
//! page, or for each key of some length, or for each row ID of some width. So the sample has:
//!
//! - all entries at both ends of the index. They fill several pages, so they cover every position in a
//!   page.
//! - one in 128 of the other entries, spread evenly.
//! - the first entry with each combination of the length of a key and the width of a row ID.
//!
//! The searches follow a scan on the same connection, so they need only pages that were just read.
//!
//! An entry that a scan reads correctly and a search does not can escape if it is the only one; a scrub
//! searches for every key. Spare bytes in an entry, which neither a scan nor a search reads, are left to the
//! loader's tests, which run `integrity_check`.

use std::collections::BTreeSet;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _, Statement};

use crate::sqlite::SEARCH_INDEX;

/// The number of entries at each end of the index that are in the sample. A page has fewer than 512
/// entries.
const ENTRIES_AT_EACH_END: u64 = 1_024;
/// One in this many of the other entries is in the sample. Their searches then take a small part of the
/// scan's time.
const ENTRIES_PER_SEARCH: u64 = 128;
/// 2^64 divided by the golden ratio. Its multiples are spread evenly, but have no period. A fixed step
/// could hit the same position in every page.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The length of a key, and the bytes that its row ID needs.
type Shape = (usize, u32);

/// Is shown each entry of an index scan, and searches for the entries that are in the sample.
pub(super) struct SearchSample<'a> {
    search: Statement<'a>,
    choice: Choice,
}

impl<'a> SearchSample<'a> {
    /// Prepares the searches for an index with this number of `entries`.
    pub(super) fn new(connection: &'a Connection, entries: u64) -> rusqlite::Result<Self> {
        Ok(Self {
            search: connection.prepare(SEARCH_INDEX)?,
            choice: Choice::among(entries),
        })
    }

    /// Returns true if this entry is in the sample, and a search for its key does not find its row ID.
    /// Positions count from 1.
    pub(super) fn misses(
        &mut self,
        position: u64,
        key: &[u8],
        row_id: i64,
    ) -> rusqlite::Result<bool> {
        if !self.choice.takes(position, shape_of(key.len(), row_id)) {
            return Ok(false);
        }
        let found = self
            .search
            .query_row([ValueRef::Text(key)], |row| row.get::<_, i64>(0));
        Ok(found.optional()? != Some(row_id))
    }
}

fn shape_of(key_bytes: usize, row_id: i64) -> Shape {
    // The row ID 1 is stored in a record's header, and takes no byte. Any other ID needs a sign bit.
    let bits = i64::BITS - row_id.leading_zeros();
    (key_bytes, if row_id == 1 { 0 } else { bits / 8 + 1 })
}

/// Decides which entries are in the sample.
struct Choice {
    entries: u64,
    /// The shapes seen so far. The set stays small: keys of n different lengths take about n² / 2 bytes.
    shapes: BTreeSet<Shape>,
    /// The shape of the previous entry, which saves most lookups in `shapes`.
    last_shape: Option<Shape>,
}

impl Choice {
    fn among(entries: u64) -> Self {
        Self {
            entries,
            shapes: BTreeSet::new(),
            last_shape: None,
        }
    }

    fn takes(&mut self, position: u64, shape: Shape) -> bool {
        let is_new = self.last_shape.replace(shape) != Some(shape) && self.shapes.insert(shape);
        is_new
            || position <= ENTRIES_AT_EACH_END
            || position + ENTRIES_AT_EACH_END > self.entries
            || position.wrapping_mul(GOLDEN_STEP) < u64::MAX / ENTRIES_PER_SEARCH
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRIES: u64 = 200_000;

    /// The positions in the sample of a sorted copy.
    fn sample(key_bytes: impl Fn(u64) -> usize) -> Vec<u64> {
        let mut choice = Choice::among(ENTRIES);
        let shape = |position: u64| shape_of(key_bytes(position), position.cast_signed());
        (1..=ENTRIES)
            .filter(|position| choice.takes(*position, shape(*position)))
            .collect()
    }

    #[test]
    fn the_sample_is_small_and_leaves_no_long_gap() {
        let sample = sample(|_| 20);
        assert!((sample.len() as u64) < ENTRIES / 50, "{}", sample.len());
        assert_eq!((sample.first(), sample.last()), (Some(&1), Some(&ENTRIES)));
        let longest = sample.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(longest <= Some(2 * ENTRIES_PER_SEARCH), "{longest:?}");
    }

    #[test]
    fn the_sample_has_each_length_of_key_with_each_width_of_row_id() {
        let rare = [5_003, 5_004, 40_001, 40_002];
        let sample = sample(|position| match position {
            5_003 | 40_001 => 57,
            5_004 | 40_002 => 70_000,
            _ => 20,
        });
        for position in rare.into_iter().chain([0x8000]) {
            assert!(sample.contains(&position), "{position}");
        }
    }

    #[test]
    fn a_row_id_gets_another_width_wherever_sqlite_gives_it_another_type() {
        for first in [2, 0x80, 0x8000, 0x80_0000, 0x8000_0000, 0x8000_0000_0000] {
            assert_ne!(shape_of(0, first - 1), shape_of(0, first), "{first}");
        }
    }
}
