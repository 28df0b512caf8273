//! The log with all queued operations included: its bounds, and its newest entries in memory.
//!
//! Invariants:
//!
//! - The log holds the entries from `begin` to `bounds.last`. The entries from `first_in_memory`
//!   on are in memory.
//! - Older entries are durable in the file, and no queued operation changes them. A purge may
//!   remove them from the file, but it moves `begin` past them first. So readers can take these
//!   entries from the file and all others from memory, and never get an outdated entry.
//! - An entry is evicted from memory only after it was written to the file. Being durable in the
//!   WAL is not enough, because readers do not read the WAL.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::Bounds;
use super::entry_sizes::EntrySizes;
use aspen_base::model::raft_metadata::LogId;

/// Bytes of recent entries that are kept: as many as the state machine and the followers need in
/// normal operation, so that they do not read the file.
pub(super) const RECENT_BYTES: u64 = 32 << 20;
/// The approximate overhead of an entry in bytes, in memory and in the file.
const ENTRY_OVERHEAD: u64 = 32;
/// The size of redb's pages. A larger entry gets a page of its own, whose size is a power of two.
const PAGE_BYTES: u64 = 4096;

/// An entry's bytes as they are in the file.
pub(super) type Encoded = Arc<[u8]>;

/// The whole log's bounds and its newest entries.
pub(super) struct RecentEntries {
    pub(super) bounds: Bounds,
    /// The index of the log's first entry, or of the next entry if the log is empty.
    pub(super) begin: u64,
    /// The index of `entries[0]`, or of the next entry if `entries` is empty.
    pub(super) first_in_memory: u64,
    /// How often entries were removed from the end. If this number changes during a read, the
    /// reader may have mixed removed entries with new ones, and must read again.
    pub(super) truncations: u64,
    entries: VecDeque<Recent>,
    bytes: u64,
    /// The limit of `bytes`. It may be exceeded: entries that are not yet in the file are never
    /// evicted.
    capacity: u64,
    sizes: EntrySizes,
}

struct Recent {
    bytes: Encoded,
    /// The number of the operation that appended it.
    operation: u64,
}

/// What a purge has to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purge {
    /// Nothing: the log is already purged up to that position.
    Nothing,
    /// The entries up to a position within the log, which may be its last entry.
    Oldest,
    /// All entries, because the position is beyond the end of the log. The log continues after it.
    Everything,
}

impl RecentEntries {
    /// Starts with no entries in memory. `bytes` is the estimated size of the entries in the file.
    /// Up to `capacity` bytes of the entries that are appended later are kept in memory.
    pub(super) fn new(bounds: Bounds, begin: u64, bytes: u64, capacity: u64) -> Self {
        let next = bounds.last.map_or(0, |last| last.index.saturating_add(1));
        Self {
            bounds,
            begin,
            first_in_memory: next,
            truncations: 0,
            entries: VecDeque::new(),
            bytes: 0,
            capacity,
            sizes: EntrySizes::new(begin..next, bytes),
        }
    }

    /// The index that the next entry must have; `None` if the log is empty and was never purged.
    pub(super) fn next(&self) -> Option<u64> {
        self.bounds.last.map(|last| last.index.saturating_add(1))
    }

    fn is_empty(&self) -> bool {
        self.bounds.last == self.bounds.last_purged
    }

    /// Appends an entry at [`next`](Self::next).
    pub(super) fn push(&mut self, id: LogId, bytes: Encoded, operation: u64) {
        debug_assert!(
            self.next().is_none_or(|next| next == id.index),
            "the log has no gap"
        );
        if self.is_empty() {
            self.begin = id.index;
            self.sizes = EntrySizes::new(id.index..id.index, 0);
        }
        if self.entries.is_empty() {
            self.first_in_memory = id.index;
        }
        self.bounds.last = Some(id);
        let size = size_with_overhead(&bytes);
        self.bytes += size;
        self.sizes.push(size_in_file(bytes.len()));
        self.entries.push_back(Recent { bytes, operation });
        self.assert_invariants();
    }

