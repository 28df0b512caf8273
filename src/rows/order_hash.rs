//! Checks that a sort has kept the order of the source's own tree or index.

use xxhash_rust::xxh3::Xxh3;

/// A hash of a sequence of page offsets: a different order gives a different hash.
#[derive(Default)]
pub(crate) struct OrderHash(Xxh3);

impl OrderHash {
    /// Adds the next page. `at` is its offset in the file.
    pub(crate) fn push(&mut self, at: u64) {
        self.0.update(&at.to_le_bytes());
    }

    /// The hash of all pages so far.
    #[must_use]
    pub(crate) fn finish(&self) -> u64 {
        self.0.digest()
    }
}
