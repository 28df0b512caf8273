//! How far the node has come in starting or stopping.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct RunState {
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// Set once the flusher runs. Until then, entries go to the state machine's file directly.
    pub(super) has_flusher: AtomicBool,
    /// On an only voter, the indexes of the *resume entries* since the last write: the empty entries that
    /// openraft appends at each start. The last one belongs to this start. See `start::only_voter`.
    pub(super) resume_entries: OnceLock<RangeInclusive<u64>>,
    /// Set while this node waits for the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// A message that names the initial members for which this node waits; set once it has asked them.
    pub(super) formation_wait: Mutex<Option<String>>,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    pub(super) about_to_stop: AtomicBool,
    /// Set when the node stops: no operation is retried any longer.
    pub(super) stopping: AtomicBool,
    /// Why the node cannot go on, if a flush has failed for good.
    pub(super) failure: OnceLock<String>,
}

impl RunState {
    /// The index of this start's resume entry, if it has one.
    pub(super) fn resume_index(&self) -> Option<u64> {
        self.resume_entries.get().map(|entries| *entries.end())
    }

    /// If `index` is a resume entry, the last index before the resume entries; otherwise `index`. Resume
    /// entries change no data, so both indexes stand for the same data.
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
