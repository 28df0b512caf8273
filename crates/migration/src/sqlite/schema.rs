//! What a state machine in SQLite may contain.
//!
//! Foreign objects are dangerous. A trigger could change values that were confirmed. A view or a
//! virtual table could have the name of one of Aspen's tables. An unknown table holds data that a
//! copy would lose. So the schema of an incoming file is compared with the statements that make the
//! tables, token by token: an addition to a definition (checks, defaults, collations, generated
//! columns) is refused. The tables that `ANALYZE` writes hold derived data and are allowed.

use std::path::Path;

use rusqlite::Connection;

use super::pages::PageNumber;
use super::{
    IDEMPOTENCY, IDEMPOTENCY_SCHEMA, KV, META, MIGRATIONS, MIGRATIONS_SCHEMA, OpenError, SCHEMA,
    SNAPSHOTS, expiry,
};
use aspen_base::fs::shell_quote;
use aspen_base::model::later_legacy;
use aspen_base::model::raft_metadata::{self, RecordError};

/// The tables of all releases.
const ASPEN_TABLES: [&str; 6] = [KV, META, SNAPSHOTS, MIGRATIONS, IDEMPOTENCY, expiry::TABLE];

/// Tables that SQLite makes by itself: the statistics of `ANALYZE`, and the counters that a table
/// with `AUTOINCREMENT` leaves behind, which cannot be dropped.
const SQLITE_TABLES: &str = "\
CREATE TABLE sqlite_stat1(tbl,idx,stat);
CREATE TABLE sqlite_stat4(tbl,idx,neq,nlt,ndlt,sample);
CREATE TABLE sqlite_sequence(name,seq);";

/// A statement with more characters is not Aspen's, and is not compared. The limit bounds memory:
/// the tokens of a statement take many times as much as its text.
const MAX_CHARACTERS: usize = 4096;

/// The root pages of the table of pairs and of its index.
#[derive(Clone, Copy)]
pub(super) struct Roots {
    pub(super) table: PageNumber,
    pub(super) index: PageNumber,
}

impl Roots {
    pub(super) fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let select = "SELECT rootpage FROM sqlite_schema WHERE tbl_name = ?1 AND type = ?2";
        let root = |kind| connection.query_one(select, [KV, kind], |row| row.get(0));
        Ok(Self {
            table: root("table")?,
            index: root("index")?,
        })
    }
}

/// A row of `sqlite_schema`.
struct SchemaObject {
    kind: String,
    name: String,
    table: String,
    /// The statement that made it, cut after [`MAX_CHARACTERS`] + 1 characters. `None` for the
    /// index of a constraint.
    sql: Option<String>,
}

impl SchemaObject {
    fn is_known(&self, known: &[Vec<String>]) -> bool {
        match &self.sql {
            // Only an index that SQLite made for a constraint has no statement. It is enough to
            // check its name: the constraint is checked with the statement of its table.
            None => {
                let name = format!("sqlite_autoindex_{}_", self.table);
                self.kind == "index"
                    && ASPEN_TABLES.contains(&self.table.as_str())
                    && self.name.starts_with(&name)
            }
            Some(sql) if sql.len() > MAX_CHARACTERS => false,
            Some(sql) => {
                let tokens = tokens(sql);
                self.kind == "table"
                    && self.name == self.table
                    && tokens.get(2) == Some(&self.name)
                    && known.contains(&tokens)
            }
        }
    }

    /// Whether the file is still a state machine after this object is dropped. False if the
    /// object's name has a control character: the command that is printed could not be pasted into
    /// a shell.
    fn is_removable(&self) -> bool {
        let is_ours = ASPEN_TABLES
            .iter()
            .any(|name| name.eq_ignore_ascii_case(&self.name));
        // SQLite ignores the case of names, and one flipped bit changes the case of a letter.
        let is_our_table = is_ours && self.kind.eq_ignore_ascii_case("table");
        let is_kept = is_our_table || self.name.to_ascii_lowercase().starts_with("sqlite_");
        !is_kept && !self.name.contains(char::is_control)
    }

