//! Whether the Raft log reaches back to the node's last backup, so that `aspenctl repair` would work.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use parking_lot::Mutex;

use aspen_base::fs::names::DataDir;
use aspen_base::model::log_records::{LAST_BACKUP_INDEX, stored_index};
use aspen_migration::migration::convert::backup::local::{self, LocalBackup};
use aspen_migration::raft_log::{Log, LogError};

/// Key in the log's metadata table. The value is the file name of a backup in the data directory that a
/// scrub has found corrupt.
const CORRUPT_BACKUP: &str = "corrupt_backup";

/// Tracks the node's backups, to tell whether the log has all entries since the newest one.
pub(crate) struct BackupReach {
    dir: DataDir,
    backups: Mutex<Backups>,
}

/// The backups that the node knows of.
struct Backups {
    /// The last applied index of the backup that this process made last. Only the client that received the
    /// backup knows whether it was stored.
    made: Option<u64>,
    /// The last applied index of the latest backup that a client has reported as verified and stored.
    kept: Option<u64>,
    /// The newest backup in the data directory.
    local: Option<LocalBackup>,
    /// The file name of a local backup that is corrupt, or empty: see [`CORRUPT_BACKUP`].
    corrupt: Vec<u8>,
}

impl Backups {
    fn intact_local(&self) -> Option<&LocalBackup> {
        self.local
            .as_ref()
            .filter(|it| name_of(&it.path) != self.corrupt)
    }
}

fn name_of(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_bytes()
}

impl BackupReach {
    /// Reads the records of earlier starts, and looks for a backup in `dir`. Waits for the disk.
    pub(crate) fn load(log: &Log, dir: &DataDir) -> Result<Self, LogError> {
        let backups = Backups {
            made: None,
            kept: stored_index(log.meta(LAST_BACKUP_INDEX)?.as_deref()),
            local: local::newest(dir),
            corrupt: log.meta(CORRUPT_BACKUP)?.unwrap_or_default(),
        };
        Ok(Self {
            dir: dir.clone(),
            backups: Mutex::new(backups),
        })
    }

    /// Notices a backup in the data directory that has come or gone. It waits for the disk.
    pub(crate) fn look_in_data_dir(&self) {
        let local = local::newest(&self.dir);
        self.backups.lock().local = local;
    }

    pub(crate) fn note_made(&self, index: Option<u64>) {
        self.backups.lock().made = index;
    }

    pub(crate) fn note_kept(&self, log: &Log) {
        let mut backups = self.backups.lock();
        if let Some(index) = backups.made {
            backups.kept = Some(index);
            log.save_meta(LAST_BACKUP_INDEX, &index.to_le_bytes(), Box::new(drop));
        }
    }

    pub(super) fn note_corrupt(&self, backup: &LocalBackup, log: &Log) {
        let name = name_of(&backup.path);
        self.backups.lock().corrupt = name.to_vec();
        log.save_meta(CORRUPT_BACKUP, name, Box::new(drop));
    }

    /// The last applied index of the newest backup that is known to be stored, and not known to be corrupt.
    pub(crate) fn last(&self) -> Option<u64> {
        let backups = self.backups.lock();
        backups
            .kept
            .max(backups.intact_local().map(|it| it.applied))
    }

    /// The last applied index of the backup that was made last. Its client may still be storing it.
    pub(crate) fn last_made(&self) -> Option<u64> {
        self.backups.lock().made
    }

    /// The backup in the data directory, if a repair would depend on it.
    pub(super) fn needed_local(&self, log: &Log) -> Option<LocalBackup> {
        let backups = self.backups.lock();
        let is_needed = |it: &&LocalBackup| {
            Some(it.applied) > backups.kept && Some(it.applied) >= log.last_lost()
        };
        backups.intact_local().filter(is_needed).cloned()
    }

    /// Whether the log has every entry after the newest backup. A log that has all entries since the first
    /// needs no backup.
    pub(crate) fn meets(&self, log: &Log) -> bool {
        log.last_lost() <= self.last()
    }
}