    /// Removes the entries after `last`. Returns the index of the first one that was removed;
    /// `None` if there was none.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> Option<u64> {
        // The log cannot end before the last purged entry.
        let last = std::cmp::max_by_key(last, self.bounds.last_purged, |id| id.map(|id| id.index));
        let from = last.map_or(0, |last| last.index.saturating_add(1));
        if self.next().is_none_or(|next| from >= next) {
            return None;
        }
        while self.first_in_memory + self.entries.len() as u64 > from
            && let Some(entry) = self.entries.pop_back()
        {
            self.bytes -= size_with_overhead(&entry.bytes);
        }
        self.first_in_memory = self.first_in_memory.min(from);
        self.bounds.last = last;
        self.truncations += 1;
        self.sizes.truncate(from);
        self.assert_invariants();
        Some(from)
    }

    /// Removes the entries up to `upto`, inclusive.
    pub(super) fn purge(&mut self, upto: LogId) -> Purge {
        if self
            .bounds
            .last_purged
            .is_some_and(|purged| purged.index >= upto.index)
        {
            return Purge::Nothing;
        }
        let next = upto.index.saturating_add(1);
        while self.first_in_memory < next
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= size_with_overhead(&entry.bytes);
            self.first_in_memory += 1;
        }
        self.first_in_memory = self.first_in_memory.max(next);
        self.begin = self.begin.max(next);
        self.bounds.last_purged = Some(upto);
        self.sizes.purge(next);
        self.assert_invariants();
        match self.bounds.last {
            Some(last) if last.index >= upto.index => Purge::Oldest,
            _ => {
                self.bounds.last = Some(upto);
                Purge::Everything
            }
        }
    }

    /// Drops the oldest entries from memory until the rest fits into `capacity`. Drops only entries
    /// that are in the file: `flushed` is the number of the last operation that the file holds.
    pub(super) fn evict(&mut self, flushed: u64) {
        while self.bytes > self.capacity
            && self
                .entries
                .front()
                .is_some_and(|entry| entry.operation <= flushed)
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= size_with_overhead(&entry.bytes);
            self.first_in_memory += 1;
        }
        self.assert_invariants();
    }

    fn assert_invariants(&self) {
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0);
        if let Some(newest) = self.entries.len().checked_sub(1) {
            debug_assert!(
                self.begin <= self.first_in_memory,
                "no purged entry stays in memory"
            );
            debug_assert_eq!(
                Some(self.first_in_memory + newest as u64),
                self.bounds.last.map(|last| last.index),
                "the entries in memory end where the log ends"
            );
        }
    }

    /// The part of `range` that the log holds.
    pub(super) fn within(&self, range: &Range<u64>) -> Range<u64> {
        let end = self.next().unwrap_or(0);
        range.start.max(self.begin)..range.end.min(end)
    }

    /// The entries from `range`, which must not begin before `first_in_memory`: as many as fit into
    /// `max_bytes` bytes, and at least one if `at_least_one`.
    pub(super) fn collect(
        &self,
        range: Range<u64>,
        max_bytes: u64,
        at_least_one: bool,
    ) -> Vec<Encoded> {
        let skip = usize::try_from(range.start - self.first_in_memory).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let mut taken = 0;
        let entries = self.entries.iter().skip(skip).take(count);
        let fitting = entries.enumerate().take_while(|(n, entry)| {
            taken += entry.bytes.len() as u64;
            taken <= max_bytes || (at_least_one && *n == 0)
        });
        fitting.map(|(_, entry)| Arc::clone(&entry.bytes)).collect()
    }

    /// All entries in `range` that the log holds, and the index of the first. `None` unless they
    /// are all in memory and have no more than `max_bytes` bytes together.
    pub(super) fn read_all(
        &self,
        range: &Range<u64>,
        max_bytes: u64,
    ) -> Option<(u64, Vec<Encoded>)> {
        let Range { start, end } = self.within(range);
        if start >= end {
            return Some((start, Vec::new()));
        }
        if start < self.first_in_memory {
            return None;
        }
        let entries = self.collect(start..end, max_bytes, false);
        (entries.len() as u64 == end - start).then_some((start, entries))
    }

    pub(super) fn has_assumed_sizes(&self) -> bool {
        self.sizes.is_assumed
    }

    /// Replaces the estimated sizes with `measured`, which must cover all entries that are not in memory.
    pub(super) fn set_sizes(&mut self, mut measured: EntrySizes) {
        for (entry, index) in self.entries.iter().zip(self.first_in_memory..) {
            if index == measured.next() {
                measured.push(size_in_file(entry.bytes.len()));
            }
        }
        measured.purge(self.begin);
        self.sizes = measured;
    }

    /// Whether the log has more than `bytes` bytes, approximately.
    pub(super) fn exceeds(&self, bytes: u64) -> bool {
        self.index_for_last(bytes) > self.begin
    }

    /// See [`Log::index_for_last`](super::Log::index_for_last).
    pub(super) fn index_for_last(&self, bytes: u64) -> u64 {
        self.sizes.index_for_last(bytes)
    }
}

fn size_with_overhead(bytes: &Encoded) -> u64 {
    bytes.len() as u64 + ENTRY_OVERHEAD
}

/// The space that an entry of `length` bytes takes in the file.
pub(super) fn size_in_file(length: usize) -> u64 {
    match length as u64 + ENTRY_OVERHEAD {
        size if size > PAGE_BYTES => size.next_power_of_two(),
        size => size,
    }
}
