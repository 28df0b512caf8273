//! Lets a start detect that the write-ahead log may have lost commits, without reading any row.
//!
//! If a reader holds a checkpoint back, or a kill interrupts one, the database is left with pages from
//! different commits. Those pages are consistent only together with the write-ahead log. If that log is
//! then lost or cut short, SQLite reports nothing, and every page still has a valid checksum.
//!
//! So a small file beside the database, the *applied file*, records what the write-ahead log must hold.
//! The applied file is written after each commit, because any program may checkpoint at any time, but it
//! is not synced then: routine syncs happen only before the node's own checkpoints. The file alone never
//! decides that the data is corrupt. If it is wrong or outdated, the only cost is that one start checks
//! all rows.
//!
//! A start can miss a lost write-ahead log if the applied file is lost too, if a power cut has undone that
//! file's last changes, or if the database alone has no row checksum yet.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::store::StorageError;
use aspen_base::fs::{durable, names};
use aspen_base::model::raft_metadata::LogId;

/// The content of the applied file.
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
    /// Reads the mark that the previous process left for `database`. Call it before SQLite opens the
    /// database, because a missing mark is judged by the `-wal` and `-shm` files, which SQLite would
    /// create.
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

    /// Compares this mark with what SQLite has recovered, and returns the new mark, with `needs_check`
    /// set if commits were lost. Each commit writes the last applied entry. So if the write-ahead log has
    /// any commit, `applied` comes from the log's last commit, whatever a checkpoint has put into the
    /// database.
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

/// Whether a program that keeps no applied file, such as an earlier release, has written to the database
/// and not closed it. An empty write-ahead log does not count, because a program that only reads may
/// leave one.
fn was_left_open(database: &Path) -> bool {
    let [wal, index, _] = names::sqlite_companions(database);
    durable::metadata(&wal).map_or_else(|_| durable::exists(&index), |wal| wal.len() > 0)
}

/// The open applied file. Errors in writing and syncing it are ignored: a commit cannot be taken back,
/// and a checkpoint must go ahead because it frees space on a full disk.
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

    /// Records a commit up to `applied`, which is only in the write-ahead log so far. The caller holds
    /// the writer's lock.
    pub(super) fn record_commit(&self, applied: Option<LogId>) {
        self.change(|record| {
            record.index = index_of(applied);
            record.needs_wal = true;
        });
    }

    /// Records that the database file durably holds all entries up to `applied`, without the write-ahead
    /// log. The caller holds the writer's lock.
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

    /// Removes the applied file, unless the next start has to check the rows. Call it only after SQLite
    /// has closed the database with a complete checkpoint.
    pub(super) fn remove_unless_check_is_needed(&self) {
        if !self.record.lock().needs_check {
            let _ = durable::remove_spare(&self.path);
        }
    }
}
