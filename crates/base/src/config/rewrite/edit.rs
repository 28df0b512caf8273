//! Writes the result of a migration into the text of the configuration file: sets
//! `cluster.storage_backend` and the table `[cluster.migrated]`. This module touches no file.
//!
//! `toml_edit` parses the text and gives the position of every item; the change is then spliced
//! into the text at those positions. The printer of `toml_edit` is not used: it groups dotted keys
//! that the operator wrote apart, and turns CRLF into LF. Splicing changes no other byte.
//!
//! The table that ends the file stays the last one, because a line that is appended later belongs
//! to it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use toml_edit::{Document, InlineTable, Item, Table, TableLike, Value};

use super::{Migrated, RewriteFailure};
use crate::config::sources::fragments::{ConfigSource, Origin, RECORD_KEYS};
use crate::config::sources::legacy;
use crate::config::values::Backend;
use crate::input::words;

const CLUSTER: &str = "cluster";
const BACKEND: &str = "storage_backend";
const MIGRATED: &str = "migrated";
/// The key that a record has only if something was ever applied.
const LAST_APPLIED: &str = "last_applied";
const RECORD: &str = "cluster.migrated";
/// Stands above the record, if that has to be created.
const RECORD_COMMENT: &str = "# Written by aspen-node after it migrated this node's data.";

/// A key and the value that it should have.
type KeyAndValue<'k> = (&'k str, Value);

fn record_rows(migrated: &Migrated) -> Vec<KeyAndValue<'static>> {
    // TOML's integers end at `i64::MAX`. No real count of keys reaches that, but a legacy index may.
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
            .filter(|index| i64::try_from(*index).is_ok())
            .map(|index| (LAST_APPLIED, number(index))),
    );
    rows.push(("backup", migrated.backup.to_string_lossy().as_ref().into()));
    rows.push(("version", migrated.version.as_str().into()));
    rows
}

fn backend_row(migrated: &Migrated) -> KeyAndValue<'static> {
    (BACKEND, migrated.to.name().into())
}

fn line((key, value): &KeyAndValue<'_>) -> String {
    format!("{key} = {value}")
}

/// The backend that the loader reads from `text`, and its line.
pub(super) fn backend_in(text: &str) -> Option<(Backend, usize)> {
    let fragments = ConfigSource::file(Path::new(""), text.as_bytes()).fragments;
    let mut latest_first = fragments.iter().rev();
    let found = latest_first.find(|it| it.path == "cluster.storage_backend")?;
    match found.origin {
        Origin::File { line, .. } => Some((found.value.deserialize().ok()?, line)),
        _ => None,
    }
}

/// The setting that an operator should write in place of the one in `text`, with the key as it is
/// written there. It never holds more of that line, which may have a secret.
pub(super) fn manual_hint(text: &str, migrated: &Migrated) -> String {
    let text = text.trim_start_matches('\u{feff}');
    let line = backend_in(text).and_then(|(_, line)| text.lines().nth(line - 1));
    let key = line.and_then(|line| Some(line.split_once('=')?.0.trim()));
    let key = key.filter(|key| words::name(key).contains(BACKEND));
    format!("{} = {}", key.unwrap_or(BACKEND), backend_row(migrated).1)
}

/// The item that the loader takes for `name`, and its key as it is written.
pub(super) fn find<'a>(table: &'a dyn TableLike, name: &str) -> Option<(&'a str, &'a Item)> {
    table.iter().find(|(key, _)| words::name(key) == name)
}

/// The table `cluster` in which `name` is, or is to be. To TOML, `[Cluster]` and `[cluster.sqlite]`
/// are parts of two tables.
fn cluster_for<'a>(root: &'a Table, name: &str) -> Option<&'a Item> {
    let has_name = |item: &Item| item.as_table_like().and_then(|it| find(it, name)).is_some();
    let clusters = root.iter().filter(|(key, _)| words::name(key) == CLUSTER);
    let best = clusters.max_by_key(|(key, item)| (has_name(item), *key == CLUSTER));
    best.map(|(_, item)| item)
}

fn in_cluster<'a>(root: &'a Table, name: &str) -> Option<&'a Item> {
    Some(find(cluster_for(root, name)?.as_table_like()?, name)?.1)
}

/// Whether `text` records a migration.
pub(super) fn has_record(text: &str) -> bool {
    parse(text).is_ok_and(|document| in_cluster(&document, MIGRATED).is_some())
}

/// The backup in the record of a migration.
pub(super) fn recorded_backup(text: &str) -> Option<String> {
    let document = parse(text).ok()?;
    let backup = in_cluster(&document, MIGRATED)?.get("backup")?;
    backup.as_str().map(str::to_owned)
}

