//! Makes files that the legacy release can open, and reads them back. They have redb's format v2,
//! and are written with the redb release line that legacy nodes were built with. Newer redb
//! releases cannot write v2, and the legacy release panics on their format.

// The error type of redb 2 is large. That costs little, because the first error ends the work.
#![allow(clippy::result_large_err)]

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use redb2::ReadableTable as _;

use super::legacy_snapshot;
use crate::rows::control::{CopyControl, VerifiedPart};
use crate::rows::expected::{Expected, Records, compare_records};
use crate::rows::metadata::Metadata;
use crate::rows::stream::Feed;
use crate::rows::write_error::TargetError;

super::common::functions!(redb2, to_newest_error, redb2::backends::FileBackend::new);

/// Converts an error of redb 2. An I/O error stays an I/O error; any other becomes `Corrupted`.
fn to_newest_error(error: redb2::Error) -> redb::Error {
    match error {
        redb2::Error::Io(error) => redb::Error::Io(error),
        other => redb::Error::Corrupted(other.to_string()),
    }
}

/// Makes a state machine and its snapshot in the empty `file`, which `path` names for messages.
pub(crate) fn build(
    path: &Path,
    file: &File,
    mut feed: Feed,
    metadata: &Metadata,
    stop: &AtomicBool,
) -> Result<(), TargetError> {
    let database = fill(path, file, &mut feed, &metadata.records, stop)?;
    // Discard the idempotent writes: the source's reader ends only when the whole feed is consumed.
    while feed.next_idempotent().is_some() {}
    with_context("write the snapshot to", path, || {
        write_snapshot(&database, &metadata.records, stop)
    })?;
    if stop.load(Ordering::Relaxed) {
        return Err(TargetError::Stopped);
    }
    finish(path, &database)
}

/// Stores a legacy snapshot of all pairs in `database`. If `stop` is set during the scan, returns `Ok`
/// without storing it, so the caller must check `stop` again.
fn write_snapshot(
    database: &redb2::Database,
    records: &Records,
    stop: &AtomicBool,
) -> Result<(), redb2::Error> {
    let mut snapshot = legacy_snapshot::Encoder::new(records);
    for row in database.begin_read()?.open_table(KV)?.iter()? {
        if stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (key, value) = row?;
        snapshot.push(key.value(), value.value());
    }
    let write = begin(database)?;
    write
        .open_table(SNAPSHOTS)?
        .insert(legacy_snapshot::KEY, snapshot.finish().as_slice())?;
    Ok(write.commit()?)
}

/// Opens the finished file with the legacy nodes' release of redb, and compares its pairs, its metadata
/// and its snapshot with `expected`.
pub(crate) fn verify(
    path: &Path,
    file: &File,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    let database = open_checked(path, file)?;
    let wanted = expected.read.rows_digest;
    let found = read_back(path, &database, wanted.rows, control)?;
    expected.compare_count(found.rows, control)?;
    expected.compare_rows(found)?;
    expected.report_rows(control);
    let records = with_context("read the metadata of", path, || {
        read_records(&database.begin_read()?, META)
    })?;
    compare_records(&expected.metadata.records, &records)?;
    let in_snapshot = with_context("read the snapshot of", path, || {
        let snapshots = database.begin_read()?.open_table(SNAPSHOTS)?;
        let snapshot = snapshots.get(legacy_snapshot::KEY)?;
        Ok(snapshot.and_then(|snapshot| legacy_snapshot::digest(snapshot.value(), &records)))
    })?;
    if in_snapshot != Some(wanted) {
        return Err(TargetError::corrupt(path, "rows and snapshot disagree"));
    }
    control.observer.verified(VerifiedPart::Metadata);
    control.observer.verified(VerifiedPart::Digest(wanted));
    Ok(())
}

/// Makes a Raft log in the empty `file`, and reads it back. The log has the metadata `records` and
/// no entries.
pub(crate) fn build_log(path: &Path, file: &File, records: &Records) -> Result<(), TargetError> {
    with_context("create", path, || {
        let database = open(file)?;
        let write = database.begin_write()?;
        write.open_table(RAFT_LOG)?;
        write.open_table(SNAPSHOTS)?;
        write_records(&write, RAFT_META, records)?;
        Ok(write.commit()?)
    })?;
    let database = open_checked(path, file)?;
    let found = with_context("read back", path, || {
        read_records(&database.begin_read()?, RAFT_META)
    })?;
    compare_records(records, &found)
}
