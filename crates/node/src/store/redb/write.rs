//! Applies entries in a redb write transaction, by giving the shared `apply` access to its tables.

use redb::{AccessGuard, ReadableTable as _, Table, TableHandle as _, WriteTransaction};

use super::{IDEMPOTENCY, IDEMPOTENCY_KEYS, IdempotencyRow, KV, META};
use crate::store::apply::{self, Effect};
use crate::store::compaction::ChangedRecords;
use crate::store::eviction::evicts;
use crate::store::running_checksum::{self, StoredRows};
use aspen_base::model::checksum::RowSum;
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiry;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::RecordError;
use aspen_migration::redb::expiry;

/// Applies entries and sets metadata records, in the transaction `write`.
pub(super) fn apply_rows(
    write: &WriteTransaction,
    entries: &[Entry],
    records: &ChangedRecords,
) -> Result<Vec<Effect>, redb::Error> {
    running_checksum::commit(&mut RedbRows::of(write)?, entries, records)
}

pub(super) fn correct_checksum(
    write: &WriteTransaction,
    correction: running_checksum::Correction,
) -> Result<(), redb::Error> {
    running_checksum::correct(&mut RedbRows::of(write)?, correction)
}

/// The tables of one transaction.
struct RedbRows<'a> {
    write: &'a WriteTransaction,
    pairs: Table<'a, &'static str, &'static str>,
    metadata: Table<'a, &'static str, &'static [u8]>,
    /// `None` while the table does not exist.
    expiries: Option<Table<'a, &'static str, Expiry>>,
    /// `None` until first used. Opening these tables creates them if they do not exist.
    idempotency_tables: Option<IdempotencyTables<'a>>,
}

struct IdempotencyTables<'a> {
    records: Table<'a, u64, IdempotencyRow>,
    index_by_key: Table<'a, &'static str, u64>,
}

impl<'a> RedbRows<'a> {
    fn of(write: &'a WriteTransaction) -> Result<Self, redb::Error> {
        let has_expiries = write
            .list_tables()?
            .any(|table| table.name() == expiry::TABLE.name());
        Ok(Self {
            write,
            pairs: write.open_table(KV)?,
            metadata: write.open_table(META)?,
            expiries: has_expiries
                .then(|| write.open_table(expiry::TABLE))
                .transpose()?,
            idempotency_tables: None,
        })
    }

    fn open_idempotency_tables(&mut self) -> Result<&mut IdempotencyTables<'a>, redb::Error> {
        let open = match self.idempotency_tables.take() {
            Some(open) => open,
            None => IdempotencyTables {
                records: self.write.open_table(IDEMPOTENCY)?,
                index_by_key: self.write.open_table(IDEMPOTENCY_KEYS)?,
            },
        };
        Ok(self.idempotency_tables.insert(open))
    }
}

impl apply::Rows for RedbRows<'_> {
    type Error = redb::Error;
    type Removed = RowSum;

    fn get(&mut self, key: &str) -> Result<Option<String>, redb::Error> {
        let value = self.pairs.get(key)?;
        Ok(value.map(|value| value.value().to_owned()))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<RowSum, redb::Error> {
        let old = self.pairs.insert(key, value)?;
        Ok(old.map_or_default(|old| RowSum::pair(key, old.value())))
    }

    fn delete(&mut self, key: &str) -> Result<Option<RowSum>, redb::Error> {
        let old = self.pairs.remove(key)?;
        Ok(old.map(|old| RowSum::pair(key, old.value())))
    }

    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, redb::Error> {
        match &self.expiries {
            Some(table) => Ok(table.get(key)?.map(|expiry| expiry.value())),
            None => Ok(None),
        }
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), redb::Error> {
        if expiry.is_some() && self.expiries.is_none() {
            self.expiries = Some(self.write.open_table(expiry::TABLE)?);
        }
        match (&mut self.expiries, expiry) {
            (Some(table), Some(expiry)) => table.insert(key, expiry)?,
            (Some(table), None) => table.remove(key)?,
            (None, _) => None,
        };
        Ok(())
    }

    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, redb::Error> {
        let tables = self.open_idempotency_tables()?;
        let index = tables.index_by_key.get(key)?.map(|index| index.value());
        let Some(index) = index else {
            return Ok(None);
        };
        match tables.records.get(index)? {
            Some(row) => Ok(Some((index, decode(row.value().1)?))),
            None => Ok(None),
        }
    }

    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, redb::Error> {
        let newest = self.open_idempotency_tables()?.records.last()?;
        newest.map(|(_, row)| decode(row.value().1)).transpose()
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), redb::Error> {
        let record = record.encode().map_err(corrupt)?;
        let tables = self.open_idempotency_tables()?;
        tables.records.insert(index, (key, record.as_slice()))?;
        tables.index_by_key.insert(key, index)?;
        Ok(())
    }

    fn evict_records(&mut self, newest: &IdempotencyRecord) -> Result<RowSum, redb::Error> {
        let tables = self.open_idempotency_tables()?;
        let mut sum = RowSum::default();
        loop {
            let oldest = index_and_record(tables.records.first()?)?;
            if !oldest.is_some_and(|(_, oldest)| evicts(newest, &oldest)) {
                return Ok(sum);
            }
            if let Some((index, row)) = tables.records.pop_first()? {
                let (key, record) = row.value();
                sum += RowSum::idempotent(index.value(), key, record);
                tables.index_by_key.remove(key)?;
            }
        }
    }
}

impl StoredRows for RedbRows<'_> {
    fn metadata(&mut self, name: &str) -> Result<Option<Vec<u8>>, redb::Error> {
        Ok(self.metadata.get(name)?.map(|it| it.value().to_vec()))
    }

    fn set_metadata(&mut self, name: &str, record: &[u8]) -> Result<(), redb::Error> {
        self.metadata.insert(name, record)?;
        Ok(())
    }

    fn corrupt(error: RecordError) -> redb::Error {
        corrupt(error)
    }
}

type IndexAndRow<'a> = (AccessGuard<'a, u64>, AccessGuard<'a, IdempotencyRow>);

pub(super) fn index_and_record(
    row: Option<IndexAndRow<'_>>,
) -> Result<Option<(u64, IdempotencyRecord)>, redb::Error> {
    let record = |(index, value): IndexAndRow<'_>| Ok((index.value(), decode(value.value().1)?));
    row.map(record).transpose()
}

pub(super) fn decode(record: &[u8]) -> Result<IdempotencyRecord, redb::Error> {
    IdempotencyRecord::decode(record).map_err(corrupt)
}

pub(super) fn corrupt(error: RecordError) -> redb::Error {
    redb::Error::Corrupted(error.to_string())
}