    /// How a message names this unknown object.
    fn description(&self) -> String {
        let named = format!("the {} {:?}", self.kind, self.name);
        if self.kind == "table" && ASPEN_TABLES.contains(&self.name.as_str()) {
            return format!("a changed definition of {named}");
        }
        named
    }

    fn is_virtual(&self) -> bool {
        let sql = self.sql.as_deref().map(tokens).unwrap_or_default();
        sql.get(1).is_some_and(|token| token == "virtual")
    }

    /// The statement that drops it.
    fn drop_statement(&self) -> String {
        let name = self.name.replace('"', "\"\"");
        match self.kind.as_str() {
            // Dropping a virtual table also drops its shadow tables.
            "table" => format!("DROP TABLE IF EXISTS \"{name}\""),
            kind => format!("DROP {} \"{name}\"", kind.to_uppercase()),
        }
    }
}

/// The tokens of a statement, in lower case, since SQLite ignores case. The quotes that SQLite puts
/// around the name of a renamed table are dropped. `IF NOT EXISTS` needs no handling, because
/// SQLite does not store it. SQL comments are not skipped, because no release wrote any.
fn tokens(sql: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut token = String::new();
    for c in sql.chars() {
        if c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii() {
            token.push(c.to_ascii_lowercase());
            continue;
        }
        if !token.is_empty() {
            tokens.push(std::mem::take(&mut token));
        }
        if !matches!(c, ' ' | '\t' | '\n' | '\r' | '\x0c') {
            tokens.push(c.to_string());
        }
    }
    if !token.is_empty() {
        tokens.push(token);
    }
    if let [_, _, open, _, close, ..] = tokens.as_slice()
        && open == "\""
        && close == "\""
    {
        tokens.remove(4);
        tokens.remove(2);
    }
    tokens
}

/// The statements of all tables that a state machine may have, as tokens.
fn known_statements() -> Vec<Vec<String>> {
    [
        SCHEMA,
        MIGRATIONS_SCHEMA,
        IDEMPOTENCY_SCHEMA,
        expiry::SCHEMA,
        SQLITE_TABLES,
    ]
    .iter()
    .flat_map(|statements| statements.split(';'))
    .map(|statement| tokens(&statement.replace("IF NOT EXISTS", "")))
    .filter(|tokens| !tokens.is_empty())
    .collect()
}

/// Fails unless the database holds the tables of a state machine, exactly as
/// this release or an older one writes them, and nothing else.
///
/// # Errors
/// When a required table is missing, the database has another object, its text is not UTF-8, or the
/// schema cannot be read.
pub fn check(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    let failed = OpenError::sqlite(path);
    super::require_tables(connection, path)?;
    let foreign = |found, remedy| {
        Err(OpenError::Foreign {
            path: path.to_owned(),
            found,
            remedy,
        })
    };
    let encoding = connection.query_row("PRAGMA encoding", [], |row| row.get::<_, String>(0));
    let encoding = encoding.map_err(failed)?;
    if encoding != "UTF-8" {
        return foreign(format!("text in {encoding}"), None);
    }
    let unknown = unknown_objects(connection).map_err(failed)?;
    if unknown.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = unknown.iter().map(SchemaObject::description).collect();
    let found = names.join(", ");
    // A later release may have made the unknown objects, and still needs them.
    if let Ok(records) = super::metadata(connection)
        && let Some(level) = records.get(raft_metadata::FEATURE_LEVEL)
        && let Err(later @ RecordError::LaterRelease { .. }) = raft_metadata::feature_level(level)
    {
        return foreign(found, Some(later.to_string()));
    }
    let is_later_legacy = |it: &SchemaObject| later_legacy::SCHEMA_OBJECTS.contains(&&*it.name);
    if unknown.iter().any(is_later_legacy) {
        return foreign(found, Some(later_legacy::UNSUPPORTED.to_owned()));
    }
    if !unknown.iter().all(SchemaObject::is_removable) {
        return foreign(found, None);
    }
    foreign(found, Some(removal_advice(&unknown, path)))
}

