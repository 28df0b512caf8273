//! Progress reporting and cancellation for a copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aspen_base::model::digest::RowsDigest;

/// A part of a copy that agrees with the source.
#[derive(Clone, Copy, Debug)]
pub enum VerifiedPart {
    /// The number of rows.
    Count(u64),
    /// All keys and values.
    Rows {
        /// How many of the rows were also looked up by their keys.
        sampled: u64,
        /// The total number of rows.
        of: u64,
    },
    /// The metadata.
    Metadata,
    /// The digest of all rows.
    Digest(RowsDigest),
}

/// Receives reports while a copy is made and verified. Several threads call it.
pub trait CopyObserver: Sync {
    /// `done` of `total` rows are read from the source for the copy; called often.
    fn copying(&self, done: u64, total: u64);
    /// `done` of `total` rows of the copy are read back; called often.
    fn verifying(&self, done: u64, total: u64);
    /// `part` of the copy agrees with the source.
    fn verified(&self, part: VerifiedPart);
}

/// For copies without progress reporting.
struct NoCopyObserver;

impl CopyObserver for NoCopyObserver {
    fn copying(&self, _: u64, _: u64) {}
    fn verifying(&self, _: u64, _: u64) {}
    fn verified(&self, _: VerifiedPart) {}
}

/// The observer and the stop flag, handed to every step of a copy or a migration.
pub struct StepControl<'a, O: ?Sized> {
    /// Receives the progress reports.
    pub observer: &'a O,
    /// Set to end the work early.
    pub stop: Arc<AtomicBool>,
}

impl<'a, O: ?Sized> StepControl<'a, O> {
    /// Makes a control with its own stop flag, which is not set.
    pub fn new(observer: &'a O) -> Self {
        let stop = Arc::default();
        Self { observer, stop }
    }

    /// Whether a stop was requested.
    #[must_use]
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Detaches this control from the shared stop flag, so that the work under it runs to its end. Other
    /// controls still see a request to stop.
    pub(crate) fn ignore_stop_requests(&mut self) {
        self.stop = Arc::default();
    }

    /// The same stop flag, with another observer.
    pub(crate) fn reporting_to<'b, P: ?Sized>(&self, observer: &'b P) -> StepControl<'b, P> {
        let stop = Arc::clone(&self.stop);
        StepControl { observer, stop }
    }
}

impl<O: ?Sized> Clone for StepControl<'_, O> {
    fn clone(&self) -> Self {
        self.reporting_to(self.observer)
    }
}

/// The control of a copy. Its observer hears only of the copy, not of a migration's other steps.
pub type CopyControl<'a> = StepControl<'a, dyn CopyObserver + 'a>;

impl CopyControl<'_> {
    /// For a copy without an observer, such as a snapshot that is made while the node serves.
    #[must_use]
    pub fn unwatched(stop: &Arc<AtomicBool>) -> CopyControl<'static> {
        CopyControl {
            observer: &NoCopyObserver,
            stop: Arc::clone(stop),
        }
    }
}
