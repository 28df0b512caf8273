//! The backup from which a node was restored. Until the next backup, it has the latest data that is left:
//! the files beside the node's own are those that the restore has discarded.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::migration::detect::facts::prior_data::StateFile;
use crate::migration::detect::raft_log::stored_log::StoredLog;
use crate::protocol::advice::MissingData;

/// Key of the record in the metadata of the Raft log. `raft` writes it, and this module may not import that.
const RECOVERY: &str = "recovery";
/// Thousands of lines of `recoveries.jsonl`.
const MAX_HISTORY_BYTES: u64 = 1 << 20;

#[derive(Deserialize)]
struct Recovery {
    command: String,
    from: PathBuf,
    cluster_id: String,
}

/// The advice to repeat the restore that has begun the cluster of `dir`. `None` if there was none, or if one
/// of `files` was made since. `restore` makes the command for a backup.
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
    // The restore has then moved its own source into the directory that it set aside.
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
