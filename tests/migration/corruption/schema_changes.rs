//! Mutations of the state machine's SQLite schema. Any schema that the schema check accepts must
//! mean the same to SQLite as the real one.

use std::path::Path;
use std::sync::LazyLock;

use aspen::internal::sqlite::{self, IDEMPOTENCY_SCHEMA, MIGRATIONS_SCHEMA, SCHEMA};
use rusqlite::Connection;
use rusqlite::types::Value;

/// Words that a mutation inserts or substitutes. None begins a query, which could run forever.
const WORDS: [&str; 40] = [
    "(",
    ")",
    ",",
    "key",
    "value",
    "KEY",
    "TEXT",
    "BLOB",
    "INTEGER",
    "PRIMARY",
    "NOT",
    "NULL",
    "UNIQUE",
    "DESC",
    "AUTOINCREMENT",
    "COLLATE",
    "NOCASE",
    "DEFAULT",
    "'x'",
    "0",
    "CHECK",
    "( 0 )",
    "AS",
    "( key )",
    "STORED",
    "STRICT",
    "WITHOUT",
    "ROWID",
    "REFERENCES",
    "snapshots",
    "CONFLICT",
    "ON",
    "REPLACE",
    "extra",
    "/*",
    "*/",
    "-- \n",
    "\"",
    "[",
    "]",
];

/// Questions to SQLite: its objects, its tables, their columns, indexes and references.
const QUERIES: [&str; 5] = [
    "SELECT type, name, tbl_name FROM sqlite_schema ORDER BY name",
    "SELECT name, type, ncol, wr, strict FROM pragma_table_list ORDER BY name",
    "SELECT t.name, c.cid, lower(c.name), upper(c.type), c.\"notnull\", c.dflt_value, c.pk, c.hidden \
     FROM sqlite_schema t, pragma_table_xinfo(t.name) c ORDER BY t.name, c.cid",
    "SELECT i.name, i.\"unique\", i.origin, i.partial, c.seqno, c.cid, c.\"desc\", c.coll, c.key \
     FROM sqlite_schema t, pragma_index_list(t.name) i, pragma_index_xinfo(i.name) c \
     ORDER BY i.name, c.seqno",
    "SELECT t.name, r.\"table\" FROM sqlite_schema t, pragma_foreign_key_list(t.name) r ORDER BY t.name",
];

/// Writes that show what the queries do not: `CHECK` constraints and conflict clauses.
const WRITES: [&str; 4] = [
    "INSERT INTO state_machine_kv VALUES ('a', 'x'), ('A', '')",
    "INSERT INTO state_machine_kv VALUES ('a', 'y')",
    "INSERT INTO state_machine_kv VALUES ('b', NULL)",
    "INSERT INTO state_machine_meta VALUES ('a', x'00'), ('A', x'')",
];

/// The statements of all tables, with blanks between their words.
fn statements() -> Vec<String> {
    let all = [SCHEMA, MIGRATIONS_SCHEMA, IDEMPOTENCY_SCHEMA].concat();
    let statements = all.split_terminator(';').map(|statement| {
        let signs = ["(", ")", ","].into_iter();
        signs.fold(statement.to_owned(), |text, sign| {
            text.replace(sign, &format!(" {sign} "))
        })
    });
    statements.collect()
}

/// What a schema means to SQLite.
fn meaning(connection: &Connection) -> Vec<String> {
    let mut meaning = Vec::new();
    for query in QUERIES {
        let mut select = connection.prepare(query).unwrap();
        let columns = select.column_count();
        let rows = select.query_map([], |row| {
            let values = (0..columns).map(|column| row.get::<_, Value>(column));
            values.collect::<Result<Vec<_>, _>>()
        });
        meaning.extend(rows.unwrap().map(|row| format!("{:?}", row.unwrap())));
    }
    let written = WRITES.map(|write| connection.execute(write, []).is_ok());
    meaning.push(format!("{written:?}"));
    meaning
}

/// Mutates the statement of one table. The first byte selects the table. Each further three bytes
/// select a position, a kind of change and a word. Returns whether the schema check accepts the
/// result; `None` if SQLite itself rejects it.
///
/// # Panics
/// When the check accepts a schema that means something else.
pub(crate) fn check(changes: &[u8]) -> Option<bool> {
    static EXPECTED: LazyLock<Vec<String>> = LazyLock::new(|| {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(&statements().join(";")).unwrap();
        meaning(&connection)
    });
    let (which, changes) = changes.split_first()?;
    let mut others = statements();
    let statement = others.remove(usize::from(*which) % others.len());
    let mut words: Vec<_> = statement.split_whitespace().collect();
    for change in changes.as_chunks::<3>().0 {
        let [at, how, by] = change.map(usize::from);
        let (at, by) = (at % words.len(), WORDS[by % WORDS.len()]);
        match how % 3 {
            0 => words[at] = by,
            1 => words.insert(at, by),
            _ if words.len() > 1 => {
                words.remove(at);
            }
            // Keep the last word, for the next change.
            _ => {}
        }
    }
    let changed = words.join(" ");
    let connection = Connection::open_in_memory().unwrap();
    connection.execute(&changed, []).ok()?;
    let count = "SELECT count(*) FROM sqlite_schema";
    let made: i64 = connection.query_row(count, [], |row| row.get(0)).unwrap();
    // It may be a comment by now.
    (made > 0).then_some(())?;
    connection.execute_batch(&others.join(";")).ok()?;
    if sqlite::check(&connection, Path::new("state-machine.db")).is_err() {
        return Some(false);
    }
    assert_eq!(meaning(&connection), *EXPECTED, "{changed}");
    Some(true)
}
