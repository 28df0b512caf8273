//! Replaces the redb file with a new file, built from a snapshot or, in a compaction, from the live data.
//!
//! The new file is opened before it gets its final name, so that the backend has an open database
//! after the rename, which is the commit point.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use redb::{
    Database, ReadTransaction, ReadableDatabase as _, ReadableTableMetadata as _, TableHandle as _,
};

use super::read_view::RedbView;
use super::write::apply_rows;
use super::{DatabaseState, RedbBackend, open, read_applied};
use crate::store::backend::ReadView as _;
use crate::store::compaction::{ReadLog, Replayer};
use crate::store::{Applied, StorageError, disk_reserve, snapshot_file};
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::fs::{durable, names};
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::datafile::reader::stream::stream;
use aspen_migration::redb::build::v3;
use aspen_migration::redb::open::{Opened, contained};
use aspen_migration::redb::tables;
use aspen_migration::rows::control::CopyControl;
use aspen_migration::rows::expected::Expected;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::stream::{self, ReadSummary};

/// redb counts the pages in use by reading them all. So in a file larger than this, they are counted only
/// to decide whether a copy fits on the disk.
const MAX_COUNTED_BYTES: u64 = 1 << 30;
/// A count of the pages is cached for this multiple of the time that counting took.
const COUNT_REUSE_FACTOR: u32 = 20;

/// The last count of the pages in use.
#[derive(Clone, Copy)]
pub(super) struct PageCount {
    bytes: u64,
    applied: Option<LogId>,
    valid_until: Instant,
}

impl RedbBackend {
    pub(super) fn install(&self, from: &Path) -> Result<Applied, StorageError> {
        let mut source = snapshot_file::open(from, &self.stop)?;
        let metadata = source.metadata()?;
        // Use a temporary name that differs from that of a migration's copy. If a crash leaves a
        // file under this name, the next start always removes it, whatever it holds.
        let temporary = names::temporary_backup(&self.path);
        durable::remove(&temporary)?;
        let file = durable::create_new(&temporary)?;
        let rows = source.rows()?;
        let control = CopyControl::unwatched(&self.stop);
        let built = stream(&mut source, rows, &control, |feed| {
            v3::build(&temporary, &file, feed, &metadata, &self.stop)
        });
        drop(source);
        let installed = built.map_err(StorageError::from).and_then(|((), read)| {
            self.verify_and_sync(&temporary, &file, &read, &metadata)?;
            let new = open(&temporary, open::open)?;
            self.replace_with(&temporary, new, |_, _| Ok(Applied::from(&metadata)))
        });
        if let Err(error) = installed {
            // The original error matters more than an error of the clean-up.
            let _ = durable::remove(&temporary);
            return Err(error);
        }
        durable::remove(from)?;
        Ok(Applied::from(&metadata))
    }

    /// See [`compaction`](crate::store::compaction). `to` is an empty file.
    pub(super) fn compact_into(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError> {
        let mut replayer = Replayer {
            applied: self.copy_live_data(to)?,
            log,
            stop: &self.stop,
        };
        let catch_up = |replayer: &mut Replayer<'_>, copy: &Database, last| {
            replayer.catch_up(last, |entries, records| {
                let written = contained(|| {
                    let write = copy.begin_write()?;
                    apply_rows(&write, entries, records)?;
                    Ok(write.commit()?)
                });
                written.map_err(|source| StorageError::redb("write", to, source))
            })
        };
        let new = open(to, open::open)?;
        replayer.approach(|replayer| catch_up(replayer, &new.0, self.last_applied()))?;
        self.replace_with(to, new, |old, copy| {
            // Read the position from the file, because `applied` in memory is updated a moment after a
            // commit.
            let DatabaseState::Open(old) = old else {
                let reason = "an error has closed the state machine meanwhile";
                return Err(StorageError::Behind(reason.to_owned()));
            };
            let last = read_applied(old, &self.path)?.last_applied;
            catch_up(&mut replayer, copy, last)?;
            Ok(replayer.applied.clone())
        })
    }

