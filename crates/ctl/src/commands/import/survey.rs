//! Judges a file before its first key is written: whether its rows are in base64, have TTLs, or leave
//! a doubt.
//!
//! The fields of a row say where it comes from, but not whether jq has decoded it since. Its texts
//! must agree with those fields. They alone never cause a decoding: what `export` has written must
//! come back as it was.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::rows::{ImportFormat, ImportRow, RowPlace};

/// What some keys or values look like. Empty ones are not counted.
#[derive(Default)]
struct ValueShapes {
    count: u64,
    /// The first one that is not base64.
    plain: Option<RowPlace>,
    /// Whether one is unlikely to be anything but base64.
    has_encoded: bool,
    /// How many are the base64 of a text, and whether one of these is too long for a coincidence.
    readable: u64,
    has_long_readable: bool,
}

impl ValueShapes {
    fn add(&mut self, field: Option<&Value>, place: RowPlace) {
        let Some(text) = field.and_then(Value::as_str).filter(|it| !it.is_empty()) else {
            return;
        };
        self.count += 1;
        let Ok(bytes) = STANDARD.decode(text) else {
            self.plain.get_or_insert(place);
            return;
        };
        let is_odd = |c: char| c.is_control() && !c.is_ascii_whitespace();
        let is_readable = str::from_utf8(&bytes).is_ok_and(|it| !it.contains(is_odd));
        let (is_padded, is_long) = (text.ends_with('='), text.len() >= 8);
        self.has_encoded |= is_padded || is_readable && (is_long || !is_word(text));
        self.readable += u64::from(is_readable);
        self.has_long_readable |= is_readable && (is_padded || is_long);
    }

    /// Whether all are base64, and most of them of text: some values may be binary.
    fn are_encoded_texts(&self) -> bool {
        self.plain.is_none() && 2 * self.readable >= self.count && self.has_long_readable
    }
}

/// Short words and numbers are often base64 by chance: `city` is that of `r+r`.
fn is_word(text: &str) -> bool {
    let all = |from, test: fn(&u8) -> bool| text.as_bytes().iter().skip(from).all(test);
    all(1, u8::is_ascii_lowercase)
        || !text.contains(char::is_uppercase)
        || all(0, u8::is_ascii_uppercase)
}

#[derive(Default)]
pub(super) struct RowSurvey {
    rows: u64,
    /// The system whose fields the first row has, and the first row that differs in that.
    origin: Option<ImportFormat>,
    other_origin: Option<RowPlace>,
    /// Of the keys, and of the values.
    shapes: [ValueShapes; 2],
    has_value: bool,
    has_array: bool,
    has_tuple: bool,
    has_capitals: bool,
    /// The namespace of the first row, and the first row that has another one.
    namespace: Option<String>,
    other_namespace: Option<(RowPlace, String)>,
    pub(super) has_ttl: bool,
    /// Whether the file has no JSON at all.
    pub(super) is_blank: bool,
}

/// How the rows are to be read.
pub(super) struct ImportVerdict {
    pub(super) format: ImportFormat,
    pub(super) note: Option<&'static str>,
}

impl RowSurvey {
    pub(super) fn add(&mut self, row: &ImportRow) {
        self.rows += 1;
        if self.rows == 1 {
            self.origin = row.marked_by;
        } else if row.marked_by != self.origin {
            self.other_origin.get_or_insert(row.place);
        }
        self.has_value |= row.value.is_some();
        self.has_array |= row.place.row.is_some();
        self.has_tuple |= row.is_tuple;
        self.has_capitals |= row.has_capitals;
        self.has_ttl |= row.ttl > Some(0);
        let namespace = namespace_of(row);
        if *self.namespace.get_or_insert_with(|| namespace.to_string()) != namespace {
            self.other_namespace
                .get_or_insert((row.place, namespace.into()));
        }
        let [keys, values] = &mut self.shapes;
        let may_be_encoded = row.marked_by != Some(ImportFormat::Consul);
        keys.add(may_be_encoded.then_some(&row.key), row.place);
        values.add(row.value.as_ref(), row.place);
    }

