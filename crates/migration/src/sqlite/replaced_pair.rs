//! Lets a statement tell which pair it replaces or deletes, for the running sum of all rows.
//!
//! The statement calls the SQL function `aspen_replaces(key, value)` in its `WHERE` clause. A `SELECT`
//! before it would search the index a second time, and `RETURNING` makes a temporary table and knows
//! only the new value.

use std::cell::Cell;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::FromSqlResult;
use rusqlite::{Connection, Params, Statement};

use aspen_base::model::checksum::RowSum;

thread_local! {
    /// An error waits here too, because SQLite would pass on only its text.
    static REPLACED: Cell<Option<FromSqlResult<RowSum>>> = const { Cell::new(None) };
}

/// Defines the function, which is always true. A database's own schema cannot call it.
pub(super) fn define_function(connection: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DIRECTONLY;
    connection.create_scalar_function("aspen_replaces", 2, flags, |call| {
        let text = |position| call.get_raw(position).as_str();
        REPLACED.set(Some(
            text(0).and_then(|key| Ok(RowSum::pair(key, text(1)?))),
        ));
        Ok(true)
    })
}

/// Executes a statement on one key. Returns the sum of the pair that had this key, if there was one.
pub fn execute(
    statement: &mut Statement<'_>,
    parameters: impl Params,
) -> rusqlite::Result<Option<RowSum>> {
    let executed = statement.execute(parameters);
    let replaced = REPLACED.take();
    executed?;
    Ok(replaced.transpose()?)
}
