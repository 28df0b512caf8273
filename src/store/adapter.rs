//! Makes a [`StateMachine`] of every [`StorageBackend`]. Digest and scrub, with their checks, are written
//! here once for all of them.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::backend::{BackendFile, BackendWal, ReadSnapshot, StorageBackend};
use super::compaction::ReadLog;
use super::digest::{Digesting, Scrub};
use super::disk_reserve::{PageGauge, Pages};
use super::running_checksum::Correction;
use super::{
    Applied, Checkpoint, Effect, Query, QueryResult, Range, Sizes, StateDigests, StateMachine,
    StorageError, snapshot_file,
};
use crate::model::checksum::{Coverage, RowSum};
use crate::model::entry::Entry;
use crate::model::expiry::Expiries;
use crate::model::idempotency::Recollection;
use crate::model::raft_metadata::LogId;
use crate::os::throttle;
use crate::rows::metadata::Metadata;

/// So many small rows take less than a millisecond.
const STEPS_PER_REST: u64 = 64;

fn wal(backend: &impl StorageBackend) -> Option<&dyn BackendWal> {
    backend.file()?.wal()
}

/// The digests of `view`, and the sum of its pairs and idempotent writes.
fn read_whole(
    view: &dyn ReadSnapshot,
    metadata: &Metadata,
    step: &dyn Fn() -> bool,
) -> Result<(StateDigests, RowSum), StorageError> {
    let mut digesting = Digesting::new(step);
    view.scan(&mut digesting)?;
    Ok(digesting.finish(metadata))
}

/// Compares `rows` with the checksum, unless the operator accepts them. Then renews the checksums of
/// the pages, and makes that of the rows whole.
fn settle_checksum(
    file: &dyn BackendFile,
    view: &dyn ReadSnapshot,
    metadata: &Metadata,
    rows: RowSum,
    is_accepted: bool,
) -> Result<(), StorageError> {
    if !is_accepted {
        metadata.require_checksum(file.path(), rows)?;
    }
    view.renew_page_checksums(metadata)?;
    let stored = metadata.checksum();
    let found = metadata.sum_with(rows);
    if stored.coverage != Coverage::Whole || stored.sum != found {
        file.correct_checksum(Correction {
            lacking: found - stored.sum,
            is_accepted,
        })?;
        file.persist()?;
    }
    Ok(())
}

impl<E: StorageBackend> StateMachine for E {
    fn backend(&self) -> &'static str {
        E::NAME
    }

    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        StorageBackend::read(self, query)
    }

    fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        StorageBackend::read_keys(self, range)
    }

    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        StorageBackend::recall(self, key, after)
    }

    fn expiries(&self) -> Result<Expiries, StorageError> {
        StorageBackend::expiries(self)
    }

    fn applied(&self) -> Applied {
        StorageBackend::applied(self)
    }

    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        StorageBackend::apply_entries(self, entries)
    }

    fn finish_apply(&self) {
        wal(self).into_iter().for_each(BackendWal::finish_apply);
    }

    fn require_own_content(&self) -> Result<(), StorageError> {
        wal(self).map_or(Ok(()), BackendWal::require_own_content)
    }

    fn pause(&self) -> Duration {
        wal(self).map_or(Duration::ZERO, BackendWal::pause)
    }

    fn persist(&self) -> Result<Option<LogId>, StorageError> {
        self.file().map_or(Ok(None), BackendFile::persist)
    }

    fn relies_on_log(&self) -> bool {
        self.file().is_none()
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        StorageBackend::write_snapshot(self, to)
    }

    fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        let stopped = || stop.load(Ordering::Relaxed) || self.closing().load(Ordering::Relaxed);
        self.with_view(|view| {
            on_view_taken();
            let metadata = view.metadata()?;
            let read = read_whole(view, &metadata, &stopped);
            // An interrupted read proves nothing.
            let (digests, rows) = (!stopped()).then_some(read).ok_or(StorageError::Closed)??;
            if let Some(file) = self.file() {
                metadata.require_checksum(file.path(), rows)?;
            }
            Ok(digests)
        })
    }

    fn has_checksum(&self) -> Result<bool, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.is_none_or(|it| it.checksum().coverage == Coverage::Whole))
    }

    fn has_page_checksums(&self) -> Option<bool> {
        self.file()?.has_page_checksums()
    }

    fn accepted_at(&self) -> Result<Option<u64>, StorageError> {
        let metadata = self.file().map(BackendFile::metadata).transpose()?;
        Ok(metadata.and_then(|it| it.accepted_at()))
    }

    fn scrub(&self, scrub: Scrub<'_>) -> Result<StateDigests, StorageError> {
        let [done, total] = scrub.steps;
        let stopped =
            || scrub.stop.load(Ordering::Relaxed) || self.closing().load(Ordering::Relaxed);
        let rest = || {
            // A long write-ahead log slows writes until the view ends, so rests would not help them.
            if StateMachine::pause(self).is_zero() {
                throttle::rest();
            }
            stopped()
        };
        let step = || {
            let steps = done.fetch_add(1, Ordering::Relaxed);
            if steps.is_multiple_of(STEPS_PER_REST) {
                return rest();
            }
            stopped()
        };
        let check = |view: &dyn ReadSnapshot| {
            let metadata = view.metadata()?;
            let read = view.steps().and_then(|steps| {
                total.store(steps, Ordering::Relaxed);
                view.check_structure(&step)?;
                read_whole(view, &metadata, &step)
            });
            // An interrupted read proves nothing.
            if stopped() {
                return Err(StorageError::Closed);
            }
            let (digests, rows) = read?;
            if let Some(file) = self.file() {
                settle_checksum(file, view, &metadata, rows, scrub.accept)?;
            }
            Ok(digests)
        };
        let mut was_stale = false;
        let digests = self.with_view(|view| {
            (scrub.on_view_taken)();
            was_stale = view.drop_stale_cache(&rest);
            check(view)
        })?;
        if was_stale {
            // That view had read its first pages from the stale cache.
            self.with_view(check)?;
        }
        Ok(digests)
    }

    fn install_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        snapshot_file::check(from, self.closing())?;
        StorageBackend::install_verified_snapshot(self, from)
    }

    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        StorageBackend::install_verified_snapshot(self, from)
    }

    fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        wal(self).map(BackendWal::checkpoint).transpose()
    }

    fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        wal(self).map_or(Ok(()), BackendWal::checkpoint_if_due)
    }

    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<bool, StorageError> {
        let compacted = self.file().map(|file| file.compact(to, log));
        Ok(compacted.transpose()?.is_some())
    }

    fn sizes(&self) -> Sizes {
        self.file().map(BackendFile::sizes).unwrap_or_default()
    }

    fn reclaimable(&self) -> Option<u64> {
        self.file()?.reclaimable()
    }

    fn page_gauge(&self) -> PageGauge {
        match self.file() {
            Some(file) => file.page_gauge(),
            None => Box::new(Pages::default),
        }
    }

    fn close(&self) -> Result<(), StorageError> {
        StorageBackend::close(self)
    }
}
