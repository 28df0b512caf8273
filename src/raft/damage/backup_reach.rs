//! Whether the Raft log reaches back to the node's last backup, so that `aspenctl repair` would work.

use parking_lot::Mutex;

use crate::format::log_records::stored_index;
use crate::storage::log::{Log, LogError};

/// Key of the last entry of the last backup that was kept, in the log's metadata table: 8 bytes,
/// little-endian.
const LAST_BACKUP_INDEX: &str = "last_backup_index";

/// The last entries of two backups.
pub(crate) struct BackupReach {
    /// Of the last one that was made. Only its receiver knows whether it was kept.
    made: Mutex<Option<u64>>,
    kept: Mutex<Option<u64>>,
}

impl BackupReach {
    /// It waits for the disk.
    pub(crate) fn load(log: &Log) -> Result<Self, LogError> {
        let kept = stored_index(log.meta(LAST_BACKUP_INDEX)?.as_deref());
        Ok(Self {
            made: Mutex::default(),
            kept: Mutex::new(kept),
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