/// Returns `text` with the migration recorded; unchanged if it has the record already.
///
/// # Errors
/// When `text` is not valid TOML, or has `cluster` in a form that cannot be extended.
pub(super) fn edit(text: &str, migrated: &Migrated) -> Result<String, RewriteFailure> {
    let text = &with_legacy_backend(text, migrated)?;
    let document = parse(text)?;
    let cluster = Form::of(cluster_for(&document, MIGRATED), CLUSTER)?;
    let old_record = Form::of(in_cluster(&document, MIGRATED), RECORD)?;

    let mut edits = Edits::new(text, last_header(&document));
    if backend_in(text).is_none_or(|(backend, _)| backend != migrated.to) {
        let cluster = Form::of(cluster_for(&document, BACKEND), CLUSTER)?;
        edits.set(&cluster, CLUSTER, &[backend_row(migrated)])?;
    }
    // An inline table (`cluster = { ... }`) cannot be extended by a table with a header.
    let is_inline = matches!(
        (&cluster, &old_record),
        (_, Form::Inline(..)) | (Form::Inline(..), Form::Absent)
    );
    if is_inline {
        let table: InlineTable = record_rows(migrated).into_iter().collect();
        edits.set(&cluster, CLUSTER, &[(MIGRATED, table.into())])?;
    } else {
        edits.remove_stale_last_applied(&old_record, migrated);
        edits.set(&old_record, RECORD, &record_rows(migrated))?;
    }
    let new = edits.apply();
    check(text, &new, migrated)?;
    Ok(new)
}

/// Sets the `storage_backend` at the top of a legacy file, if there is one.
fn with_legacy_backend(text: &str, migrated: &Migrated) -> Result<String, RewriteFailure> {
    let document = parse(text)?;
    let root = document.as_table();
    let mut edits = Edits::new(text, None);
    if legacy::file::is_legacy(root) && find(root, BACKEND).is_some() {
        edits.set(&Form::Implicit(root), "", &[backend_row(migrated)])?;
    }
    Ok(edits.apply())
}

/// The byte offset of the last header among the tables in `table`.
pub(super) fn last_header(table: &Table) -> Option<usize> {
    let inner = table.iter().flat_map(|(_, item)| {
        let array = item.as_array_of_tables().into_iter().flatten();
        array.chain(item.as_table())
    });
    let headers = inner.map(|table| {
        let has_header = !table.is_dotted() && !table.is_implicit();
        let own = table.span().filter(|_| has_header).map(|span| span.start);
        own.max(last_header(table))
    });
    headers.max()?
}

pub(super) fn parse(text: &str) -> Result<Document<&str>, RewriteFailure> {
    Document::parse(text).map_err(|error| {
        let start = error.span().map_or(text.len(), |span| span.start);
        RewriteFailure::Parse {
            line: text.get(..start).unwrap_or(text).matches('\n').count() + 1,
            message: error.message().replace('\n', ", "),
        }
    })
}

/// How a table is written, which decides how it is extended.
pub(super) enum Form<'a> {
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
    pub(super) fn of(item: Option<&'a Item>, key: &'static str) -> Result<Self, RewriteFailure> {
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
pub(super) struct Edits<'a> {
    text: &'a str,
    line_end: &'static str,
    splices: Vec<(Range<usize>, String)>,
    /// Lines to append to the text.
    appended: Vec<String>,
    /// The byte offset of the last header, if the text has one.
    last_header: Option<usize>,
    /// Lines to insert above the last table.
    new_tables: Vec<String>,
}

impl<'a> Edits<'a> {
    pub(super) fn new(text: &'a str, last_header: Option<usize>) -> Self {
        let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
        Self {
            text,
            line_end,
            splices: Vec::new(),
            appended: Vec::new(),
            last_header,
            new_tables: Vec::new(),
        }
    }

