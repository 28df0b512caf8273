//! Raft metadata as a source holds it.

use std::collections::BTreeMap;
use std::path::Path;

use time::OffsetDateTime;

use super::backup_contents::{Contents, take_contents};
use super::read_error::SourceError;
use aspen_base::model::checksum::{CHECKSUM, RowChecksum, RowSum};
use aspen_base::model::digest::{Digester, RowsDigest};
use aspen_base::model::expiry::{self, Expiries};
use aspen_base::model::raft_metadata::{self, LogId, RecordError, StoredMembership};
use aspen_base::model::{log_records, rfc3339};

/// Raft metadata: the raw records, and their decoded values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Every record except a backup's summary, copied byte for byte.
    pub records: BTreeMap<String, Vec<u8>>,
    /// The last applied entry; `None` in a node that never applied one.
    pub last_applied: Option<LogId>,
    /// The last membership, where one is recorded.
    pub membership: Option<StoredMembership>,
    /// The cluster's ID, where one is recorded.
    pub cluster: Option<String>,
    /// The cluster's feature level; 0 where none is recorded.
    pub feature_level: u32,
    /// The summary that was saved in a backup; `None` if there is none, or it cannot be decoded. It
    /// is not in `records`, so that a copy does not inherit it.
    pub backup: Option<Contents>,
    /// The keys that have a TTL, which every copy must carry over. They are not among the `records`, so
    /// [`new`](Self::new) leaves this field empty.
    pub expiries: Expiries,
}

impl Metadata {
    /// Decodes the known records.
    ///
    /// # Errors
    /// When one of them is corrupt, or is of a later release.
    pub fn new(mut records: BTreeMap<String, Vec<u8>>) -> Result<Self, RecordError> {
        let backup = take_contents(&mut records);
        let applied = records.get(raft_metadata::LAST_APPLIED);
        let last_applied = applied.map_or(Ok(None), |bytes| raft_metadata::last_applied(bytes))?;
        let members = records.get(raft_metadata::LAST_MEMBERSHIP);
        let membership = members
            .map(|bytes| raft_metadata::membership(bytes))
            .transpose()?;
        let cluster = records.get(raft_metadata::CLUSTER);
        let cluster = cluster
            .map(|bytes| raft_metadata::cluster(bytes))
            .transpose()?;
        let level = records.get(raft_metadata::FEATURE_LEVEL);
        let feature_level = level.map_or(Ok(0), |bytes| raft_metadata::feature_level(bytes))?;
        Ok(Self {
            records,
            last_applied,
            membership,
            cluster,
            feature_level,
            backup,
            expiries: Expiries::new(),
        })
    }

    /// The summary to store in a backup that is made at this moment: the given digests, and the digest of
    /// the metadata and the TTLs. The cluster ID is left empty.
    #[must_use]
    pub fn contents(&self, pairs: RowsDigest, idempotency: RowsDigest) -> Contents {
        let mut records = Digester::default();
        for (key, value) in &self.records {
            records.row(key.as_bytes(), value);
        }
        if let Some(digest) = expiry::digest(&self.expiries) {
            records.row(b"", &digest.hash.to_le_bytes());
        }
        Contents {
            made_at: rfc3339(OffsetDateTime::now_utc()),
            keys: pairs.rows,
            checksum: pairs.to_string(),
            idempotency_checksum: idempotency.to_string(),
            metadata_checksum: records.finish().to_string(),
            cluster_id: None,
        }
    }

    /// Changes the IDs of members in the stored membership. `new_ids` maps each current ID to its new ID.
    pub(crate) fn rename_members(
        &mut self,
        new_ids: &BTreeMap<u64, u64>,
    ) -> Result<(), RecordError> {
        let Some(stored) = self.membership.as_mut().filter(|_| !new_ids.is_empty()) else {
            return Ok(());
        };
        let new_id = |id: &u64| *new_ids.get(id).unwrap_or(id);
        let members = &mut stored.membership;
        for voters in &mut members.configs {
            *voters = voters.iter().map(new_id).collect();
        }
        let nodes = members.nodes.iter();
        members.nodes = nodes.map(|(id, node)| (new_id(id), node.clone())).collect();
        let record = raft_metadata::encode_membership(stored)?;
        self.records
            .insert(raft_metadata::LAST_MEMBERSHIP.to_owned(), record);
        Ok(())
    }

