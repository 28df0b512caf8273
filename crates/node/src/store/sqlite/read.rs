//! The queries of the read connections: values, pages and records of idempotent writes. Each read is one
//! transaction. The caller copies the buffered changes first, and they take the place of older rows.

use std::ops::Bound;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _, Params, Row};

use super::buffer::Changes;
use crate::store::eviction::Recollection;
use crate::store::pagination::{self, Collector, Merger};
use crate::store::{PairPage, Query, QueryResult, Range};
use aspen_base::model::expiry::Expiries;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::{self, LogId};
use aspen_migration::sqlite;
use aspen_migration::sqlite::expiry::ExpiryTable;

pub(crate) const GET: &str = "SELECT value FROM state_machine_kv WHERE key = ?1";

pub(super) fn run(
    connection: &Connection,
    query: Query<'_>,
    buffered: &Changes,
) -> rusqlite::Result<QueryResult> {
    in_view(connection, buffered, |last, changes| {
        let get = |keys: &[String]| {
            let mut get = connection.prepare_cached(GET)?;
            pagination::values(keys, |key| match changes.values.get(key) {
                Some(value) => Ok(value.as_deref().map(str::to_owned)),
                None => get.query_row([key], |row| row.get(0)).optional(),
            })
        };
        let expiries = ExpiryTable::of(connection)?;
        query.run(
            last,
            get,
            |range| scan(connection, range, changes, Columns::Pairs),
            |key| changes.expiry(key).map_or_else(|| expiries.get(key), Ok),
        )
    })
}

/// Reads a page with empty values. It uses only the index of the keys, so the size of the values does not
/// matter.
pub(super) fn keys(
    connection: &Connection,
    range: &Range,
    buffered: &Changes,
) -> rusqlite::Result<QueryResult> {
    in_view(connection, buffered, |last, changes| {
        Ok(QueryResult {
            index: last.map_or(0, |last| last.index),
            page: scan(connection, range, changes, Columns::Keys)?,
            ..QueryResult::default()
        })
    })
}

pub(super) fn expiries(connection: &Connection, buffered: &Changes) -> rusqlite::Result<Expiries> {
    in_view(connection, buffered, |_, changes| {
        let mut expiries = sqlite::expiry::read_all(connection)?;
        changes.update_expiries(&mut expiries);
        Ok(expiries)
    })
}

/// Runs `read` in one transaction, with the view's last applied entry and the changes that the database
/// lacks. A flush may have overtaken `buffered`, and then the database is read alone.
fn in_view<T>(
    connection: &Connection,
    buffered: &Changes,
    read: impl FnOnce(Option<LogId>, &Changes) -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    in_read_transaction(connection, || {
        let stored = last_applied(connection)?;
        if buffered.last.map(|last| last.index) > stored.map(|last| last.index) {
            read(buffered.last, buffered)
        } else {
            read(stored, &Changes::default())
        }
    })
}

pub(super) fn exists(connection: &Connection, key: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM state_machine_kv WHERE key = ?1";
    connection.prepare_cached(sql)?.exists([key])
}

/// The record of the idempotency key `key`, with the index of its entry.
pub(super) fn record(
    connection: &Connection,
    key: &str,
) -> rusqlite::Result<Option<(u64, IdempotencyRecord)>> {
    first_record(connection, "WHERE key = ?1", [key])
}

pub(super) fn newest_record(
    connection: &Connection,
) -> rusqlite::Result<Option<IdempotencyRecord>> {
    let newest = first_record(connection, "ORDER BY log_index DESC", [])?;
    Ok(newest.map(|(_, record)| record))
}

fn first_record(
    connection: &Connection,
    clauses: &str,
    parameters: impl Params,
) -> rusqlite::Result<Option<(u64, IdempotencyRecord)>> {
    // A legacy node's file lacks the table.
    if !sqlite::has_table(connection, sqlite::IDEMPOTENCY)? {
        return Ok(None);
    }
    let sql = format!("SELECT log_index, record FROM aspen_idempotency {clauses} LIMIT 1");
    let mut select = connection.prepare_cached(&sql)?;
    select.query_row(parameters, index_and_record).optional()
}

pub(crate) fn recall(
    connection: &Connection,
    key: &str,
    after: u64,
) -> rusqlite::Result<Recollection> {
    in_read_transaction(connection, || {
        let later = "WHERE log_index > ?1 ORDER BY log_index";
        let later = first_record(connection, later, [sqlite::log_index(after)])?;
        Ok(Recollection {
            applied: last_applied(connection)?.map_or(0, |last| last.index),
            own: record(connection, key)?,
            first_after: later.map(|(_, first)| first),
            newest: newest_record(connection)?,
        })
    })
}

pub(super) fn index_and_record(row: &Row<'_>) -> rusqlite::Result<(u64, IdempotencyRecord)> {
    let record = IdempotencyRecord::decode(row.get_ref(1)?.as_blob()?)
        .map_err(|error| rusqlite::Error::FromSqlConversionFailure(1, Type::Blob, error.into()))?;
    Ok((row.get::<_, i64>(0)?.cast_unsigned(), record))
}

/// What a scan reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Columns {
    Pairs,
    /// The values are empty.
    Keys,
}

/// Reads a page. `changes` has only keys of `range`.
fn scan(
    connection: &Connection,
    range: &Range,
    changes: &Changes,
    columns: Columns,
) -> rusqlite::Result<PairPage> {
    let (comparison, start) = match Collector::start(range) {
        Bound::Excluded(start) => (">", start),
        Bound::Included(start) => (">=", start),
        Bound::Unbounded => return Ok(PairPage::default()),
    };
    let has_values = columns == Columns::Pairs;
    let value = if has_values { "value" } else { "''" };
    let sql =
        format!("SELECT key, {value} FROM state_machine_kv WHERE key {comparison} ?1 ORDER BY key");
    let mut select = connection.prepare_cached(&sql)?;
    let mut rows = select.query([start])?;
    let changes = changes.values.iter().map(|(key, value)| {
        let value = value.as_deref().map(|it| if has_values { it } else { "" });
        Ok::<_, rusqlite::Error>((&**key, value))
    });
    let mut page = Merger::new(range, changes)?;
    while page.offer(rows.next()?.map(pair_in).transpose()?)? {}
    Ok(page.finish())
}

fn pair_in<'a>(row: &'a Row<'_>) -> rusqlite::Result<(&'a str, &'a str)> {
    Ok((row.get_ref(0)?.as_str()?, row.get_ref(1)?.as_str()?))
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
