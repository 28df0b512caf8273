//! How far the node has come in starting or stopping.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub(super) struct RunState {
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// The index of this start's resume entry, if it has one: see `start::only_voter`.
    pub(super) resume_index: OnceLock<u64>,
    /// Set while this node contacts the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    pub(super) about_to_stop: AtomicBool,
    /// Set when the node stops: no operation is retried any longer.
    pub(super) stopping: AtomicBool,
}

impl RunState {
    /// `index`, or the one before it if the resume entry is there. Both stand for the same data.
    pub(super) fn without_resume_entry(&self, index: u64) -> u64 {
        index - u64::from(self.resume_index.get() == Some(&index))
    }

    /// Whether the node is about to stop.
    pub(super) fn is_about_to_stop(&self) -> bool {
        self.about_to_stop.load(Ordering::Relaxed)
    }
}
