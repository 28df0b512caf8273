//! What each request does, written once for all backends.

use super::Applied;
use crate::store::eviction::evicts;
use aspen_base::model::entry::{Change, Entry, Idempotent, Outcome, Payload, UnmetCondition};
use aspen_base::model::expiry::Expiry;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::{self, LogId, RecordError, StoredMembership};

/// What applying an entry did. Unless its outcome is [`Outcome::Done`], no key has changed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Effect {
    /// The response for the client.
    pub outcome: Outcome,
    /// Which of the request's keys to delete or expire were not removed, because they did not exist or
    /// were written again before they expired. Holds positions in that list of keys, in ascending order.
    pub(crate) not_removed: Vec<usize>,
}

impl From<Outcome> for Effect {
    fn from(outcome: Outcome) -> Self {
        let not_removed = Vec::new();
        Self {
            outcome,
            not_removed,
        }
    }
}

/// The pairs and the records of idempotent writes of a backend, inside its open transaction. Reads
/// see earlier writes of the same transaction.
pub(super) trait Rows {
    /// The backend's error type.
    type Error;
    /// What a write tells of the rows that it has replaced or removed. A backend with a row checksum
    /// tells their sum, which saves reading them first.
    type Removed;
    fn get(&mut self, key: &str) -> Result<Option<String>, Self::Error>;
    fn set(&mut self, key: &str, value: &str) -> Result<Self::Removed, Self::Error>;
    /// Deletes the key. Returns `None` if it did not exist.
    fn delete(&mut self, key: &str) -> Result<Option<Self::Removed>, Self::Error>;
    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, Self::Error>;
    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), Self::Error>;

    /// Looks up an idempotency key. Returns the index of the entry that first used the key, and the
    /// record of that entry's outcome.
    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error>;
    /// The idempotency record with the highest log index.
    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, Self::Error>;
    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), Self::Error>;
    /// Removes the oldest records, up to the first one that `newest` does not evict.
    fn evict_records(&mut self, newest: &IdempotencyRecord) -> Result<Self::Removed, Self::Error>;
}

/// Applies entries in their order, and returns the effect of each. Does not update the row checksum: a
/// backend with a file calls this through `running_checksum::commit`.
pub(super) fn apply<R: Rows>(rows: &mut R, entries: &[Entry]) -> Result<Vec<Effect>, R::Error> {
    let mut newest = None;
    let effects = entries.iter().map(|entry| match &entry.payload {
        Payload::Blank | Payload::Membership(_) => Ok(Outcome::Done { deleted: 0 }.into()),
        Payload::Normal(request) => {
            apply_change(rows, entry.log_id.index, request, |rows, request| {
                apply_once(rows, entry.log_id.index, request, &mut newest)
            })
        }
    });
    let effects = effects.collect::<Result<_, _>>()?;
    if let Some(newest) = &newest {
        rows.evict_records(newest)?;
    }
    Ok(effects)
}

/// Applies an idempotent request, unless its idempotency key already has a record. Then nothing
/// changes: the same request gets the recorded outcome, and a different one gets `KeyReused`.
///
/// `newest` is the last record that this batch has made. Records are evicted at the end of the batch,
/// which is much cheaper than one at a time. Nodes cut the log into different batches, so a record
/// that awaits its eviction must already count as gone.
fn apply_once<R: Rows>(
    rows: &mut R,
    index: u64,
    request: &Idempotent,
    newest: &mut Option<IdempotencyRecord>,
) -> Result<Effect, R::Error> {
    let (key, fingerprint) = (&request.key, request.fingerprint);
    if let Some((first_index, record)) = rows.find_record(key)? {
        match newest {
            Some(newest) if evicts(newest, &record) => rows.evict_records(newest)?,
            _ => return Ok(record.replay(first_index, fingerprint).into()),
        };
    }
    // The wrapped change cannot be idempotent itself, so the closure is never called.
    let effect = apply_change(rows, index, &request.change, |_, never| match *never {})?;
    if newest.is_none() {
        *newest = rows.newest()?;
    }
    let record =
        IdempotencyRecord::after(newest.as_ref(), key, fingerprint, (&effect.outcome).into());
    rows.insert_record(index, key, newest.insert(record))?;
    Ok(effect)
}

