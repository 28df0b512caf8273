//! The record of past corruption, which stays even if the node repairs the corruption at once. It is kept
//! in the Raft log's metadata.

use super::seconds_since_1970;
use aspen_base::protocol::api::corruption::{DamageHistory, Repaired};
use aspen_migration::raft_log::{Log, LogError};

/// Key of the [`DamageHistory`] in the log's metadata table: JSON.
const HISTORY: &str = "damage_history";

/// Reads the history; a record that is missing or does not decode counts as empty. Waits for the disk.
pub(super) fn load(log: &Log) -> Result<DamageHistory, LogError> {
    let record = log.meta(HISTORY)?.unwrap_or_default();
    Ok(serde_json::from_slice(&record).unwrap_or_default())
}

/// Queues the write of the history, and does not wait for the disk.
pub(super) fn save(log: &Log, history: &DamageHistory) {
    if let Ok(record) = serde_json::to_vec(history) {
        log.save_meta(HISTORY, &record, Box::new(drop));
    }
}

pub(super) fn add_repair(history: &mut DamageHistory, cause: String, how: &str) {
    history.repairs += 1;
    history.last_repair = Some(Repaired {
        ended_at: seconds_since_1970(),
        cause,
        how: how.to_owned(),
    });
}
