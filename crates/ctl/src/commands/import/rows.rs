//! Finds the rows of an import: objects one after another, in arrays, or in the `kvs` of etcd's
//! response. Only one row is in memory at a time.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, Read};

use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::error::Category;

use super::field::Field;
use crate::commands::keys::parse_ttl;
use crate::error::CtlError;
use aspen_base::input::encoding::as_utf8;
use aspen_base::input::excerpt::excerpt;
use aspen_base::model::limits::MAX_VALUE_BYTES;

const EXPECTED: &str = r#"{"key":..,"value":..}"#;
const WITHOUT_KVS: &str = "etcd has counted or watched keys here, and not listed them; import the \
                           output of `etcdctl get \"\" --prefix -w json`";

/// The most text from the end of one row to the end of the next. JSON takes up to six bytes for each byte of
/// the largest value.
const MAX_ROW_BYTES: usize = 8 * MAX_VALUE_BYTES;

/// The flags of the keys of Consul's locks and semaphores. `consul kv export` leaves out their session.
const CONSUL_LOCK_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// Which parts of a row are in base64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ImportFormat {
    /// Keys and values as they are, in JSON lines or an array
    #[default]
    #[value(aliases = ["jsonl", "ndjson"])]
    Json,
    /// Keys and values in base64, as from `etcdctl get "" --prefix -w json`
    Etcd,
    /// Values in base64, as from `consul kv export`
    Consul,
}

/// Where a row begins.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RowPlace {
    line: u64,
    /// Its number, if it is in an array: that may be one line.
    pub(super) row: Option<u64>,
}

impl fmt::Display for RowPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(row) = self.row {
            write!(f, "row {row} in ")?;
        }
        write!(f, "line {}", self.line)
    }
}

/// A row as the file has it.
#[derive(Default)]
pub(super) struct ImportRow {
    pub(super) place: RowPlace,
    pub(super) key: Value,
    pub(super) value: Option<Value>,
    pub(super) ttl: Option<u32>,
    /// The system whose own fields the row has.
    pub(super) marked_by: Option<ImportFormat>,
    /// The field which says that the key is not permanent, such as etcd's `lease` or Consul's `Session`.
    pub(super) expires_by: Option<String>,
    /// Consul's flags, unless they are 0.
    pub(super) flags: Option<Value>,
    /// Consul's, unless they are the default.
    pub(super) namespace: Option<Value>,
    pub(super) partition: Option<Value>,
    /// Whether it is written `["key", "value"]`.
    pub(super) is_tuple: bool,
    /// Whether it has `Key`, as Consul's API writes it.
    pub(super) has_capitals: bool,
    /// The first field that no known system writes. It may be a misspelt `value`.
    pub(super) other_field: Option<String>,
}

/// Why an import ends early.
#[derive(Debug)]
pub(super) enum RowsError {
    Io(io::Error),
    /// What is wrong at this place, as the rest of a sentence.
    Invalid(RowPlace, String),
    /// The receiver of the rows has failed.
    Taking(CtlError),
}

type TakeRow<'a> = &'a mut dyn FnMut(ImportRow) -> Result<(), CtlError>;

/// What a file says beside its rows.
#[derive(Default)]
pub(super) struct FileSummary {
    /// Whether it has any JSON, if only `[]`.
    pub(super) has_json: bool,
    /// Whether it says that it has only a part of the keys.
    pub(super) is_partial: bool,
}

