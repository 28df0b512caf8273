//! Locks, opens and checks a source. That can take minutes, so it can be stopped, and the bytes that
//! are read from a redb file are reported as progress.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::backup;
use crate::datafile::reader::{Identity, LockedSource, Source};
use crate::migration::progress::{Control, MigrationEvent, Phase};
use crate::redb::check::CommitChoice;
use crate::redb::overlay::ReadOnlyOverlay;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use crate::sqlite::InterruptHandle;
use aspen_base::os::threads::{self, set_on_drop};

/// How often bytes read by the integrity check are reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Locks and opens the source. That takes long only if its last commit may be torn, and a page
/// fails its checksum.
pub(crate) fn open(
    path: &Path,
    commit: CommitChoice,
    control: &Control<'_>,
) -> Result<Source, SourceError> {
    let locked = LockedSource::lock(path, Arc::clone(&control.stop))?.at(commit);
    with_progress(ProgressProbe::of(&locked), control, || locked.open())
}

/// Locks the source, and opens it with [`LockedSource::open_page_by_page`].
pub(crate) fn open_page_by_page(
    path: &Path,
    commit: CommitChoice,
    role: FileRole,
    control: &Control<'_>,
) -> Result<Source, SourceError> {
    let locked = LockedSource::lock(path, Arc::clone(&control.stop))?.at(commit);
    if role == FileRole::RaftLog || locked.identity().closed_cleanly {
        return locked.open_page_by_page(role);
    }
    with_progress(ProgressProbe::of(&locked), control, || {
        locked.open_page_by_page(role)
    })
}

/// Verifies the source's own checksums, and that the file is what `role` says: a state machine or a Raft
/// log.
pub(crate) fn check(
    source: &mut Source,
    role: FileRole,
    control: &Control<'_>,
) -> Result<(), SourceError> {
    report_check(source, control, |source| source.check_integrity(role))
}

/// Like [`check`] for a state machine, but may leave the pages with the key-value pairs to the scan that
/// follows: see [`Source::check_before_scan`].
pub(super) fn check_before_copy(
    source: &mut Source,
    control: &Control<'_>,
) -> Result<(), SourceError> {
    report_check(source, control, Source::check_before_scan)
}

fn report_check(
    source: &mut Source,
    control: &Control<'_>,
    check: impl FnOnce(&mut Source) -> Result<(), SourceError>,
) -> Result<(), SourceError> {
    let probe = ProgressProbe {
        overlay: source.overlay(),
        interrupter: source.interrupter(),
        total: bytes_to_read(source.identity(), source.file()),
    };
    with_progress(probe, control, || check(source))?;
    // Report the final count: after a quick check, the last periodic report may be from its very start.
    if let Some(read) = source.overlay().map(|it| it.bytes_read()) {
        control.observer.work(Phase::Check, read, read);
    }
    control
        .observer
        .event(&MigrationEvent::Finished(Phase::Check));
    if source.rebuilt_bookkeeping() {
        control
            .observer
            .event(&MigrationEvent::BookkeepingRebuilt(source.path()));
    }
    Ok(())
}

/// Estimates the bytes that are read until the integrity check is done. Aspen's own check is one pass
/// over the file. If redb also checks its allocator state, redb reads the pages in use twice. Those are
/// about half of the file, so they add up to a second pass.
fn bytes_to_read(identity: &Identity, file: &File) -> u64 {
    let on_disk = file.metadata().map_or(identity.length, |metadata| {
        backup::allocated_bytes(&metadata)
    });
    let passes = if identity.has_trusted_allocator() {
        2
    } else {
        1
    };
    on_disk * passes
}

/// The handles that measure the progress of a long step and interrupt it.
struct ProgressProbe {
    /// Counts the bytes that are read from a redb source.
    overlay: Option<ReadOnlyOverlay>,
    /// Interrupts the running statement of a SQLite source.
    interrupter: Option<InterruptHandle>,
    /// The estimate of [`bytes_to_read`].
    total: u64,
}

impl ProgressProbe {
    fn of(locked: &LockedSource) -> Self {
        Self {
            overlay: locked.overlay(),
            interrupter: None,
            total: bytes_to_read(locked.identity(), locked.file()),
        }
    }
}

/// Does `work` while another thread reports the bytes that were read. For a SQLite source nothing
/// is reported: the other thread only interrupts SQLite when a stop is requested.
fn with_progress<T: Send>(
    probe: ProgressProbe,
    control: &Control<'_>,
    work: impl FnOnce() -> Result<T, SourceError>,
) -> Result<T, SourceError> {
    let finished = AtomicBool::new(false);
    let result = std::thread::scope(|scope| {
        let finish_guard = set_on_drop(&finished);
        let reporter = threads::start_in(scope, "progress", || {
            while !finished.load(Ordering::Acquire) {
                if let Some(overlay) = &probe.overlay {
                    let done = overlay.bytes_read();
                    // Reads beyond the estimate still count as progress.
                    let total = probe.total.max(done);
                    control.observer.work(Phase::Check, done, total);
                }
                if let Some(interrupter) = probe.interrupter.as_ref().filter(|_| control.stopped())
                {
                    interrupter.interrupt();
                }
                std::thread::park_timeout(REPORT_INTERVAL);
            }
        })?;
        let result = work();
        drop(finish_guard);
        reporter.thread().unpark();
        result
    });
    match result {
        Err(_) if control.stopped() => Err(SourceError::Stopped),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc::{Sender, channel};

    use super::*;
    use crate::migration::progress::Observer;

    /// Passes on how much is reported as done.
    struct Done(Sender<u64>);

    impl Observer for Done {
        fn event(&self, _: &MigrationEvent<'_>) {}

        fn work(&self, _: Phase, done: u64, _: u64) {
            self.0.send(done).unwrap();
        }
    }

    /// A start that makes no progress aborts. If progress ended at the expected number of bytes, a large
    /// file that needs more reads could never be migrated.
    #[test]
    fn reading_more_bytes_than_expected_counts_as_progress() {
        let (sender, reports) = channel();
        let (observer, file) = (Done(sender), tempfile::tempfile().unwrap());
        file.set_len(4096).unwrap();
        let control = Control::new(&observer);
        let overlay = ReadOnlyOverlay::new(file, Arc::default()).unwrap();
        let probe = ProgressProbe {
            overlay: Some(overlay.clone()),
            interrupter: None,
            total: 100,
        };
        let work = || {
            overlay.read_at(0, &mut [0; 4096]).unwrap();
            reports.try_iter().for_each(drop);
            // The next report may hold a count from before the read. The one after it cannot.
            let next = || reports.recv_timeout(Duration::from_secs(60)).unwrap();
            next();
            Ok(next())
        };
        assert_eq!(with_progress(probe, &control, work).unwrap(), 4096);
    }
}
