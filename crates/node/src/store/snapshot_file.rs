//! Snapshots as files, which are always SQLite databases. Checks a snapshot before it is installed,
//! and builds one from the rows of the redb or memory backend.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rusqlite::{Connection, OpenFlags};

use super::{Applied, StorageError};
use aspen_base::fs::durable;
use aspen_migration::datafile::reader::Source;
use aspen_migration::redb::tables::FileRole;
use aspen_migration::rows::control::CopyControl;
use aspen_migration::rows::expected::Expected;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::stream::{self, RowSender};
use aspen_migration::sqlite::build::Purpose;
use aspen_migration::sqlite::vfs::checked_pages;
use aspen_migration::sqlite::{self, OpenError, build};

impl From<&Metadata> for Applied {
    fn from(metadata: &Metadata) -> Self {
        Self {
            last_applied: metadata.last_applied,
            membership: metadata.membership.clone().unwrap_or_default(),
            cluster: metadata.cluster.clone(),
            feature_level: metadata.feature_level,
        }
    }
}

/// Verifies that a snapshot is an intact state machine: its structure, tables, metadata and row checksum,
/// and that every pair is text. Returns what the snapshot has applied.
pub(super) fn check(from: &Path, stop: &Arc<AtomicBool>) -> Result<Applied, StorageError> {
    let mut source = open(from, stop)?;
    source.check_integrity(FileRole::StateMachine)?;
    let metadata = source.metadata()?;
    // Fails on a record that cannot be decoded.
    source.scan_idempotency(&mut |_, _, _| Ok(()))?;
    Ok(Applied::from(&metadata))
}

/// Like `check`, for a caller that has no stop flag.
pub(crate) fn verify_snapshot(from: &Path) -> Result<Applied, StorageError> {
    check(from, &Arc::default())
}

/// Opens a snapshot. A wrong schema gets its own error, because the operator must correct it on the
/// node that sent the snapshot, not on this node.
pub(super) fn open(from: &Path, stop: &Arc<AtomicBool>) -> Result<Source, StorageError> {
    Source::open(from, Arc::clone(stop)).map_err(|error| match error.engine() {
        Some(OpenError::Foreign { found, .. }) => StorageError::ForeignSnapshot {
            found: found.clone(),
        },
        _ => error.into(),
    })
}

/// The applied state that the snapshot at `from` records in its metadata. Its rows are not checked.
///
/// # Errors
/// When the file is no state machine, or cannot be read.
pub(crate) fn inspect_snapshot(from: &Path) -> Result<Applied, StorageError> {
    let source = open(from, &Arc::default())?;
    Ok(Applied::from(&source.metadata()?))
}

/// Builds a snapshot in the empty file `to` from the rows that `scan` sends, and then verifies the file
/// against those rows. `scan` must send all pairs, preferably in key order, and then all idempotent
/// writes.
pub(crate) fn write(
    to: &Path,
    metadata: &Metadata,
    stop: &Arc<AtomicBool>,
    scan: impl FnOnce(&mut RowSender<'_>) -> Result<(), StorageError> + Send,
) -> Result<(), StorageError> {
    let control = CopyControl::unwatched(stop);
    let (copy, read) = stream::stream_rows(scan, 0, &control, |feed| {
        Ok(build::build(to, Purpose::Snapshot, feed, metadata, stop)?)
    })?;
    durable::test_pause_point("verify", to);
    let expected = Expected {
        read: &read,
        metadata,
    };
    Ok(copy.verify(expected, &control)?)
}

/// Opens a database with an exclusive lock and without syncs. Use it only for a file that has no
/// other user, and whose loss in a crash does no harm.
pub(super) fn open_exclusive(path: &Path) -> rusqlite::Result<Connection> {
    /// A small cache: pages only pass through it.
    const CACHE_KIB: i64 = 1024;
    let connection = sqlite::connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
    checked_pages::write_checksums(&connection)?;
    Ok(connection)
}
