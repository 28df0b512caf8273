//! The queries of the read connections: values, pages and records of idempotent writes. Each read is one
//! transaction.

use std::ops::Bound;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _, Row, ToSql};

use crate::store::eviction::Recollection;
use crate::store::pagination::{self, Collector};
use crate::store::{PairPage, Query, QueryResult, Range};
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::{self, LogId};
use aspen_migration::sqlite;
use aspen_migration::sqlite::expiry::ExpiryTable;

pub(crate) const GET: &str = "SELECT value FROM state_machine_kv WHERE key = ?1";

pub(super) fn run(connection: &Connection, query: Query<'_>) -> rusqlite::Result<QueryResult> {
    in_read_transaction(connection, || {
        let get = |keys: &[String]| {
            let mut get = connection.prepare_cached(GET)?;
            pagination::values(keys, |key| {
                get.query_row([key], |row| row.get(0)).optional()
            })
        };
        let (last, expiries) = (last_applied(connection)?, ExpiryTable::of(connection)?);
        query.run(
            last,
            get,
            |range| scan(connection, range, "value"),
            |key| expiries.get(key),
        )
    })
}

/// Reads a page with empty values. It uses only the index of the keys, so the size of the values does not
/// matter.
pub(super) fn keys(connection: &Connection, range: &Range) -> rusqlite::Result<QueryResult> {
    in_read_transaction(connection, || {
        Ok(QueryResult {
            index: last_applied(connection)?.map_or(0, |last| last.index),
            page: scan(connection, range, "''")?,
            ..QueryResult::default()
        })
    })
}

pub(crate) fn recall(
    connection: &Connection,
    key: &str,
    after: u64,
) -> rusqlite::Result<Recollection> {
    let first = |clauses: &str, parameters: &[&dyn ToSql]| {
        let sql = format!("SELECT log_index, record FROM aspen_idempotency {clauses} LIMIT 1");
        let mut select = connection.prepare_cached(&sql)?;
        select.query_row(parameters, index_and_record).optional()
    };
    in_read_transaction(connection, || {
        let mut recalled = Recollection {
            applied: last_applied(connection)?.map_or(0, |last| last.index),
            ..Recollection::default()
        };
        if sqlite::has_table(connection, sqlite::IDEMPOTENCY)? {
            let after = sqlite::log_index(after);
            let later = first("WHERE log_index > ?1 ORDER BY log_index", &[&after])?;
            recalled.own = first("WHERE key = ?1", &[&key])?;
            recalled.first_after = later.map(|(_, first)| first);
            recalled.newest = first("ORDER BY log_index DESC", &[])?.map(|(_, newest)| newest);
        }
        Ok(recalled)
    })
}

pub(super) fn index_and_record(row: &Row<'_>) -> rusqlite::Result<(u64, IdempotencyRecord)> {
    let record = IdempotencyRecord::decode(row.get_ref(1)?.as_blob()?)
        .map_err(|error| rusqlite::Error::FromSqlConversionFailure(1, Type::Blob, error.into()))?;
    Ok((row.get::<_, i64>(0)?.cast_unsigned(), record))
}

/// Reads a page. `value` is the SQL expression that is selected as each pair's value.
fn scan(connection: &Connection, range: &Range, value: &'static str) -> rusqlite::Result<PairPage> {
    let (comparison, start) = match Collector::start(range) {
        Bound::Excluded(start) => (">", start),
        Bound::Included(start) => (">=", start),
        Bound::Unbounded => return Ok(PairPage::default()),
    };
    let sql =
        format!("SELECT key, {value} FROM state_machine_kv WHERE key {comparison} ?1 ORDER BY key");
    let mut select = connection.prepare_cached(&sql)?;
    let mut rows = select.query([start])?;
    let mut page = Collector::new(range);
    while let Some(row) = rows.next()? {
        let (key, value) = (row.get_ref(0)?.as_str()?, row.get_ref(1)?.as_str()?);
        if !page.offer(key, value) {
            break;
        }
    }
    Ok(page.finish())
}

pub(crate) fn last_applied(connection: &Connection) -> rusqlite::Result<Option<LogId>> {
    let mut select =
        connection.prepare_cached("SELECT value FROM state_machine_meta WHERE key = ?1")?;
    let found = select.query_row([raft_metadata::LAST_APPLIED], |row| {
        raft_metadata::last_applied(row.get_ref(0)?.as_blob()?)
            .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, error.into()))
    });
    Ok(found.optional()?.flatten())
}

pub(crate) fn in_read_transaction<T>(
    connection: &Connection,
    read: impl FnOnce() -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    let run = |sql| connection.prepare_cached(sql)?.execute([]);
    run("BEGIN")?;
    let result = read();
    let ended = run("COMMIT");
    result.and_then(|value| ended.map(|_| value))
}
