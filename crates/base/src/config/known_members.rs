//! The members as a node last knew them. The node keeps them beside its configuration file, so that they
//! survive the loss of its data disk. They tell `aspenctl` whom to ask, and change nothing that a node does.
//!
//! This is a stored format: see docs/internals/formats.md.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::cluster_file::MemberLine;
use crate::fs::durable;
use crate::fs::names::with_suffix;

/// Many times the length for the most members.
const MAX_BYTES: u64 = 1 << 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMembers {
    pub cluster_id: String,
    pub members: BTreeMap<u64, MemberLine>,
    /// The members of the node's previous cluster that have not joined this one, as after a restore.
    pub left_behind: BTreeMap<u64, MemberLine>,
    /// Whether the node itself is a learner. A restore forgets that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

impl KnownMembers {
    pub fn path(config_file: &Path) -> PathBuf {
        with_suffix(config_file, ".members")
    }

    /// Empty if the file is missing or corrupt.
    pub fn read(config_file: &Path) -> Self {
        let file = durable::open(&Self::path(config_file)).ok();
        file.and_then(|file| serde_json::from_reader(BufReader::new(file.take(MAX_BYTES))).ok())
            .unwrap_or_default()
    }

    pub fn lines(&self) -> impl Iterator<Item = &MemberLine> {
        self.members.values().chain(self.left_behind.values())
    }

    /// The members that a restore has to bring together. A node that is alone may have been restored
    /// already, or have started on an empty disk.
    pub fn last_cluster(&self) -> BTreeMap<u64, MemberLine> {
        let mut members = BTreeMap::new();
        if self.members.len() == 1 {
            members.clone_from(&self.left_behind);
        }
        members.extend(self.members.clone());
        members
    }

    /// What the node knows once its cluster has these `members`.
    pub fn updated(&self, cluster_id: &str, mut members: BTreeMap<u64, MemberLine>) -> Self {
        // After a start, the node does not know a member's API until they have met.
        for line in members.values_mut().filter(|line| line.http.is_none()) {
            line.http = self
                .lines()
                .find(|known| known.peer == line.peer)
                .and_then(|known| known.http.clone());
        }
        let mut left_behind = if cluster_id == self.cluster_id {
            self.left_behind.clone()
        } else {
            self.last_cluster()
        };
        left_behind.retain(|_, former| members.values().all(|line| line.peer != former.peer));
        Self {
            cluster_id: cluster_id.to_owned(),
            members,
            left_behind,
            is_learner: self.is_learner,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_member_is_forgotten_when_it_is_removed_but_not_when_the_node_begins_another_cluster() {
        let stored =
            r#"{"cluster_id":"a","members":{"1":{"peer":"1","http":"api"}},"left_behind":{}}"#;
        let mut known: KnownMembers = serde_json::from_str(stored).unwrap();
        let cases: [(_, &[u64], &[u64]); 6] = [
            ("a", &[1, 2, 3, 4], &[]),
            ("a", &[1, 2, 3], &[]),
            ("b", &[1], &[2, 3]),
            ("c", &[1], &[2, 3]),
            ("c", &[1, 2], &[3]),
            ("d", &[1], &[2]),
        ];
        for (cluster, ids, left_behind) in cases {
            let line = |id: &u64| {
                (
                    *id,
                    MemberLine {
                        peer: id.to_string(),
                        http: None,
                    },
                )
            };
            known = known.updated(cluster, ids.iter().map(line).collect());
            assert_eq!(
                Vec::from_iter(known.left_behind.keys().copied()),
                left_behind
            );
            assert_eq!(known.members[&1].http.as_deref(), Some("api"));
        }
    }
}