/// Calls `take` for every row.
pub(super) fn read(input: impl Read, take: TakeRow<'_>) -> Result<FileSummary, RowsError> {
    let line = Cell::new(1);
    let row_bytes = Cell::new(0);
    let mut walk = RowWalk {
        take,
        line: &line,
        row_bytes: &row_bytes,
        rows: 0,
        depth: 0,
        in_etcd_response: false,
        open_row: None,
        summary: FileSummary::default(),
        failure: None,
    };
    let read = (|| {
        let mut text = LineCounter {
            text: as_utf8(input),
            line: &line,
            row_bytes: &row_bytes,
            is_at_line_end: false,
        };
        while text.skip_to_value().map_err(serde_json::Error::io)? {
            walk.summary.has_json = true;
            // An object or an array ends with its own last byte, so nothing is read beyond it.
            walk.deserialize(&mut serde_json::Deserializer::from_reader(&mut text))?;
        }
        Ok(())
    })();
    read.map_err(|error| walk.explain(error))?;
    Ok(walk.summary)
}

/// Gives one byte at a time, as the parser asks for them, and knows the line of the last one.
struct LineCounter<'a, R> {
    text: R,
    line: &'a Cell<u64>,
    /// The bytes that were read since the end of the previous row.
    row_bytes: &'a Cell<usize>,
    is_at_line_end: bool,
}

impl<R: BufRead> LineCounter<'_, R> {
    /// Skips what may stand between two values, such as comments. Returns `false` at the end of the text.
    fn skip_to_value(&mut self) -> io::Result<bool> {
        loop {
            match self.text.fill_buf()?.first() {
                None => return Ok(false),
                // 0x1a ends a file that Windows' `copy` has joined; `jq --seq` writes 0x1e.
                Some(b' ' | b'\t' | b'\r' | b'\n' | b',' | 0x1a | 0x1e) => {
                    self.read_exact(&mut [0])?;
                }
                // The byte order mark of a file that was appended.
                Some(0xef) => self.skip_exactly("\u{feff}")?,
                Some(b'#') => self.skip_line()?,
                Some(b'/') => self.skip_exactly("//").and_then(|()| self.skip_line())?,
                Some(_) => return Ok(true),
            }
        }
    }

    fn skip_exactly(&mut self, text: &str) -> io::Result<()> {
        let mut found = Vec::new();
        self.take(text.len() as u64).read_to_end(&mut found)?;
        if found == text.as_bytes() {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "expected value"))
        }
    }

    fn skip_line(&mut self) -> io::Result<()> {
        while self.read(&mut [0])? > 0 && !self.is_at_line_end {}
        Ok(())
    }
}

impl<R: BufRead> Read for LineCounter<'_, R> {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (Some(to), Some(&byte)) = (buffer.first_mut(), self.text.fill_buf()?.first()) else {
            return Ok(0);
        };
        if self.row_bytes.replace(self.row_bytes.get() + 1) >= MAX_ROW_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.text.consume(1);
        *to = byte;
        if std::mem::replace(&mut self.is_at_line_end, byte == b'\n') {
            self.line.set(self.line.get() + 1);
        }
        Ok(1)
    }
}

/// Visits a row, or an array or etcd's response with rows in it.
struct RowWalk<'a> {
    take: TakeRow<'a>,
    line: &'a Cell<u64>,
    /// The bytes that were read since the end of the previous row.
    row_bytes: &'a Cell<usize>,
    rows: u64,
    /// How many arrays are open.
    depth: u32,
    in_etcd_response: bool,
    open_row: Option<RowPlace>,
    summary: FileSummary,
    /// The error of `take`, which serde's error cannot carry.
    failure: Option<CtlError>,
}

