//! How far the node has come in starting or stopping.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub(super) struct RunState {
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// Set while this node contacts the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    pub(super) about_to_stop: AtomicBool,
    /// Set when the node stops: no operation is retried any longer.
    pub(super) stopping: AtomicBool,
}

impl RunState {
    /// Whether the node is about to stop.
    pub(super) fn is_about_to_stop(&self) -> bool {
        self.about_to_stop.load(Ordering::Relaxed)
    }
}