    /// Sets the keys of a table to these values. If the table has to be created, it gets `name`.
    pub(super) fn set(
        &mut self,
        form: &Form<'_>,
        name: &str,
        rows: &[KeyAndValue<'_>],
    ) -> Result<(), RewriteFailure> {
        let mut missing = Vec::new();
        for row in rows {
            let old = form.table().and_then(|table| find(table, row.0));
            match old.map(|(_, item)| item) {
                None => missing.push(line(row)),
                Some(Item::Value(old)) if is_same_value(old, &row.1) => {}
                Some(item @ Item::Value(_)) => {
                    let span = item.span().ok_or(not_editable(row.0))?;
                    self.splices.push((span, row.1.to_string()));
                }
                Some(_) => return Err(not_editable(row.0)),
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        match form {
            Form::Absent | Form::Implicit(_) => self.add_table(name, missing),
            Form::Header(_, end) => self.insert_after_line(*end, missing),
            Form::Dotted(table) => self.insert_dotted(*table, &missing)?,
            Form::Inline(table, start) => {
                let at = start + 1..start + 1;
                let follows = self.splices.iter().any(|(range, _)| *range == at);
                let (before, after) = if table.is_empty() {
                    (if follows { "," } else { "" }, "")
                } else {
                    ("", ",")
                };
                let insert = format!("{before} {}{after}", missing.join(", "));
                self.splices.push((at, insert));
            }
        }
        Ok(())
    }

    /// A text without headers gets dotted keys: any header would take in the lines appended later.
    fn add_table(&mut self, name: &str, lines: Vec<String>) {
        let comment = (name == RECORD).then(|| RECORD_COMMENT.to_owned());
        if self.last_header.is_none() {
            let dotted = lines.iter().map(|line| format!("{name}.{line}"));
            return self.appended.extend(comment.into_iter().chain(dotted));
        }
        let head = comment.into_iter().chain([format!("[{name}]")]);
        let table = head.chain(lines).chain([String::new()]);
        self.new_tables.extend(table);
    }

    /// Where the table with the header at `header` begins, the comments about it included. Not
    /// among them: a setting that is commented out, which belongs to the table before, and the
    /// comments that begin the file.
    fn table_start(&self, header: usize) -> usize {
        let header = self.line_start(header);
        let mut start = header;
        let before = self.text.get(..header).unwrap_or_default();
        for line in before.split_inclusive('\n').rev() {
            let content = line.trim_start_matches('\u{feff}').trim_start();
            if !content.starts_with('#') || content.contains('=') {
                return start;
            }
            start -= line.len();
        }
        header
    }

    fn insert_after_line(&mut self, offset: usize, lines: Vec<String>) {
        let end = self.next_line_start(offset);
        if end == self.text.len() {
            self.appended.extend(lines);
        } else {
            self.insert(end, &lines);
        }
    }

    fn insert(&mut self, offset: usize, lines: &[String]) {
        let ended = lines.iter().map(|line| format!("{line}{}", self.line_end));
        self.splices.push((offset..offset, ended.collect()));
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
        let lines: Vec<_> = lines.iter().map(|line| format!("{prefix}{line}")).collect();
        self.insert(start, &lines);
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

    pub(super) fn apply(mut self) -> String {
        if let Some(header) = self.last_header.filter(|_| !self.new_tables.is_empty()) {
            let start = self.table_start(header);
            let before = self.text.get(..start).unwrap_or_default();
            let above = before.trim_start_matches('\u{feff}').lines().next_back();
            let blank = above.filter(|line| !line.is_empty()).map(|_| String::new());
            let lines: Vec<_> = blank.into_iter().chain(self.new_tables.drain(..)).collect();
            self.insert(start, &lines);
        }
        self.splices
            .sort_by_key(|(range, _)| (range.start, range.end));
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

/// The error can name only keys that are known at compile time.
fn not_editable(key: &str) -> RewriteFailure {
    let mut known = RECORD_KEYS.into_iter().chain([BACKEND, MIGRATED]);
    let key = known.find(|it| *it == key).unwrap_or("a setting");
    RewriteFailure::Form { key }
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
    let is_row = |item: Option<&Item>, row: &KeyAndValue| {
        let value = item.and_then(Item::as_value);
        value.is_some_and(|value| is_same_value(value, &row.1))
    };
    let is_written = is_row(in_cluster(&new_document, BACKEND), &backend_row(migrated));
    if !backend_in(new).map_or(is_written, |(backend, _)| backend == migrated.to) {
        return Err(form_error("cluster.storage_backend"));
    }
    let table = in_cluster(&new_document, MIGRATED).and_then(Item::as_table_like);
    let table = table.ok_or(form_error(RECORD))?;
    let has_row = |row: &KeyAndValue| is_row(find(table, row.0).map(|(_, item)| item), row);
    let complete = record_rows(migrated).iter().all(has_row);
    let stale = migrated.last_applied.is_none() && table.contains_key(LAST_APPLIED);
    if complete && !stale {
        Ok(())
    } else {
        Err(form_error(RECORD))
    }
}

/// The text of every value by its path, except `cluster.storage_backend` and `cluster.migrated`.
fn other_values<'a>(text: &'a str, document: &Document<&str>) -> BTreeMap<Vec<String>, &'a str> {
    let mut values = BTreeMap::new();
    collect_values(text, document.as_item(), &mut Vec::new(), &mut values);
    values.retain(|path, _| {
        let path: Vec<_> = path.iter().map(|name| words::name(name)).collect();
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
