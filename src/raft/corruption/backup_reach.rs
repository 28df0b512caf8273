//! Whether the Raft log reaches back to the node's last backup, so that `aspenctl repair` would work.

use parking_lot::Mutex;

use crate::format::log_records::{LAST_BACKUP_INDEX, stored_index};
use crate::fs::names::DataDir;
use crate::migration::history;
use crate::storage::log::{Log, LogError};

/// The last entries of two backups.
pub(crate) struct BackupReach {
    /// Of the last one that was made. Only its receiver knows whether it was kept.
    made: Mutex<Option<u64>>,
    kept: Mutex<Option<u64>>,
}

impl BackupReach {
    /// It waits for the disk.
    pub(crate) fn load(log: &Log, dir: &DataDir) -> Result<Self, LogError> {
        let kept = stored_index(log.meta(LAST_BACKUP_INDEX)?.as_deref());
        Ok(Self {
            made: Mutex::default(),
            kept: Mutex::new(kept.max(history::last_entry_in_backup(dir))),
        })
    }

    pub(crate) fn note_made(&self, index: Option<u64>) {
        *self.made.lock() = index;
    }

    pub(crate) fn note_kept(&self, log: &Log) {
        if let Some(index) = *self.made.lock() {
            *self.kept.lock() = Some(index);
            log.save_meta(LAST_BACKUP_INDEX, &index.to_le_bytes(), Box::new(drop));
        }
    }

    /// A log that has all entries needs no backup.
    pub(crate) fn meets(&self, log: &Log) -> bool {
        log.bounds().last_purged.map(|it| it.index) <= *self.kept.lock()
    }
}
