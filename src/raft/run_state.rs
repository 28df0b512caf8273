//! How far the node has come in starting or stopping.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct RunState {
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// The entries that the starts of a single node have written since its last write, up to that
    /// of this start: see `start::only_voter`.
    pub(super) resume_entries: OnceLock<RangeInclusive<u64>>,
    /// Set while this node waits for the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// For which of them this node waits, once it has asked them.
    pub(super) formation_wait: Mutex<Option<String>>,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    pub(super) about_to_stop: AtomicBool,
    /// Set when the node stops: no operation is retried any longer.
    pub(super) stopping: AtomicBool,
}

impl RunState {
    /// The index of this start's resume entry, if it has one.
    pub(super) fn resume_index(&self) -> Option<u64> {
        self.resume_entries.get().map(|entries| *entries.end())
    }

    /// `index`, or the last one before the resume entries if it is among them. Both stand for the
    /// same data.
    pub(super) fn without_resume_entries(&self, index: u64) -> u64 {
        match self.resume_entries.get() {
            Some(entries) if entries.contains(&index) => entries.start().saturating_sub(1),
            _ => index,
        }
    }

    /// Whether the node is about to stop.
    pub(super) fn is_about_to_stop(&self) -> bool {
        self.about_to_stop.load(Ordering::Relaxed)
    }
}