impl RowWalk<'_> {
    fn place(&self) -> RowPlace {
        RowPlace {
            line: self.line.get(),
            row: (self.depth > 0).then_some(self.rows + 1),
        }
    }

    fn hand_over<E: de::Error>(&mut self, row: ImportRow) -> Result<(), E> {
        self.rows += 1;
        self.row_bytes.set(0);
        (self.take)(row).map_err(|error| {
            self.failure = Some(error);
            E::custom("")
        })
    }

    fn explain(&mut self, error: serde_json::Error) -> RowsError {
        if let Some(failure) = self.failure.take() {
            return RowsError::Taking(failure);
        }
        // The parser counts lines from where it began, not from the start of the file.
        let text = excerpt(&error);
        let what = text.rsplit_once(" at line ").map_or(&*text, |it| it.0);
        let (place, line) = (self.open_row.unwrap_or(self.place()), self.line.get());
        let reason = match error.classify() {
            Category::Io if self.row_bytes.get() > MAX_ROW_BYTES => format!(
                "is longer than {} MiB; a value may have {} MiB",
                MAX_ROW_BYTES >> 20,
                MAX_VALUE_BYTES >> 20
            ),
            Category::Io if error.io_error_kind() != Some(io::ErrorKind::InvalidData) => {
                return RowsError::Io(error.into());
            }
            Category::Eof => "is cut short: the file ends in the middle of its JSON".to_owned(),
            Category::Syntax if what == "invalid unicode code point" => {
                "is not valid UTF-8 or UTF-16 (if the file is in Windows-1252, which Windows calls ANSI, \
                 save it as UTF-8, or pass it through `iconv -f WINDOWS-1252 -t UTF-8`)"
                    .to_owned()
            }
            Category::Data => format!("is not {EXPECTED}: {what}"),
            _ if line == place.line => format!("is not valid JSON: {what}"),
            _ => format!("is not valid JSON: {what} in line {line}"),
        };
        RowsError::Invalid(place, reason)
    }
}

impl<'de> DeserializeSeed<'de> for &mut RowWalk<'_> {
    /// A string in an array.
    type Value = Option<String>;

    fn deserialize<D: de::Deserializer<'de>>(self, from: D) -> Result<Option<String>, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut RowWalk<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Option<String>, E> {
        match self.depth {
            0 => Err(E::custom("it is a string")),
            _ => Ok(Some(text.to_owned())),
        }
    }

    /// Rows, or one row in the form `["key", "value"]`.
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Option<String>, A::Error> {
        let (mut row, rows_before) = (ImportRow::default(), self.rows);
        row.place = self.place();
        self.depth += 1;
        let mut strings = Vec::new();
        while strings.len() <= 2
            && let Some(item) = items.next_element_seed(&mut *self)?
        {
            strings.extend(item);
        }
        self.depth -= 1;
        match <[String; 2]>::try_from(strings) {
            Err(strings) if strings.is_empty() => {}
            Ok([key, value]) if self.rows == rows_before => {
                (row.key, row.value, row.is_tuple) = (key.into(), Some(value.into()), true);
                self.hand_over(row)?;
            }
            _ => return Err(de::Error::custom("it is an array with strings in it")),
        }
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Option<String>, A::Error> {
        let mut row = ImportRow {
            place: self.place(),
            marked_by: self.in_etcd_response.then_some(ImportFormat::Etcd),
            ..ImportRow::default()
        };
        self.open_row = Some(row.place);
        // The spelling in lower case, and any other.
        let (mut keys, mut values) = ([None, None], [None, None]);
        let mut is_etcd_response = false;
        let (rows_before, mut tells_of_keys) = (self.rows, false);
        while let Some(name) = fields.next_key::<String>()? {
            let lower_case = name.to_ascii_lowercase();
            let spelling = usize::from(name != lower_case);
            match lower_case.as_str() {
                "key" | "value" => {
                    let is_key = lower_case == "key";
                    let field = &mut (if is_key { &mut keys } else { &mut values })[spelling];
                    if field.replace(value_of(&mut fields)?).is_some() {
                        return Err(de::Error::custom(format!("it has {name:?} twice")));
                    }
                }
                "kvs" if keys[0].is_none() => {
                    (is_etcd_response, self.in_etcd_response, self.open_row) = (true, true, None);
                    fields.next_value_seed(&mut *self)?;
                    self.in_etcd_response = false;
                }
                // etcd leaves out `kvs` if there are none.
                "header" => {
                    is_etcd_response |= value_of(&mut fields)?.get("revision").is_some();
                }
                "count" | "events" => tells_of_keys |= is_set(&value_of(&mut fields)?),
                "more" if is_etcd_response => {
                    self.summary.is_partial |= value_of(&mut fields)? == true
                }
                "create_revision" | "mod_revision" | "createrevision" | "modrevision" => {
                    fields.next_value::<IgnoredAny>()?;
                    row.marked_by = Some(ImportFormat::Etcd);
                }
                "flags" | "createindex" | "modifyindex" | "lockindex" => {
                    // Some tools write a number as `0.0`, or in quotes.
                    let number = value_of(&mut fields)?;
                    if !(number.is_array() || number.is_object() || number.is_boolean()) {
                        row.marked_by.get_or_insert(ImportFormat::Consul);
                        if lower_case == "flags" && is_set(&number) {
                            if is_lock_flag(&number) {
                                row.expires_by.get_or_insert(name);
                            }
                            row.flags = Some(number);
                        }
                    }
                }
                "ttl" => {
                    let ttl = value_of(&mut fields)?;
                    row.ttl = (!ttl.is_null()).then(|| seconds_or_zero(ttl));
                }
                "namespace" => row.namespace = unless_default(value_of(&mut fields)?),
                "partition" => row.partition = unless_default(value_of(&mut fields)?),
                lifetime if is_lifetime(lifetime) => {
                    if is_set(&value_of(&mut fields)?) {
                        row.expires_by = Some(name);
                    }
                }
                "version" => drop(fields.next_value::<IgnoredAny>()?),
                _ => {
                    fields.next_value::<IgnoredAny>()?;
                    row.other_field.get_or_insert(name);
                }
            }
        }
        row.has_capitals = keys[0].is_none();
        row.value = values.into_iter().flatten().next();
        match keys.into_iter().flatten().next() {
            Some(key) => self.hand_over(ImportRow { key, ..row })?,
            None if is_etcd_response && tells_of_keys && self.rows == rows_before => {
                return Err(de::Error::custom(WITHOUT_KVS));
            }
            None if is_etcd_response => {}
            None => return Err(de::Error::custom(without_key(row.other_field))),
        }
        self.open_row = None;
        Ok(None)
    }
}

