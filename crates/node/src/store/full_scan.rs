//! The two operations that read a whole state machine, for every backend: the digest and the scrub.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::backend::{BackendFile, ReadView, StorageBackend};
use super::digest::{Digesting, Scrub};
use super::running_checksum::Correction;
use super::{StateDigests, StorageError};
use aspen_base::model::checksum::{Coverage, RowSum};
use aspen_base::os::throttle;
use aspen_migration::rows::metadata::Metadata;

/// A scrub lets the throttle pause it once every so many rows. That many small rows take less than a
/// millisecond.
const STEPS_PER_REST: u64 = 64;

/// See [`StateMachine::digest`](super::StateMachine::digest).
pub(super) fn digest(
    backend: &dyn StorageBackend,
    stop: &AtomicBool,
    on_view_taken: &mut dyn FnMut(),
) -> Result<StateDigests, StorageError> {
    let stopped = || stop.load(Ordering::Relaxed) || backend.closing().load(Ordering::Relaxed);
    backend.with_view(&mut |view| {
        on_view_taken();
        let metadata = view.metadata()?;
        let read = read_whole(view, &metadata, &stopped);
        // A stop request cuts the scan short, so its result or error must not be taken for corruption.
        if stopped() {
            return Err(StorageError::Closed);
        }
        let (digests, rows) = read?;
        if let Some(file) = backend.file() {
            metadata.require_checksum(file.path(), rows)?;
        }
        Ok(digests)
    })
}

/// See [`StateMachine::scrub`](super::StateMachine::scrub). `write_pause` tells how much the length of
/// the write-ahead log slows writes at the moment.
pub(super) fn scrub(
    backend: &dyn StorageBackend,
    scrub: Scrub<'_>,
    write_pause: &dyn Fn() -> Duration,
) -> Result<StateDigests, StorageError> {
    let [done, total] = scrub.steps;
    let stopped =
        || scrub.stop.load(Ordering::Relaxed) || backend.closing().load(Ordering::Relaxed);
    let rest = || {
        // Pauses are meant to favor writes. But once a long write-ahead log slows the writes down, they
        // gain more if this view ends soon.
        if write_pause().is_zero() {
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
    let check = |view: &dyn ReadView| {
        let metadata = view.metadata()?;
        let read = view.steps().and_then(|steps| {
            total.store(steps, Ordering::Relaxed);
            view.check_structure(&step)?;
            read_whole(view, &metadata, &step)
        });
        // A stop request cuts the scan short, so its result or error must not be taken for corruption.
        if stopped() {
            return Err(StorageError::Closed);
        }
        let (digests, rows) = read?;
        if let Some(file) = backend.file() {
            settle_checksum(file, view, &metadata, rows, scrub.accept)?;
        }
        Ok(digests)
    };
    let mut was_stale = false;
    let digests = backend.with_view(&mut |view| {
        (scrub.on_view_taken)();
        was_stale = view.drop_stale_cache(&rest);
        check(view)
    })?;
    if was_stale {
        // The first view read some pages before the stale cache was dropped, so check a fresh view too.
        backend.with_view(&mut |view| check(view))?;
    }
    Ok(digests)
}

/// The digests of `view`, and its pairs' and idempotent writes' share of the row checksum.
fn read_whole(
    view: &dyn ReadView,
    metadata: &Metadata,
    step: &dyn Fn() -> bool,
) -> Result<(StateDigests, RowSum), StorageError> {
    let mut digesting = Digesting::new(step);
    view.scan(&mut digesting)?;
    Ok(digesting.finish(metadata))
}

/// Fails if the sum `rows` does not match the stored row checksum, unless the operator accepts the rows.
/// Then renews wrong page checksums, and corrects the row checksum if it differs or does not cover all
/// rows.
fn settle_checksum(
    file: &dyn BackendFile,
    view: &dyn ReadView,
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
