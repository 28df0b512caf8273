//! Writes the result of a migration into the text of the configuration file: sets
//! `cluster.storage_backend` and the table `[cluster.migrated]`. This module touches no file.
//!
//! `toml_edit` parses the text and gives the position of every item; the change is then spliced
//! into the text at those positions. The printer of `toml_edit` is not used: it groups dotted keys
//! that the operator wrote apart, and turns CRLF into LF. Splicing changes no other byte.

use std::collections::BTreeMap;
use std::ops::Range;

use toml_edit::{Document, InlineTable, Item, Table, TableLike, Value};

use super::{Migrated, RewriteFailure};

const CLUSTER: &str = "cluster";
const BACKEND: &str = "storage_backend";
const MIGRATED: &str = "migrated";
/// The key that a record has only if something was ever applied.
const LAST_APPLIED: &str = "last_applied";
/// The first line of `[cluster]`, if that table has to be created.
const CLUSTER_HEADER: &[&str] = &["[cluster]"];
/// The first lines of the record, if its table has to be created.
const RECORD_HEADER: &[&str] = &[
    "# Written by aspen-node after it migrated this node's data.",
    "[cluster.migrated]",
];

/// A key and the value that it should have.
type KeyAndValue = (&'static str, Value);

fn record_rows(migrated: &Migrated) -> Vec<KeyAndValue> {
    // TOML's integers end at `i64::MAX`. No real count of keys or index of an entry reaches that.
    let number = |n: u64| Value::from(i64::try_from(n).unwrap_or(i64::MAX));
    let mut rows = vec![
        ("from", migrated.from.name().into()),
        ("to", migrated.to.name().into()),
        ("at", migrated.at.as_str().into()),
        ("fingerprint", migrated.fingerprint.as_str().into()),
        ("keys", number(migrated.keys)),
    ];
    rows.extend(
        migrated
            .last_applied
            .map(|index| (LAST_APPLIED, number(index))),
    );
    rows.push(("backup", migrated.backup.to_string_lossy().as_ref().into()));
    rows.push(("version", migrated.version.as_str().into()));
    rows
}

fn backend_row(migrated: &Migrated) -> KeyAndValue {
    (BACKEND, migrated.to.name().into())
}

fn line((key, value): &KeyAndValue) -> String {
    format!("{key} = {value}")
}

/// The lines that an operator should add by hand if the rewrite fails.
pub(super) fn by_hand(migrated: &Migrated) -> String {
    let mut lines = vec![
        format!("[{CLUSTER}]"),
        line(&backend_row(migrated)),
        String::new(),
    ];
    lines.push(format!("[{CLUSTER}.{MIGRATED}]"));
    lines.extend(record_rows(migrated).iter().map(line));
    lines.join("\n")
}

/// Whether `text` records a migration.
pub(super) fn has_record(text: &str) -> bool {
    let cluster = |document: Document<_>| document.get(CLUSTER)?.get(MIGRATED).map(|_| ());
    parse(text).ok().and_then(cluster).is_some()
}

/// Returns `text` with the migration recorded; unchanged if it has the record already.
///
/// # Errors
/// When `text` is not valid TOML, or has `cluster` in a form that cannot be extended.
pub(super) fn edit(text: &str, migrated: &Migrated) -> Result<String, RewriteFailure> {
    let document = parse(text)?;
    let cluster = Form::of(document.get(CLUSTER), CLUSTER)?;
    let old_record = cluster.table().and_then(|table| table.get(MIGRATED));
    let old_record = Form::of(old_record, "cluster.migrated")?;

    let mut edits = Edits::new(text);
    let mut rows = vec![backend_row(migrated)];
    // An inline table (`cluster = { ... }`) cannot be extended by a table with a header.
    let is_inline = matches!(
        (&cluster, &old_record),
        (_, Form::Inline(..)) | (Form::Inline(..), Form::Absent)
    );
    if is_inline {
        let table: InlineTable = record_rows(migrated).into_iter().collect();
        rows.push((MIGRATED, table.into()));
    }
    edits.set(&cluster, CLUSTER_HEADER, &rows)?;
    if !is_inline {
        edits.remove_stale_last_applied(&old_record, migrated);
        edits.set(&old_record, RECORD_HEADER, &record_rows(migrated))?;
    }
    let new = edits.apply();
    check(text, &new, migrated)?;
    Ok(new)
}

fn parse(text: &str) -> Result<Document<&str>, RewriteFailure> {
    Document::parse(text).map_err(|error| {
        let start = error.span().map_or(text.len(), |span| span.start);
        RewriteFailure::Parse {
            line: text.get(..start).unwrap_or(text).matches('\n').count() + 1,
            message: error.message().replace('\n', ", "),
        }
    })
}

/// How a table is written, which decides how it is extended.
enum Form<'a> {
    Absent,
    /// Without a header of its own: only the tables inside it have headers, such as
    /// `[cluster.sqlite]`.
    Implicit(&'a Table),
    /// With a header; the number is the byte offset of the header's end.
    Header(&'a Table, usize),
    /// As the prefix of dotted keys.
    Dotted(&'a Table),
    /// Between braces; the number is the byte offset of the opening brace.
    Inline(&'a InlineTable, usize),
}

impl<'a> Form<'a> {
    fn of(item: Option<&'a Item>, key: &'static str) -> Result<Self, RewriteFailure> {
        match (item, item.and_then(Item::span)) {
            (None, _) => Ok(Self::Absent),
            (Some(Item::Table(table)), _) if table.is_dotted() => Ok(Self::Dotted(table)),
            (Some(Item::Table(table)), _) if table.is_implicit() => Ok(Self::Implicit(table)),
            (Some(Item::Table(table)), Some(span)) => Ok(Self::Header(table, span.end)),
            (Some(Item::Value(Value::InlineTable(table))), Some(span)) if !table.is_dotted() => {
                Ok(Self::Inline(table, span.start))
            }
            _ => Err(RewriteFailure::Form { key }),
        }
    }

    fn table(&self) -> Option<&'a dyn TableLike> {
        match self {
            Self::Absent => None,
            Self::Implicit(table) | Self::Header(table, _) | Self::Dotted(table) => Some(*table),
            Self::Inline(table, _) => Some(*table),
        }
    }
}

/// Changes to a text, collected and then made together.
struct Edits<'a> {
    text: &'a str,
    line_end: &'static str,
    splices: Vec<(Range<usize>, String)>,
    /// Lines to append to the text.
    appended: Vec<String>,
}

impl<'a> Edits<'a> {
    fn new(text: &'a str) -> Self {
        let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
        Self {
            text,
            line_end,
            splices: Vec::new(),
            appended: Vec::new(),
        }
    }

    /// Sets the keys of a table to these values. If the table has to be created, it begins with the
    /// lines of `header`.
    fn set(
        &mut self,
        form: &Form<'_>,
        header: &[&str],
        rows: &[KeyAndValue],
    ) -> Result<(), RewriteFailure> {
        let mut missing = Vec::new();
        for row in rows {
            match form.table().and_then(|table| table.get(row.0)) {
                None => missing.push(line(row)),
                Some(Item::Value(old)) if is_same_value(old, &row.1) => {}
                Some(item @ Item::Value(_)) => {
                    let span = item.span().ok_or(RewriteFailure::Form { key: row.0 })?;
                    self.splices.push((span, row.1.to_string()));
                }
                Some(_) => return Err(RewriteFailure::Form { key: row.0 }),
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        match form {
            Form::Absent | Form::Implicit(_) => self.append_table(header, missing),
            Form::Header(_, end) => self.insert_after_line(*end, missing),
            Form::Dotted(table) => self.insert_dotted(*table, &missing)?,
            Form::Inline(table, start) => {
                let comma = if table.is_empty() { " " } else { "," };
                let insert = format!(" {}{comma}", missing.join(", "));
                self.splices.push((start + 1..start + 1, insert));
            }
        }
        Ok(())
    }

    /// Appends a new table at the end of the file, where it cannot interfere with other lines.
    fn append_table(&mut self, header: &[&str], lines: Vec<String>) {
        let text = self.text.trim_start_matches('\u{feff}');
        let ends_with_blank_line =
            text.is_empty() || text.ends_with("\n\n") || text.ends_with("\n\r\n");
        if !self.appended.is_empty() || !ends_with_blank_line {
            self.appended.push(String::new());
        }
        self.appended
            .extend(header.iter().map(|line| (*line).to_owned()));
        self.appended.extend(lines);
    }

    fn insert_after_line(&mut self, offset: usize, lines: Vec<String>) {
        let end = self.next_line_start(offset);
        if end == self.text.len() {
            self.appended.extend(lines);
        } else {
            let insert: String = lines
                .iter()
                .map(|line| format!("{line}{}", self.line_end))
                .collect();
            self.splices.push((end..end, insert));
        }
    }

    /// Inserts `lines` before the table's first key, with the same dotted prefix.
    fn insert_dotted(
        &mut self,
        table: &dyn TableLike,
        lines: &[String],
    ) -> Result<(), RewriteFailure> {
        let first = table
            .iter()
            .next()
            .and_then(|(name, _)| table.key(name)?.span());
        let key = first.ok_or(RewriteFailure::Form { key: CLUSTER })?;
        let start = self.line_start(key.start);
        let prefix = self.text.get(start..key.start).unwrap_or_default();
        let insert = lines
            .iter()
            .map(|line| format!("{prefix}{line}{}", self.line_end));
        self.splices.push((start..start, insert.collect()));
        Ok(())
    }

    /// Removes the line of `last_applied` if the old record has this key and the new record does
    /// not.
    fn remove_stale_last_applied(&mut self, old_record: &Form<'_>, migrated: &Migrated) {
        let Some(table) = old_record.table() else {
            return;
        };
        let key = table.key(LAST_APPLIED).and_then(toml_edit::Key::span);
        let value = table.get(LAST_APPLIED).and_then(Item::span);
        if let (None, Some(key), Some(value)) = (migrated.last_applied, key, value) {
            let line = self.line_start(key.start)..self.next_line_start(value.end);
            self.splices.push((line, String::new()));
        }
    }

    /// Where the line that holds `offset` begins.
    fn line_start(&self, offset: usize) -> usize {
        let before = self.text.get(..offset).unwrap_or_default();
        let bom_len = if before.starts_with('\u{feff}') {
            '\u{feff}'.len_utf8()
        } else {
            0
        };
        before.rfind('\n').map_or(bom_len, |at| at + 1)
    }

    /// Where the line after the one that holds `offset` begins.
    fn next_line_start(&self, offset: usize) -> usize {
        let after = self.text.get(offset..).unwrap_or_default();
        after
            .find('\n')
            .map_or(self.text.len(), |at| offset + at + 1)
    }

    fn apply(mut self) -> String {
        self.splices.sort_by_key(|(range, _)| range.start);
        let mut new = String::with_capacity(self.text.len() + 1024);
        let mut copied = 0;
        for (range, replacement) in &self.splices {
            new.push_str(self.text.get(copied..range.start).unwrap_or_default());
            new.push_str(replacement);
            copied = range.end;
        }
        new.push_str(self.text.get(copied..).unwrap_or_default());
        let has_content = !new.trim_start_matches('\u{feff}').is_empty();
        if !self.appended.is_empty() && has_content && !new.ends_with('\n') {
            new.push_str(self.line_end);
        }
        for line in &self.appended {
            new.push_str(line);
            new.push_str(self.line_end);
        }
        new
    }
}

/// Whether two values are equal. Always false for types that a record does not hold.
fn is_same_value(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::String(a), Value::String(b)) => a.value() == b.value(),
        (Value::Integer(a), Value::Integer(b)) => a.value() == b.value(),
        (Value::InlineTable(a), Value::InlineTable(b)) => {
            a.len() == b.len()
                && a.iter()
                    .all(|(key, a)| b.get(key).is_some_and(|b| is_same_value(a, b)))
        }
        _ => false,
    }
}

/// The last check before the file is replaced: the new text has the backend and the record, and all
/// other values are exactly as in the old text.
pub(super) fn check(old: &str, new: &str, migrated: &Migrated) -> Result<(), RewriteFailure> {
    let form_error = |key| RewriteFailure::Form { key };
    let (old_document, new_document) = (parse(old)?, parse(new).map_err(|_| form_error(CLUSTER))?);
    if other_values(old, &old_document) != other_values(new, &new_document) {
        return Err(form_error(CLUSTER));
    }
    let cluster = new_document.get(CLUSTER).and_then(Item::as_table_like);
    let cluster = cluster.ok_or(form_error(CLUSTER))?;
    let has_row = |table: &dyn TableLike, row: &KeyAndValue| {
        let value = table.get(row.0).and_then(Item::as_value);
        value.is_some_and(|value| is_same_value(value, &row.1))
    };
    if !has_row(cluster, &backend_row(migrated)) {
        return Err(form_error("cluster.storage_backend"));
    }
    let table = cluster.get(MIGRATED).and_then(Item::as_table_like);
    let table = table.ok_or(form_error("cluster.migrated"))?;
    let complete = record_rows(migrated).iter().all(|row| has_row(table, row));
    let stale = migrated.last_applied.is_none() && table.contains_key(LAST_APPLIED);
    if complete && !stale {
        Ok(())
    } else {
        Err(form_error("cluster.migrated"))
    }
}

/// The text of every value by its path, except `cluster.storage_backend` and `cluster.migrated`.
fn other_values<'a>(text: &'a str, document: &Document<&str>) -> BTreeMap<Vec<String>, &'a str> {
    let mut values = BTreeMap::new();
    collect_values(text, document.as_item(), &mut Vec::new(), &mut values);
    values.retain(|path, _| {
        let path: Vec<_> = path.iter().map(String::as_str).collect();
        !matches!(
            path[..],
            [] | [CLUSTER] | [CLUSTER, BACKEND] | [CLUSTER, MIGRATED, ..]
        )
    });
    values
}

fn collect_values<'a>(
    text: &'a str,
    item: &Item,
    path: &mut Vec<String>,
    values: &mut BTreeMap<Vec<String>, &'a str>,
) {
    let mut children: Vec<(String, &Item)> = Vec::new();
    if let Some(table) = item.as_table_like() {
        children.extend(table.iter().map(|(key, item)| (key.to_owned(), item)));
    }
    if let Some(tables) = item.as_array_of_tables() {
        for (at, table) in tables.iter().enumerate() {
            for (key, item) in table {
                children.push((format!("{at}.{key}"), item));
            }
        }
    }
    if children.is_empty() {
        let value = item.as_value().and_then(|_| text.get(item.span()?));
        values.insert(path.clone(), value.unwrap_or_default());
    }
    for (key, item) in children {
        path.push(key);
        collect_values(text, item, path, values);
        path.pop();
    }
}
