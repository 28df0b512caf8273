//! What each request does, written once for all engines.

use super::Applied;
use crate::format::entry::{Change, Entry, Idempotent, Outcome, Payload};
use crate::format::idempotency::{IdempotencyRecord, RecordedOutcome};
use crate::format::raft_metadata::{self, LogId, RecordError, StoredMembership};

/// The pairs and the records of idempotent writes of an engine, inside its open transaction. Reads
/// see earlier writes of the same transaction.
pub(super) trait Rows {
    /// The engine's error type.
    type Error;
    fn get(&mut self, key: &str) -> Result<Option<String>, Self::Error>;
    fn set(&mut self, key: &str, value: &str) -> Result<(), Self::Error>;
    /// Deletes the key. Returns whether it existed.
    fn delete(&mut self, key: &str) -> Result<bool, Self::Error>;

    /// Looks up an idempotency key. Returns the index of the entry that first used the key, and the
    /// record of that entry's outcome.
    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error>;
    /// The idempotency record with the lowest log index, and that index.
    fn oldest(&mut self) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error>;
    /// The idempotency record with the highest log index, and that index.
    fn newest(&mut self) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error>;
    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: IdempotencyRecord,
    ) -> Result<(), Self::Error>;
    fn remove_record(&mut self, index: u64) -> Result<(), Self::Error>;
}

/// Applies entries in their order, and returns one outcome for each.
pub(super) fn apply<R: Rows>(rows: &mut R, entries: &[Entry]) -> Result<Vec<Outcome>, R::Error> {
    let outcomes = entries.iter().map(|entry| match &entry.payload {
        Payload::Blank | Payload::Membership(_) => Ok(Outcome::Done { deleted: 0 }),
        Payload::Normal(request) => apply_change(rows, request, |rows, request| {
            apply_once(rows, entry.log_id.index, request)
        }),
    });
    outcomes.collect()
}

/// Applies an idempotent request, unless its idempotency key already has a record. Then nothing
/// changes: the same request gets the recorded outcome, and a different one gets `KeyReused`.
fn apply_once<R: Rows>(
    rows: &mut R,
    index: u64,
    request: &Idempotent,
) -> Result<Outcome, R::Error> {
    if let Some((first_index, record)) = rows.find_record(&request.key)? {
        return match record.fingerprint == request.fingerprint {
            true => Ok(replayed(first_index, record.result)),
            false => Ok(Outcome::KeyReused),
        };
    }
    // The wrapped change cannot be idempotent itself, so the closure is never called.
    let outcome = apply_change(rows, &request.change, |_, never| match *never {})?;
    let newest = rows.newest()?.map(|(_, newest)| newest);
    let (key, fingerprint) = (&request.key, request.fingerprint);
    let record = IdempotencyRecord::after(newest.as_ref(), key, fingerprint, (&outcome).into());
    while let Some((oldest_index, oldest)) = rows.oldest()?
        && record.evicts(&oldest)
    {
        rows.remove_record(oldest_index)?;
    }
    rows.insert_record(index, key, record)?;
    Ok(outcome)
}

/// The outcome of a repeated request: the recorded outcome of the first one, the entry at `index`.
fn replayed(index: u64, result: RecordedOutcome) -> Outcome {
    match result {
        RecordedOutcome::Applied { deleted } => Outcome::ReplayedDone { index, deleted },
        RecordedOutcome::Conflict { current } => Outcome::ReplayedConflict { index, current },
        RecordedOutcome::LargeConflict => Outcome::ReplayedLargeConflict { index },
    }
}

/// Applies a change. An idempotent change is passed to `on_idempotent`.
fn apply_change<O, R: Rows>(
    rows: &mut R,
    change: &Change<O>,
    on_idempotent: impl FnOnce(&mut R, &O) -> Result<Outcome, R::Error>,
) -> Result<Outcome, R::Error> {
    let mut deleted = 0;
    match change {
        Change::Set { key, value } => rows.set(key, value)?,
        Change::SetMulti { pairs } => set_all(rows, pairs)?,
        Change::Delete { key } => deleted += u64::from(rows.delete(key)?),
        Change::CompareAndSet { key, expect, value } => {
            let current = rows.get(key)?;
            if current != *expect {
                return Ok(Outcome::of_conflict(current));
            }
            rows.set(key, value)?;
        }
        Change::Batch { set, delete } => {
            set_all(rows, set)?;
            for key in delete {
                deleted += u64::from(rows.delete(key)?);
            }
        }
        Change::Idempotent(request) => return on_idempotent(rows, request),
        // These change only the metadata: see `MetadataChange`.
        Change::Name { .. } | Change::Level { .. } => {}
    }
    Ok(Outcome::Done { deleted })
}

fn set_all<R: Rows>(rows: &mut R, pairs: &[(String, String)]) -> Result<(), R::Error> {
    pairs
        .iter()
        .try_for_each(|(key, value)| rows.set(key, value))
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
