//! Finds the backup from which a node was restored, for a node that has lost its data since. Until the
//! next backup is made, that backup has the latest data that is left. The other state machines near the
//! data directory are those that the restore has discarded.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::migration::detect::facts::prior_data::StateFile;
use crate::migration::detect::raft_log::stored_log::StoredLog;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::model::log_records::RECOVERY;
use aspen_base::protocol::advice::MissingData;

/// The limit for reading `recoveries.jsonl`: enough for thousands of lines.
const MAX_HISTORY_BYTES: u64 = 1 << 20;

/// The fields of a recovery record that the advice needs.
#[derive(Deserialize)]
struct Recovery {
    command: String,
    from: PathBuf,
    cluster_id: String,
}

/// The advice to repeat the restore that began the cluster of `dir`. `None` if no restore began the
/// cluster, or if one of `files` belongs to the restored cluster and so is newer. `restore` builds the
/// restore command for a given backup.
pub(super) fn restore_again(
    dir: &DataDir,
    log: Option<&StoredLog>,
    files: &[StateFile],
    restore: impl Fn(&Path) -> String,
) -> Option<MissingData> {
    let recovery: Recovery = match log {
        Some(log) => serde_json::from_slice(log.records.get(RECOVERY)?).ok()?,
        None => last_in_history(dir)?,
    };
    let is_later = |file: &StateFile| file.cluster.as_ref() == Some(&recovery.cluster_id);
    // A restore from one of the node's own data files has moved that file into the set-aside directory,
    // so the recorded path no longer leads to it.
    let was_own_file = durable::is_same_dir(durable::parent(&recovery.from), dir.path())
        && names::is_among(&recovery.from, &dir.data_files());
    if recovery.command != "restore" || was_own_file || files.iter().any(is_later) {
        return None;
    }
    // A backup from a pipe has no path.
    let mut backup = recovery.from.as_path();
    if !backup.is_absolute() {
        backup = Path::new("BACKUP");
    }
    Some(MissingData::RestoredBefore {
        from: recovery.from.display().to_string(),
        restore: restore(backup),
    })
}

fn last_in_history(dir: &DataDir) -> Option<Recovery> {
    let bytes = durable::read_regular_following_links(&dir.recoveries(), MAX_HISTORY_BYTES).ok()?;
    serde_json::from_str(String::from_utf8_lossy(&bytes).lines().last()?).ok()
}