/// Describes the first unknown object that cannot simply be dropped, such as a table of Aspen whose
/// definition has changed. An object that an operator has added does not count as corruption.
pub fn corrupt_object(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let mut unknown = unknown_objects(connection)?.into_iter();
    let corrupt = unknown.find(|object| !object.is_removable());
    Ok(corrupt.map(|it| {
        format!(
            "the definition of the {} {:?} has changed",
            it.kind, it.name
        )
    }))
}

/// The objects that no release wrote, in an order in which they can be dropped. Objects that SQLite
/// drops together with their table or view are left out.
fn unknown_objects(connection: &Connection) -> rusqlite::Result<Vec<SchemaObject>> {
    let known = known_statements();
    let mut unknown = objects(connection)?;
    unknown.retain(|object| !object.is_known(&known));
    let parents = unknown
        .iter()
        .filter(|o| o.kind == "table" || o.kind == "view");
    let parents: Vec<_> = parents.map(|o| o.name.clone()).collect();
    unknown.retain(|o| o.name == o.table || !parents.contains(&o.table));
    unknown.sort_by_key(|object| !object.is_virtual());
    Ok(unknown)
}

/// Advice for the operator, with the command that drops the `unknown` objects.
fn removal_advice(unknown: &[SchemaObject], path: &Path) -> String {
    let sqlite3 = shell_quote::sqlite3(path);
    let drops: Vec<_> = unknown.iter().map(SchemaObject::drop_statement).collect();
    let command = format!("{sqlite3} {}", shell_quote::word(&drops.join("; ")));
    if unknown.iter().any(|object| object.kind == "table") {
        format!(
            "copy what you need of it ({sqlite3} .dump prints all data), then remove it: {command}"
        )
    } else {
        format!("remove it: {command}")
    }
}