fn value_of<'de, A: MapAccess<'de>>(fields: &mut A) -> Result<Value, A::Error> {
    fields.next_value().map(|Field(value)| value)
}

/// Some tools write a number as `60.0`, or in quotes. 0 is no valid ttl.
fn seconds_or_zero(field: Value) -> u32 {
    let text = field.to_string();
    parse_ttl(text.trim_matches('"').trim_end_matches(".0")).unwrap_or(0)
}

fn is_set(field: &Value) -> bool {
    !(field.is_null() || *field == 0.0 || field == "0" || field == "" || *field == false)
}

/// Whether a field of this name ties a key to a lease, a session or a point in time.
fn is_lifetime(name: &str) -> bool {
    ["lease", "lease_id", "leaseid", "session"].contains(&name) || name.starts_with("expir")
}

/// Compares floats, because older versions of jq round every number to one.
#[allow(clippy::cast_precision_loss)]
fn is_lock_flag(field: &Value) -> bool {
    let number = field.as_f64().or_else(|| field.as_str()?.parse().ok());
    CONSUL_LOCK_FLAGS
        .iter()
        .any(|flag| number == Some(*flag as f64))
}

fn unless_default(field: Value) -> Option<Value> {
    Some(field).filter(|name| is_set(name) && name != "default")
}

/// What is wrong with an object that has no key, but perhaps `other_field`.
fn without_key(other_field: Option<String>) -> String {
    let Some(field) = other_field else {
        return "it has no field \"key\"".to_owned();
    };
    let field = excerpt(field);
    format!(
        "it has no field \"key\", but {field:?} (if the names of the fields are the keys, pass \
         the file through `jq 'to_entries'`; if a field holds the rows, through `jq '.FIELD'`)"
    )
}
