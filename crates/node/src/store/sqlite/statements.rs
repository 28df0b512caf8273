//! The statements through which `apply` reads and changes rows.

use rusqlite::types::Type;
use rusqlite::{CachedStatement, Connection, OptionalExtension as _};

use super::read::{index_and_record, newest_record};
use crate::store::apply::Rows;
use crate::store::eviction::evicts;
use crate::store::running_checksum::StoredRows;
use aspen_base::model::checksum::RowSum;
use aspen_base::model::expiry::Expiry;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::RecordError;
use aspen_migration::sqlite::expiry::ExpiryTable;
use aspen_migration::sqlite::{self, replaced_pair};

/// The rows of an open transaction.
pub(crate) struct Statements<'a> {
    connection: &'a Connection,
    get: CachedStatement<'a>,
    set: CachedStatement<'a>,
    delete: CachedStatement<'a>,
    expiries: ExpiryTable<'a>,
    /// Prepared for the first idempotent write of a batch: other writes do not need them.
    idempotent: Option<IdempotencyStatements<'a>>,
}

/// Statements on the table of idempotent writes.
struct IdempotencyStatements<'a> {
    find_record: CachedStatement<'a>,
    insert_record: CachedStatement<'a>,
}

impl<'a> Statements<'a> {
    pub(crate) fn prepare(connection: &'a Connection) -> rusqlite::Result<Self> {
        let prepare = |sql| connection.prepare_cached(sql);
        Ok(Self {
            connection,
            get: prepare("SELECT value FROM state_machine_kv WHERE key = ?1")?,
            set: prepare(
                "INSERT INTO state_machine_kv(key, value) VALUES (?1, ?2) \
                 ON CONFLICT (key) DO UPDATE SET value = ?2 WHERE aspen_replaces(?1, value)",
            )?,
            delete: prepare(
                "DELETE FROM state_machine_kv WHERE key = ?1 AND aspen_replaces(?1, value)",
            )?,
            expiries: ExpiryTable::of(connection)?,
            idempotent: None,
        })
    }

    fn idempotent(&mut self) -> rusqlite::Result<&mut IdempotencyStatements<'a>> {
        let prepared = match self.idempotent.take() {
            Some(prepared) => prepared,
            None => IdempotencyStatements::prepare(self.connection)?,
        };
        Ok(self.idempotent.insert(prepared))
    }
}

impl<'a> IdempotencyStatements<'a> {
    fn prepare(connection: &'a Connection) -> rusqlite::Result<Self> {
        // A legacy node's file lacks the table.
        connection
            .prepare_cached(sqlite::IDEMPOTENCY_SCHEMA)?
            .execute([])?;
        let prepare = |sql| connection.prepare_cached(sql);
        Ok(Self {
            find_record: prepare("SELECT log_index, record FROM aspen_idempotency WHERE key = ?1")?,
            insert_record: prepare("INSERT INTO aspen_idempotency VALUES (?1, ?2, ?3)")?,
        })
    }
}

impl Rows for Statements<'_> {
    type Error = rusqlite::Error;
    type Removed = RowSum;

    fn get(&mut self, key: &str) -> rusqlite::Result<Option<String>> {
        self.get.query_row([key], |row| row.get(0)).optional()
    }

    fn set(&mut self, key: &str, value: &str) -> rusqlite::Result<RowSum> {
        replaced_pair::execute(&mut self.set, (key, value)).map(Option::unwrap_or_default)
    }

    fn delete(&mut self, key: &str) -> rusqlite::Result<Option<RowSum>> {
        replaced_pair::execute(&mut self.delete, [key])
    }

    fn expiry(&mut self, key: &str) -> rusqlite::Result<Option<Expiry>> {
        self.expiries.get(key)
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> rusqlite::Result<()> {
        self.expiries.set(key, expiry)
    }

    fn find_record(&mut self, key: &str) -> rusqlite::Result<Option<(u64, IdempotencyRecord)>> {
        let select = &mut self.idempotent()?.find_record;
        select.query_row([key], index_and_record).optional()
    }

    fn newest(&mut self) -> rusqlite::Result<Option<IdempotencyRecord>> {
        newest_record(self.connection)
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> rusqlite::Result<()> {
        let record = record
            .encode()
            .map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
        let insert = &mut self.idempotent()?.insert_record;
        insert
            .execute((sqlite::log_index(index), key, record))
            .map(|_| ())
    }

    fn evict_records(&mut self, newest: &IdempotencyRecord) -> rusqlite::Result<RowSum> {
        // This creates the table if it is missing.
        self.idempotent()?;
        let prepare = |sql| self.connection.prepare_cached(sql);
        let mut select =
            prepare("SELECT log_index, record, key FROM aspen_idempotency ORDER BY log_index")?;
        let mut rows = select.query([])?;
        let mut sum = RowSum::default();
        let mut last = None;
        while let Some(row) = rows.next()?
            && let (index, record) = index_and_record(row)?
            && evicts(newest, &record)
        {
            let key = row.get_ref(2)?.as_str()?;
            sum += RowSum::idempotent(index, key, row.get_ref(1)?.as_blob()?);
            last = Some(sqlite::log_index(index));
        }
        drop(rows);
        if let Some(last) = last {
            prepare("DELETE FROM aspen_idempotency WHERE log_index <= ?1")?.execute([last])?;
        }
        Ok(sum)
    }
}

impl StoredRows for Statements<'_> {
    fn metadata(&mut self, name: &str) -> rusqlite::Result<Option<Vec<u8>>> {
        let select = "SELECT value FROM state_machine_meta WHERE key = ?1";
        let mut select = self.connection.prepare_cached(select)?;
        select.query_row([name], |row| row.get(0)).optional()
    }

    fn set_metadata(&mut self, name: &str, record: &[u8]) -> rusqlite::Result<()> {
        let mut set = self.connection.prepare_cached(
            "INSERT INTO state_machine_meta VALUES (?1, ?2) \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value",
        )?;
        set.execute((name, record)).map(drop)
    }

    fn corrupt(error: RecordError) -> rusqlite::Error {
        rusqlite::Error::FromSqlConversionFailure(1, Type::Blob, Box::new(error))
    }
}