    /// `given` is the value of `--format`. The error is the ambiguity and its remedy, as the rest of a
    /// sentence about the file.
    pub(super) fn verdict(&self, given: Option<ImportFormat>) -> Result<ImportVerdict, String> {
        if let (Some(first), Some((place, other))) = (&self.namespace, &self.other_namespace) {
            return Err(format!(
                "has keys of several namespaces, which could overwrite each other: {first}, and \
                 {other} in {place}; import one namespace at a time, or move the namespace into the \
                 key, as with `jq 'map(.key = (.namespace // \"default\") + \"/\" + .key | del(.namespace))'`"
            ));
        }
        if let Some(format) = given {
            return Ok(ImportVerdict { format, note: None });
        }
        if let Some(place) = self.other_origin {
            return Err(format!(
                "mixes rows with and without the fields of etcd or Consul, such as \"flags\": {place} \
                 differs from the first row; correct it, or give one --format for the whole file"
            ));
        }
        let Some(format) = self.origin else {
            return self.verdict_on_unmarked();
        };
        let (name, note) = match format {
            ImportFormat::Etcd => ("etcd", "decoding the keys and values of etcd"),
            _ => ("consul", "decoding the values of Consul"),
        };
        let [keys, values] = &self.shapes;
        let has_encoded = keys.has_encoded || values.has_encoded;
        let ambiguity = match keys.plain.or(values.plain) {
            _ if !self.has_value => {
                return Err(format!(
                    "has keys but no value, as with etcdctl's --keys-only; export it with its \
                     values, or give --format {name} to make all these keys empty"
                ));
            }
            // What etcd and Consul write is in an array, so these rows have been through jq.
            Some(_) if !has_encoded && !self.has_array => {
                return Ok(ImportVerdict {
                    format: ImportFormat::Json,
                    note: None,
                });
            }
            Some(_) if values.plain.is_none() && values.has_encoded => {
                return Err(format!(
                    "has plain keys, but values that look like base64; {}",
                    choice("consul")
                ));
            }
            Some(place) => format!("{place} is not base64"),
            // The keys of etcd show whether jq has decoded the rows, but those of Consul are always plain.
            None if format == ImportFormat::Consul && !self.has_array && values.count > 0 => {
                "its rows are in no array, so a program may have decoded them".to_owned()
            }
            None if has_encoded || keys.count + values.count == 0 => {
                return Ok(ImportVerdict {
                    format,
                    note: Some(note),
                });
            }
            None => "its values can be read both as base64 and as plain text".to_owned(),
        };
        Err(format!(
            "has the fields of {name}, but {ambiguity}; {}",
            choice(name)
        ))
    }

    fn verdict_on_unmarked(&self) -> Result<ImportVerdict, String> {
        let note = match self.shapes.each_ref().map(ValueShapes::are_encoded_texts) {
            _ if self.has_tuple && self.rows == 1 && !self.has_array => {
                return Err(
                    "holds two strings, which may be two keys, as from Consul's ?keys; \
                            give --format json if they are a key and its value"
                        .to_owned(),
                );
            }
            [true, _] if self.shapes[1].plain.is_none() => {
                return Err(format!(
                    "has keys that look like base64; {}",
                    choice("etcd")
                ));
            }
            // `export` writes none of these.
            [_, true] if self.has_array || self.has_tuple || self.has_capitals => {
                return Err(format!(
                    "has values that look like base64; {}",
                    choice("consul")
                ));
            }
            [_, true] => Some(
                "warning: the values look like base64, and are stored as they are; --format consul \
                 decodes them, and --format json ends this warning",
            ),
            [true, _] => Some(
                "warning: the keys look like base64, and are stored as they are; --format json ends this warning",
            ),
            _ => None,
        };
        let format = ImportFormat::Json;
        Ok(ImportVerdict { format, note })
    }
}

/// With Consul's partition, if there is one. In other files, that field does not set keys apart.
fn namespace_of(row: &ImportRow) -> Cow<'static, str> {
    let namespace = row.namespace.as_ref();
    let namespace = namespace.map_or("\"default\"".into(), |name| name.to_string().into());
    match (&row.partition, row.marked_by) {
        (Some(partition), Some(ImportFormat::Consul)) => {
            format!("{namespace} of partition {partition}").into()
        }
        _ => namespace,
    }
}

fn choice(name: &str) -> String {
    format!("give --format json to store the rows as they are, or --format {name} to decode them")
}
