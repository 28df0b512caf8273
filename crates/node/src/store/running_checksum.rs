//! Updates a file's [row checksum](aspen_base::model::checksum) whenever its rows change, for SQLite and redb.
//!
//! A write subtracts the hash of the old row, as read from the file, and adds the hash of the new row. So
//! overwriting a corrupt row does not make the checksum match again. That is intended: the corrupt row
//! may already have decided a conditional write.

use super::apply::{Effect, Rows, apply};
use super::compaction::ChangedRecords;
use aspen_base::model::checksum::{CHECKSUM, Coverage, RowChecksum, RowSum};
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiry;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::{self, ACCEPTED_AT, LAST_APPLIED, LogId, RecordError};
use aspen_base::os::panics::assert_invariant;

/// What the row checksum needs from a backend's open transaction, in addition to [`Rows`].
pub(super) trait StoredRows: Rows<Removed = RowSum> {
    fn metadata(&mut self, name: &str) -> Result<Option<Vec<u8>>, Self::Error>;
    fn set_metadata(&mut self, name: &str, record: &[u8]) -> Result<(), Self::Error>;
    fn corrupt(error: RecordError) -> Self::Error;
}

/// Applies entries, sets the metadata `records`, and updates the row checksum, in the open transaction.
pub(super) fn commit<R: StoredRows>(
    rows: &mut R,
    entries: &[Entry],
    records: &ChangedRecords,
) -> Result<Vec<Effect>, R::Error> {
    let position = entries.last().map(|last| last.log_id);
    commit_with(rows, position, records, |rows| apply(rows, entries))
}

/// Like [`commit`], for `work` that makes the changes of the entries up to `position`.
pub(super) fn commit_with<R: StoredRows, T>(
    rows: &mut R,
    position: Option<LogId>,
    records: &ChangedRecords,
    work: impl FnOnce(&mut Summed<'_, R>) -> Result<T, R::Error>,
) -> Result<T, R::Error> {
    assert_invariant(
        position.is_none() || records.iter().any(|(name, _)| *name == LAST_APPLIED),
        "the position changes with the rows",
    );
    let mut checksum = stored(rows)?;
    let sum = &mut checksum.sum;
    let result = work(&mut Summed { rows, sum })?;
    for (name, record) in records {
        if RowSum::covers(name) {
            let old = rows.metadata(name)?.map(|old| RowSum::record(name, &old));
            *sum += RowSum::record(name, record) - old.unwrap_or_default();
        }
        rows.set_metadata(name, record)?;
    }
    checksum.position = position.or(checksum.position);
    rows.set_metadata(CHECKSUM, &checksum.encode())?;
    Ok(result)
}

/// A scrub's correction, after which the stored row checksum covers all rows and matches them.
#[derive(Clone, Copy)]
pub(super) struct Correction {
    /// The sum of the rows minus the stored sum, both from the scrub's view. Later writes change both
    /// sums equally, so the difference is still right when it is added.
    pub(super) lacking: RowSum,
    /// Whether an operator has accepted the rows, although replaying the Raft log may not produce them.
    pub(super) is_accepted: bool,
}

/// Adds `correction` to the stored row checksum, and marks the checksum as covering all rows. If an
/// operator has accepted the rows, also records the last applied index under `ACCEPTED_AT`.
pub(super) fn correct<R: StoredRows>(rows: &mut R, correction: Correction) -> Result<(), R::Error> {
    let mut checksum = stored(rows)?;
    checksum.sum += correction.lacking;
    checksum.coverage = Coverage::Whole;
    if let Some(position) = checksum.position.filter(|_| correction.is_accepted) {
        rows.set_metadata(ACCEPTED_AT, &position.index.to_le_bytes())?;
    }
    rows.set_metadata(CHECKSUM, &checksum.encode())
}

fn stored<R: StoredRows>(rows: &mut R) -> Result<RowChecksum, R::Error> {
    let position = match rows.metadata(LAST_APPLIED)? {
        Some(record) => raft_metadata::last_applied(&record).map_err(R::corrupt)?,
        None => None,
    };
    Ok(RowChecksum::of(
        rows.metadata(CHECKSUM)?.as_deref(),
        position,
    ))
}

/// Wraps a backend's rows, and updates `sum` with every change to them.
pub(super) struct Summed<'a, R> {
    rows: &'a mut R,
    sum: &'a mut RowSum,
}

impl<R: StoredRows> Rows for Summed<'_, R> {
    type Error = R::Error;
    type Removed = ();

    fn get(&mut self, key: &str) -> Result<Option<String>, R::Error> {
        self.rows.get(key)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), R::Error> {
        *self.sum += RowSum::pair(key, value) - self.rows.set(key, value)?;
        Ok(())
    }

    fn delete(&mut self, key: &str) -> Result<Option<()>, R::Error> {
        Ok(self.rows.delete(key)?.map(|removed| *self.sum -= removed))
    }

    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, R::Error> {
        self.rows.expiry(key)
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), R::Error> {
        let old = self.rows.expiry(key)?;
        if old == expiry {
            return Ok(());
        }
        let sum = |it: Option<Expiry>| it.map(|it| RowSum::expiry(key, it)).unwrap_or_default();
        *self.sum += sum(expiry) - sum(old);
        self.rows.set_expiry(key, expiry)
    }

    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, R::Error> {
        self.rows.find_record(key)
    }

    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, R::Error> {
        self.rows.newest()
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), R::Error> {
        *self.sum += RowSum::idempotent(index, key, &record.encode().map_err(R::corrupt)?);
        self.rows.insert_record(index, key, record)
    }

    fn evict_records(&mut self, newest: &IdempotencyRecord) -> Result<(), R::Error> {
        *self.sum -= self.rows.evict_records(newest)?;
        Ok(())
    }
}
