//! Tells a start whether the write-ahead log may have lost commits, without reading any row.
//!
//! A checkpoint that a reader holds back, or that a kill interrupts, leaves pages of different moments in the
//! database. Only the write-ahead log makes them one state. If that log is lost or cut short, SQLite reports
//! nothing, and every page still has a valid checksum.
//!
//! So a small file beside the database says what the log must hold. It is written after each commit, because
//! any program may checkpoint at any time, but synced only before the node's own checkpoints. It never
//! decides that the data is corrupt: a wrong or outdated file only makes one start check all rows.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::fs::{durable, names};
use crate::model::raft_metadata::LogId;
use crate::store::StorageError;

#[derive(Clone, Copy, Default)]
pub(super) struct AppliedMark {
    /// The index of the last applied entry.
    index: u64,
    /// Whether there was a commit since the node's last complete checkpoint.
    needs_wal: bool,
    /// Whether the rows must pass a check before they are used.
    pub(super) needs_check: bool,
}

impl AppliedMark {
    /// What the last process has left for `database`. Call it before SQLite creates its own files.
    pub(super) fn read(database: &Path) -> Self {
        let mut bytes = [0; 10];
        let file = durable::open(&names::applied_file(database));
        let needs_check = match file.and_then(|file| file.read_exact_at(&mut bytes, 0)) {
            Ok(()) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => was_left_open(database),
            Err(_) => true,
        };
        let [index @ .., wal_flag, check_flag] = bytes;
        Self {
            index: u64::from_le_bytes(index),
            needs_wal: wal_flag != 0,
            needs_check: needs_check || check_flag != 0,
        }
    }

    /// The record for what SQLite has recovered. Each commit writes the last applied entry. So if the log has
    /// any commit, `applied` comes from its last one, whatever a checkpoint has put into the database.
    pub(super) fn after_recovery(self, applied: Option<LogId>, wal_has_commits: bool) -> Self {
        let index = index_of(applied);
        let has_lost_commits = index < self.index || (self.needs_wal && !wal_has_commits);
        Self {
            index,
            needs_wal: wal_has_commits,
            needs_check: self.needs_check || has_lost_commits,
        }
    }

    fn write(self, file: &File) -> io::Result<()> {
        let mut bytes = [0; 10];
        bytes[..8].copy_from_slice(&self.index.to_le_bytes());
        bytes[8..].copy_from_slice(&[self.needs_wal.into(), self.needs_check.into()]);
        file.write_all_at(&bytes, 0)
    }
}

fn index_of(applied: Option<LogId>) -> u64 {
    applied.map_or(0, |last| last.index)
}

/// Whether a program that keeps no record, such as an earlier release, has written without closing the
/// database. One that only reads may leave an empty log.
fn was_left_open(database: &Path) -> bool {
    let [wal, index, _] = names::sqlite_companions(database);
    durable::metadata(&wal).map_or_else(|_| durable::exists(&index), |wal| wal.len() > 0)
}

/// Once the file is open, its errors are ignored. A commit cannot be taken back, and a checkpoint must go on
/// to free a full disk.
pub(super) struct AppliedFile {
    path: PathBuf,
    file: File,
    record: Mutex<AppliedMark>,
}

impl AppliedFile {
    pub(super) fn create(database: &Path, record: AppliedMark) -> Result<Self, StorageError> {
        let path = names::applied_file(database);
        let failed = |source| StorageError::file(&path, source);
        let file = durable::open_or_create(&path).map_err(failed)?;
        record.write(&file).map_err(failed)?;
        Ok(Self {
            path,
            file,
            record: Mutex::new(record),
        })
    }

    /// The caller holds the writer.
    pub(super) fn record_commit(&self, applied: Option<LogId>) {
        self.change(|record| {
            record.index = index_of(applied);
            record.needs_wal = true;
        });
    }

    /// The database alone has all entries up to `applied`, durably. The caller holds the writer.
    pub(super) fn record_complete_database(&self, applied: Option<LogId>) {
        self.change(|record| {
            record.index = index_of(applied);
            record.needs_wal = false;
        });
    }

    pub(super) fn set_needs_check(&self, needs_check: bool) {
        self.change(|record| record.needs_check = needs_check);
    }

    fn change(&self, change: impl FnOnce(&mut AppliedMark)) {
        let mut record = self.record.lock();
        change(&mut record);
        let _ = record.write(&self.file);
    }

    pub(super) fn sync(&self) {
        let _ = durable::fdatasync(&self.file);
    }

    /// For a database that SQLite has closed with a complete checkpoint.
    pub(super) fn remove_unless_check_is_needed(&self) {
        if !self.record.lock().needs_check {
            let _ = durable::remove_spare(&self.path);
        }
    }
}
