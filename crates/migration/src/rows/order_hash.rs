//! Checks that a sort has kept the order of the source's own tree or index.

use xxhash_rust::xxh3::Xxh3;

/// A hash of a sequence of positions in a source: a different order gives a different hash.
#[derive(Default)]
pub(crate) struct OrderHash(Xxh3);

impl OrderHash {
    /// Adds the next position. `at` is the offset of a redb leaf in its file, or a SQLite row ID.
    pub(crate) fn push(&mut self, at: u64) {
        self.0.update(&at.to_le_bytes());
    }

    /// The hash of all positions so far.
    #[must_use]
    pub(crate) fn finish(&self) -> u64 {
        self.0.digest()
    }
}