/// Applies a change. An idempotent change is passed to `on_idempotent`.
fn apply_change<O, R: Rows>(
    rows: &mut R,
    index: u64,
    change: &Change<O>,
    on_idempotent: impl FnOnce(&mut R, &O) -> Result<Effect, R::Error>,
) -> Result<Effect, R::Error> {
    // For each key to remove, whether it is removed.
    let mut removed = Vec::new();
    match change {
        Change::Set { key, value } => put(rows, key, value, None)?,
        Change::SetMulti { pairs } => put_all(rows, pairs)?,
        Change::Delete { key } => removed.push(remove(rows, key)?),
        Change::CompareAndSet { key, expect, value } => {
            let current = rows.get(key)?;
            if current != *expect {
                return Ok(Outcome::of_conflict(current).into());
            }
            put(rows, key, value, None)?;
        }
        Change::Batch { set, delete } => {
            put_all(rows, set)?;
            for key in delete {
                removed.push(remove(rows, key)?);
            }
        }
        Change::Transaction(transaction) => {
            for (key, expect) in &transaction.expect {
                let current = rows.get(key)?;
                if current != *expect {
                    return Ok(Outcome::Unmet(UnmetCondition::new(key.clone(), current)).into());
                }
            }
            for (key, value, ttl) in &transaction.set {
                put(rows, key, value, ttl.map(|ttl| (index, ttl)))?;
            }
            for key in &transaction.delete {
                removed.push(remove(rows, key)?);
            }
        }
        Change::Expire { keys } => {
            for (key, written) in keys {
                let is_unchanged = rows.expiry(key)?.is_some_and(|(at, _)| at == *written);
                removed.push(is_unchanged && remove(rows, key)?);
            }
        }
        Change::Idempotent(request) => return on_idempotent(rows, request),
        // These change only the metadata: see `MetadataChange`.
        Change::Name { .. } | Change::Level { .. } => {}
    }
    let not_removed = Vec::from_iter((0..removed.len()).filter(|n| !removed[*n]));
    let deleted = (removed.len() - not_removed.len()) as u64;
    Ok(Effect {
        outcome: Outcome::Done { deleted },
        not_removed,
    })
}

fn put<R: Rows>(
    rows: &mut R,
    key: &str,
    value: &str,
    expiry: Option<Expiry>,
) -> Result<(), R::Error> {
    rows.set_expiry(key, expiry)?;
    rows.set(key, value).map(drop)
}

fn put_all<R: Rows>(rows: &mut R, pairs: &[(String, String)]) -> Result<(), R::Error> {
    pairs
        .iter()
        .try_for_each(|(key, value)| put(rows, key, value, None))
}

fn remove<R: Rows>(rows: &mut R, key: &str) -> Result<bool, R::Error> {
    rows.set_expiry(key, None)?;
    Ok(rows.delete(key)?.is_some())
}

/// The changes that a batch of entries makes to a state machine's metadata. A field that is `None`
/// keeps its value.
pub(super) struct MetadataChange {
    last: LogId,
    membership: Option<StoredMembership>,
    cluster: Option<String>,
    feature_level: Option<u32>,
}

impl MetadataChange {
    /// The changes that `entries` make to the metadata `applied`; `None` if `entries` is empty.
    pub(super) fn of(entries: &[Entry], applied: &Applied) -> Option<Self> {
        let membership = entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(StoredMembership {
                log_id: Some(entry.log_id),
                membership: membership.clone(),
            }),
            _ => None,
        });
        let last = entries.last()?.log_id;
        let (mut cluster, mut feature_level) = (None, None);
        for entry in entries {
            match &entry.payload {
                Payload::Normal(Change::Name { cluster: id, anew })
                    if *anew || (applied.cluster.is_none() && cluster.is_none()) =>
                {
                    cluster = Some(id.clone());
                }
                Payload::Normal(Change::Level { level }) if *level > applied.feature_level => {
                    feature_level = feature_level.max(Some(*level));
                }
                _ => {}
            }
        }
        Some(Self {
            last,
            membership,
            cluster,
            feature_level,
        })
    }

    /// Whether `entry` changes no metadata but the position.
    pub(super) fn is_only_position(entry: &Entry) -> bool {
        !matches!(
            entry.payload,
            Payload::Membership(_) | Payload::Normal(Change::Name { .. } | Change::Level { .. })
        )
    }

    /// The position of the last entry.
    pub(super) fn last(&self) -> LogId {
        self.last
    }

    /// The metadata records that change with the rows, in the same transaction.
    pub(super) fn records(&self) -> Result<Vec<(&'static str, Vec<u8>)>, RecordError> {
        let mut records = vec![(
            raft_metadata::LAST_APPLIED,
            raft_metadata::encode_last_applied(Some(self.last))?,
        )];
        if let Some(membership) = &self.membership {
            records.push((
                raft_metadata::LAST_MEMBERSHIP,
                raft_metadata::encode_membership(membership)?,
            ));
        }
        if let Some(cluster) = &self.cluster {
            records.push((raft_metadata::CLUSTER, cluster.clone().into_bytes()));
        }
        if let Some(level) = self.feature_level {
            records.push((
                raft_metadata::FEATURE_LEVEL,
                raft_metadata::encode_feature_level(level)?,
            ));
        }
        Ok(records)
    }

    /// Brings `applied` up to date once the transaction is committed.
    pub(super) fn update(self, applied: &mut Applied) {
        applied.last_applied = Some(self.last);
        if let Some(membership) = self.membership {
            applied.membership = membership;
        }
        if self.cluster.is_some() {
            applied.cluster = self.cluster;
        }
        if let Some(level) = self.feature_level {
            applied.feature_level = level;
        }
    }
}
