//! Which node each scheduled backup on this machine came from. `aspenctl backup` records that, and a node
//! without data reads it to name the backup to restore.
//!
//! Only the user `aspen` may enter the directory of the backups, but a node in the operator's own unit may
//! have another user. So the records are in a directory that everyone may read. They hold no key or value.
//!
//! This is a stored format: see docs/internals/formats.md.

use std::cmp::Reverse;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::fs::durable::{self, DurableError, system_files};
use crate::fs::names;

/// The packages create it. Without it, nothing is recorded.
pub const ORIGINS_DIR: &str = "/var/backups/aspen-origins";
/// Enough for tens of thousands of backups in one directory.
const MAX_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    pub backup: PathBuf,
    pub data_dir: PathBuf,
    /// The node's service, without `.service`.
    pub unit: Option<String>,
    pub cluster_id: Option<String>,
    pub last_applied: Option<u64>,
    pub has_other_members: bool,
}

impl BackupOrigin {
    /// The records in `dir`. A file that cannot be read counts as empty.
    pub fn read_all(dir: &Path) -> Vec<Self> {
        let mut files = durable::list(dir).unwrap_or_default();
        files.retain(|name| name.as_encoded_bytes().ends_with(b".json"));
        files
            .iter()
            .flat_map(|name| read(&dir.join(name)))
            .collect()
    }

    /// Adds this record to `dir`, and forgets those of its neighbours that were removed. Each directory of
    /// backups has a file of its own, so the backups of two nodes can run at once.
    pub fn record(self, dir: &Path) -> Result<(), DurableError> {
        let place = durable::parent(&self.backup).to_string_lossy();
        let file = dir.join(place.trim_matches('/').replace('/', "-") + ".json");
        let mut records = read(&file);
        records.retain(|other| other.backup != self.backup && !other.is_removed());
        records.push(self);
        // Only a path that is not UTF-8 fails to encode.
        let Ok(text) = serde_json::to_vec_pretty(&records) else {
            return Ok(());
        };
        system_files::write_file(&file, &text, 0o644, None)
    }

    /// The records whose backups are still there, by the time in their names.
    pub fn newest_first(mut records: Vec<Self>) -> Vec<Self> {
        records.retain(|record| !record.is_removed());
        records.sort_by_cached_key(|record| {
            let name = record
                .backup
                .file_name()
                .unwrap_or_default()
                .to_string_lossy();
            Reverse(name.strip_prefix("aspen-2").map(str::to_owned))
        });
        records
    }

    /// False if this process cannot look. A hook may have compressed the backup, and appended to its name.
    fn is_removed(&self) -> bool {
        let own = self
            .backup
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let is_own = |name: &str| name.starts_with(&*own) && !name.ends_with(names::TEMPORARY);
        let names = durable::list(durable::parent(&self.backup));
        names.is_ok_and(|names| !names.iter().any(|name| is_own(&name.to_string_lossy())))
    }
}

fn read(file: &Path) -> Vec<BackupOrigin> {
    let Ok(file) = durable::open(file) else {
        return Vec::new();
    };
    serde_json::from_reader(BufReader::new(file.take(MAX_BYTES))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_record_lasts_as_long_as_its_backup_even_if_that_is_compressed() {
        let backups = tempfile::tempdir().unwrap();
        let origins = tempfile::tempdir().unwrap();
        std::fs::write(origins.path().join("corrupt.json"), "[{").unwrap();
        let make = |name: &str| {
            let backup = backups.path().join(name);
            std::fs::write(&backup, "").unwrap();
            let stored = serde_json::json!({
                "backup": backup, "data_dir": "/srv/kv", "unit": "kv", "cluster_id": "a",
                "last_applied": 7, "has_other_members": false, "of_a_later_release": 1,
            });
            let origin: BackupOrigin = serde_json::from_value(stored).unwrap();
            origin.record(origins.path()).unwrap();
            backup
        };
        let [removed, compressed] = ["1.db", "2.db"].map(make);
        std::fs::remove_file(removed).unwrap();
        std::fs::rename(&compressed, backups.path().join("2.db.gz")).unwrap();
        let newest = make("3.db");

        let records = BackupOrigin::read_all(origins.path());
        let recorded = Vec::from_iter(records.into_iter().map(|record| record.backup));
        assert_eq!(recorded, [compressed, newest]);
    }
}