    /// See [`raft_metadata::ACCEPTED_AT`].
    pub fn accepted_at(&self) -> Option<u64> {
        let record = self.records.get(raft_metadata::ACCEPTED_AT);
        log_records::stored_index(record.map(Vec::as_slice))
    }

    pub fn checksum(&self) -> RowChecksum {
        let record = self.records.get(CHECKSUM).map(Vec::as_slice);
        RowChecksum::of(record, self.last_applied)
    }

    /// The row sum of the whole state machine: `rows`, which is the row sum of the pairs and the idempotent
    /// writes, plus the metadata records and the TTLs.
    pub fn sum_with(&self, rows: RowSum) -> RowSum {
        let records = self
            .records
            .iter()
            .map(|(name, it)| RowSum::record(name, it));
        let ttls = self
            .expiries
            .iter()
            .map(|(key, it)| RowSum::expiry(key, *it));
        records.chain(ttls).fold(rows, |sum, row| sum + row)
    }

    /// The encoded row checksum of a copy whose pairs and idempotent writes have the row sum `rows`.
    pub(crate) fn checksum_for(&self, rows: RowSum) -> Vec<u8> {
        RowChecksum::whole(self.last_applied, self.sum_with(rows)).encode()
    }

    /// Fails if the file at `path` has a row checksum that does not match its content. `rows` is the row
    /// sum of the file's pairs and idempotent writes.
    pub fn require_checksum(&self, path: &Path, rows: RowSum) -> Result<(), SourceError> {
        let defect = self.checksum().mismatch(self.sum_with(rows));
        defect.map_or(Ok(()), |it| Err(SourceError::wrong_rows(path, it)))
    }

    /// The ID of the data's cluster: the ID in the state machine, or else the ID in a backup's summary.
    #[must_use]
    pub fn cluster_id(&self) -> Option<&str> {
        let recorded = self.backup.as_ref();
        let recorded = recorded.and_then(|saved| saved.cluster_id.as_deref());
        self.cluster.as_deref().or(recorded)
    }

    /// Fails if the source is a backup and `found` differs from the summary that was saved in it. The time
    /// and the cluster ID are not compared.
    ///
    /// # Errors
    /// [`SourceError::CorruptRows`].
    pub fn require_intact_backup(&self, path: &Path, found: &Contents) -> Result<(), SourceError> {
        let Some(saved) = &self.backup else {
            return Ok(());
        };
        let now = Contents {
            made_at: saved.made_at.clone(),
            cluster_id: saved.cluster_id.clone(),
            ..found.clone()
        };
        if *saved == now {
            return Ok(());
        }
        Err(SourceError::CorruptRows {
            path: path.to_owned(),
            defect: format!(
                "it was made at {}, and its contents have changed since",
                saved.made_at
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_cluster_id_of_a_backup_is_optional_and_is_not_compared() {
        let found = Metadata::default().contents(RowsDigest::default(), RowsDigest::default());
        let mut record = serde_json::to_value(&found).unwrap();
        record.as_object_mut().unwrap().remove("cluster_id");
        for id in [None, Some("of a node that is alone")] {
            if let Some(id) = id {
                record["cluster_id"] = id.into();
            }
            let text = serde_json::to_vec(&record).unwrap();
            let records = BTreeMap::from([("backup_contents".to_owned(), text)]);
            let saved = Metadata::new(records).unwrap();
            assert!(saved.backup.is_some());
            assert_eq!(saved.cluster_id(), id);
            saved
                .require_intact_backup(Path::new("backup.db"), &found)
                .unwrap();
        }
    }
}