    /// Makes a durable redb file of the live data in the empty file `to`.
    fn copy_live_data(&self, to: &Path) -> Result<Applied, StorageError> {
        let _blocks_install = self.snapshots.read();
        let (view, metadata) = self.view_for_copy(to)?;
        let file = durable::open_to_write(to).map_err(|source| StorageError::file(to, source))?;
        let ((), read) = stream::stream_rows(
            |sender| view.send_rows(&metadata, sender),
            0,
            &CopyControl::unwatched(&self.stop),
            |feed| Ok(v3::build(to, &file, feed, &metadata, &self.stop)?),
        )?;
        // After a stop request, the rows may have ended early.
        if self.stop.load(Ordering::Relaxed) {
            return Err(StorageError::Closed);
        }
        self.verify_and_sync(to, &file, &read, &metadata)?;
        Ok(Applied::from(&metadata))
    }

    /// Compares the new `file` with the rows that were `read` for it, and makes it durable.
    fn verify_and_sync(
        &self,
        path: &Path,
        file: &File,
        read: &ReadSummary,
        metadata: &Metadata,
    ) -> Result<(), StorageError> {
        durable::test_pause_point("verify", path);
        let control = CopyControl::unwatched(&self.stop);
        v3::verify(path, file, Expected { read, metadata }, &control)?;
        Ok(durable::fsync(file, path)?)
    }

    /// One view of all data, with its metadata. Fails if a copy of it would not fit into `to`.
    pub(super) fn view_for_copy(
        &self,
        to: &Path,
    ) -> Result<(RedbView<'_>, Metadata), StorageError> {
        let view = self.view()?;
        if disk_reserve::require_room(to, self.file_bytes()).is_err() {
            disk_reserve::require_room(to, view.read(|| bytes_in_use(&view.commit.read))?)?;
        }
        let metadata = view.metadata()?;
        Ok((view, metadata))
    }

    /// Renames the open database `new` from `temporary` to the backend's path, and serves from `new`
    /// afterwards. Before the rename, `finish` gets the old and the new database while nothing else uses
    /// either, and returns what the new database has applied.
    fn replace_with(
        &self,
        temporary: &Path,
        (new, file): (Opened, ExaminedFile),
        finish: impl FnOnce(&DatabaseState, &Database) -> Result<Applied, StorageError>,
    ) -> Result<(), StorageError> {
        // Dropped after the locks: closing the old file frees its blocks, which takes a while.
        let _retired;
        let _snapshots = self.snapshots.write();
        let mut state = self.state.write();
        if matches!(*state, DatabaseState::Closed) {
            return Err(StorageError::Closed);
        }
        let applied = finish(&state, &new)?;
        let mut old = self.file.lock();
        if !old.replace_and_unlink(&self.path, temporary)? {
            return Err(StorageError::Replaced(self.path.clone()));
        }
        _retired = (
            std::mem::replace(&mut *state, DatabaseState::Open(new)),
            std::mem::replace(&mut *old, file),
        );
        self.set_applied(applied);
        *self.page_count.lock() = None;
        self.spare.store(0, Ordering::Relaxed);
        // The rename must be durable before the next commit, because the Raft log may be purged up to
        // that commit.
        Ok(durable::fsync_parent(&self.path)?)
    }

    /// The disk usage of the file, less the pages in use; `None` if the file is too large to count.
    pub(super) fn unused_bytes(&self) -> Option<u64> {
        let file = Some(self.file_bytes()).filter(|bytes| *bytes <= MAX_COUNTED_BYTES)?;
        let (applied, began) = (self.last_applied(), Instant::now());
        let last = *self.page_count.lock();
        let count = match last {
            Some(last) if last.applied == applied || began < last.valid_until => last,
            _ => {
                let _blocks_install = self.snapshots.try_read()?;
                let bytes = self.with("read", |database| bytes_in_use(&database.begin_read()?));
                let count = PageCount {
                    bytes: bytes.ok()?,
                    applied,
                    valid_until: began + COUNT_REUSE_FACTOR * began.elapsed(),
                };
                *self.page_count.lock().insert(count)
            }
        };
        Some(file.saturating_sub(count.bytes))
    }

    pub(super) fn file_bytes(&self) -> u64 {
        durable::metadata(&self.path).map_or(0, |metadata| metadata.blocks() * 512)
    }
}

/// The bytes of the pages that hold live data. The snapshots of a legacy node are not copied.
fn bytes_in_use(read: &ReadTransaction) -> Result<u64, redb::Error> {
    let mut bytes = 0;
    for table in read.list_tables()? {
        if table.name() != tables::SNAPSHOTS {
            let stats = read.open_untyped_table(table)?.stats()?;
            bytes += stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes();
        }
    }
    Ok(bytes)
}
