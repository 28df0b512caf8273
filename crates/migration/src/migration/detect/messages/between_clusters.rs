//! Keeps the advice from choosing between files of different clusters, whose log indexes cannot be
//! compared. For example, a file that a restore has set aside may have a higher index than anything that
//! the new cluster has written since.

use std::collections::BTreeMap;

use crate::migration::detect::facts::contents::identity_in;
use crate::migration::detect::facts::prior_data::StateFile;
use crate::migration::detect::raft_log::stored_log::StoredLog;
use aspen_base::protocol::advice::MissingData;

/// Whether `file` is known to be of another cluster than `log`.
pub(super) fn is_foreign(file: &StateFile, log: &StoredLog) -> bool {
    let Ok(Some(identity)) = identity_in(log) else {
        return false;
    };
    match &file.cluster {
        Some(cluster) => *cluster != identity.cluster_id,
        // Legacy data has no cluster ID, and is older than any restore.
        None => identity.since.is_some(),
    }
}

/// Keeps only the `files` that may belong to the cluster of `log`. If there are none, keeps all.
pub(super) fn prefer_own(files: &mut Vec<StateFile>, log: &StoredLog) {
    if files.iter().any(|file| !is_foreign(file, log)) {
        files.retain(|file| !is_foreign(file, log));
    }
}

/// If `files` belong to several clusters, lets the operator choose: lists the latest file of each
/// cluster, with the `command` that puts that file into service. Otherwise `None`.
pub(super) fn choices(
    files: &[StateFile],
    command: impl Fn(&StateFile) -> String,
) -> Option<MissingData> {
    let mut latest = BTreeMap::new();
    for file in files {
        if let Some(cluster) = &file.cluster {
            let best = latest.entry(cluster).or_insert(file);
            if file.applied > best.applied {
                *best = file;
            }
        }
    }
    let choices = latest.iter().map(|(cluster, file)| {
        format!("cluster {cluster}, {}: {}", file.with_loss(), command(file))
    });
    (latest.len() > 1).then(|| MissingData::SeveralClusters(choices.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::kind::FileKind;
    use aspen_base::protocol::advice::{NodeState, next_step};

    #[test]
    fn the_latest_file_of_each_cluster_is_listed() {
        let found = [(Some("a"), 5), (None, 1), (Some("a"), 7), (Some("b"), 6)];
        let files = found.map(|(cluster, index)| StateFile {
            path: format!("{index}.db").into(),
            kind: FileKind::Sqlite,
            applied: Some(index),
            cluster: cluster.map(str::to_owned),
            has_other_members: false,
            is_backup: true,
            rank: 0,
        });
        let command = |file: &StateFile| format!("use {}", file.path.display());
        assert_eq!(choices(&files[..3], command), None);
        let advice = choices(&files, command)
            .map(|data| next_step(&NodeState::Missing(data)))
            .unwrap_or_default();
        let used = advice
            .lines()
            .filter_map(|line| Some(line.split_once(": use ")?.1));
        assert_eq!(Vec::from_iter(used), ["7.db", "6.db"]);
    }
}