fn objects(connection: &Connection) -> rusqlite::Result<Vec<SchemaObject>> {
    let limit = MAX_CHARACTERS + 1;
    let select = format!("SELECT type, name, tbl_name, substr(sql, 1, {limit}) FROM sqlite_schema");
    let mut select = connection.prepare(&select)?;
    let rows = select.query_map([], |row| {
        Ok(SchemaObject {
            kind: row.get(0)?,
            name: row.get(1)?,
            table: row.get(2)?,
            sql: row.get(3)?,
        })
    })?;
    rows.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    const LEGACY: &str = "\
        CREATE TABLE IF NOT EXISTS state_machine_kv (
            key TEXT PRIMARY KEY,
            value TEXT NOT NULL
        );
        create table state_machine_meta (key text primary key, value blob not null);";

    fn checked(statements: &str) -> Result<(), String> {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(statements).unwrap();
        check(&connection, Path::new("s.db")).map_err(|error| error.to_string())
    }

    #[test]
    fn the_schemas_of_releases_are_accepted_with_any_whitespace() {
        checked(LEGACY).unwrap();
        let ours = [SCHEMA, MIGRATIONS_SCHEMA, IDEMPOTENCY_SCHEMA].concat();
        checked(&ours).unwrap();
        let renamed = ours.replace("TABLE state_machine_kv", "TABLE t")
            + "ALTER TABLE t RENAME TO state_machine_kv;";
        checked(&renamed).unwrap();
    }

    #[test]
    fn statistics_and_the_counters_of_a_table_that_is_gone_do_no_harm() {
        let statements = "INSERT INTO state_machine_kv VALUES ('a', 'b'); ANALYZE;\
             CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t;";
        checked(&[SCHEMA, statements].concat()).unwrap();
    }

    #[test]
    fn any_other_definition_is_refused() {
        let definitions = [
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL, extra)",
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL DEFAULT 'x')",
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL CHECK (value <> 'x'))",
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT",
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID",
            "(key TEXT PRIMARY KEY COLLATE NOCASE, value TEXT NOT NULL)",
            "(key TEXT PRIMARY KEY, value TEXT NOT NULL AS (key))",
            "(key TEXT \"PRIMARY\" KEY, value TEXT NOT NULL)",
            "(key TEXT PRIMARY KEY, value TEXT)",
            "(value TEXT PRIMARY KEY, key TEXT NOT NULL)",
            // The tokens match, but such a statement could have any length.
            &format!("(key TEXT PRIMARY KEY,{:5000}value TEXT NOT NULL)", ""),
        ];
        for definition in definitions {
            let statements = LEGACY.replace("state_machine_kv (", "old (")
                + "CREATE TABLE state_machine_kv"
                + definition;
            let refused = checked(&statements).unwrap_err();
            assert!(refused.contains("\"state_machine_kv\""), "{refused}");
            assert!(refused.contains("the file is corrupt"), "{refused}");
        }
        let view = LEGACY.replace("state_machine_kv (", "t (")
            + "CREATE VIEW state_machine_kv AS SELECT key, value FROM t";
        assert!(
            checked(&view)
                .unwrap_err()
                .contains("no table state_machine_kv")
        );
        let refused = checked(&format!("PRAGMA encoding = 'UTF-16le'; {LEGACY}"));
        assert!(refused.unwrap_err().contains("text in UTF-16le"));
    }

    #[test]
    fn the_printed_command_removes_only_the_extra_objects() {
        let added = [
            "CREATE INDEX \"by 'value'\" ON state_machine_kv(value)",
            "CREATE INDEX lower_key ON state_machine_kv(lower(key)) WHERE value > 'a'",
            "CREATE TRIGGER t AFTER INSERT ON state_machine_kv BEGIN SELECT 1; END",
            "CREATE VIEW v AS SELECT * FROM state_machine_kv",
            "CREATE TABLE notes(a UNIQUE); CREATE INDEX i ON notes(a)",
            "CREATE VIRTUAL TABLE words USING fts5(a)",
            "CREATE VIEW v AS SELECT 1 AS a;\
             CREATE TRIGGER t INSTEAD OF INSERT ON v BEGIN SELECT 1; END",
        ];
        let dir = tempfile::tempdir().unwrap();
        for (number, added) in added.iter().enumerate() {
            let path = dir.path().join(format!("a file {number}.db"));
            let connection = Connection::open(&path).unwrap();
            connection.execute_batch(SCHEMA).unwrap();
            connection.execute_batch(added).unwrap();
            let refused = check(&connection, &path).unwrap_err().to_string();
            let has_data = refused.contains("copy what you need of it");
            assert_eq!(has_data, added.contains("TABLE"), "{refused}");
            let (_, command) = refused.split_once("remove it: ").unwrap();
            // A real shell splits the command into the arguments that it would pass to SQLite.
            let arguments = command.strip_prefix("sqlite3 ").unwrap();
            let script = format!("printf '%s\\n' {arguments}");
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            let output = String::from_utf8(output.stdout).unwrap();
            let (file, statements) = output.split_once('\n').unwrap();
            assert_eq!(file, path.to_str().unwrap());
            connection.execute_batch(statements).unwrap();
            check(&connection, &path).unwrap();
        }
    }

    #[test]
    fn nobody_is_advised_to_drop_the_table_of_a_later_release() {
        let connection = Connection::open_in_memory().unwrap();
        let later = "CREATE TABLE later(x); INSERT INTO state_machine_meta VALUES ('aspen_feature_level', x'09000000')";
        connection
            .execute_batch(&format!("{SCHEMA}{later}"))
            .unwrap();
        let reason = check(&connection, Path::new("s.db"))
            .unwrap_err()
            .to_string();
        assert!(
            reason.contains("feature level 9") && !reason.contains("DROP"),
            "{reason}"
        );
    }
}
