//! Checks the log's whole file while the log is in use, reading from the disk and not from the page
//! cache.

use super::{Log, LogError, error};
use aspen_base::fs::durable;

/// Bytes of entries in one read. Reads are kept short, because redb cannot reuse freed pages during one.
const READ_BYTES: u64 = 1 << 20;

impl Log {
    /// Checks the metadata records.
    pub fn scrub_records(&self) -> Result<(), LogError> {
        durable::drop_page_cache(self.path());
        self.queue().file.records().map(drop)
    }

    /// Checks the entries from `first` on. Ends with [`LogError::Closed`] once `stopped` returns true.
    pub fn scrub_entries(&self, first: u64, stopped: &dyn Fn() -> bool) -> Result<(), LogError> {
        // Drop the cached pages, so that the check reads the disk. That costs little, because the node
        // seldom reads this file.
        durable::drop_page_cache(self.path());
        let checked = self.check_entries(first, stopped);
        durable::drop_page_cache(self.path());
        checked
    }

    fn check_entries(&self, mut next: u64, stopped: &dyn Fn() -> bool) -> Result<(), LogError> {
        let file = &self.queue().file;
        let end = self.bounds().last.map_or(0, |last| last.index + 1);
        loop {
            let state = self.queue().state();
            next = next.max(state.recent.begin);
            // An entry from `first_in_memory` on may be only in the WAL, so the file need not have it
            // yet.
            let is_in_file = next < state.recent.first_in_memory;
            let truncations = state.recent.truncations;
            drop(state);
            if next >= end {
                return Ok(());
            }
            if stopped() {
                return Err(LogError::Closed);
            }
            let entries = file.read(next, end, READ_BYTES, true)?.entries;
            self.decode(next, &entries)?;
            let recent = &self.queue().state().recent;
            if entries.is_empty() && recent.begin <= next {
                return if is_in_file && recent.truncations == truncations {
                    Err(error::missing(&file.path, next))
                } else {
                    Ok(())
                };
            }
            next += entries.len() as u64;
        }
    }

    /// Marks the entries up to `index` as unusable, because some of them are corrupt. The next purge that
    /// covers them copies the rest of the file, and so does not read them.
    pub fn mark_corrupt_up_to(&self, index: u64) {
        *self.queue().file.corrupt_up_to.lock() = Some(index);
    }

    /// The last index that was marked as unusable, until a purge has covered it.
    pub fn corrupt_up_to(&self) -> Option<u64> {
        *self.queue().file.corrupt_up_to.lock()
    }

    /// The last index that is purged or marked as unusable.
    pub fn last_lost(&self) -> Option<u64> {
        let corrupt = self.corrupt_up_to();
        corrupt.max(self.bounds().last_purged.map(|id| id.index))
    }
}
