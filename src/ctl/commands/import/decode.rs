//! Turns a row into a key and a value. etcd has both in base64, and Consul the value.
//!
//! Only `--format` or the fields of a row decide that it is decoded, never the looks of a value:
//! what `export` has written must come back as it was. The looks only prevent a wrong decoding, or
//! cause a warning.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::rows::{ImportFormat, ImportRow};
use crate::ctl::error::CtlError;
use crate::format::limits;
use crate::format::wire::api::requests::Pair;

/// How much of the file is judged before its first row is decoded.
const SAMPLE_BYTES: usize = 1 << 20;

/// What becomes of the rows.
pub(super) enum Decoded {
    Pair(Pair),
    /// Which row cannot be imported, and why.
    Skipped(String),
    /// Something that the user should know.
    Note(String),
}

pub(super) struct RowDecoder<'a> {
    format: Option<ImportFormat>,
    take: &'a mut dyn FnMut(Decoded) -> Result<(), CtlError>,
    sample: Vec<ImportRow>,
    sample_bytes: usize,
    /// Whether somebody has decoded the rows, as with jq's `@base64d`; `None` until the sample is
    /// judged.
    is_decoded_already: Option<bool>,
    with_attributes: u64,
}

impl<'a> RowDecoder<'a> {
    pub(super) fn new(
        format: Option<ImportFormat>,
        take: &'a mut dyn FnMut(Decoded) -> Result<(), CtlError>,
    ) -> Self {
        Self {
            format,
            take,
            sample: Vec::new(),
            sample_bytes: 0,
            is_decoded_already: format.map(|_| false),
            with_attributes: 0,
        }
    }

    pub(super) fn add(&mut self, row: ImportRow) -> Result<(), CtlError> {
        if self.is_decoded_already.is_some() {
            return self.decode(row);
        }
        let value = row.value.as_ref().unwrap_or(&Value::Null);
        self.sample_bytes += size_of_val(&row) + format!("{}{value}", row.key).len();
        self.sample.push(row);
        match self.sample_bytes < SAMPLE_BYTES {
            true => Ok(()),
            false => self.judge_sample(),
        }
    }

    /// Decodes the remaining rows. `is_partial` is what the file says of itself.
    pub(super) fn finish(mut self, is_partial: bool) -> Result<(), CtlError> {
        if self.is_decoded_already.is_none() {
            self.judge_sample()?;
        }
        if is_partial {
            self.note(
                "warning: etcd had more keys than this file holds; export them without --limit",
            )?;
        }
        match self.with_attributes {
            0 => Ok(()),
            keys => self.note(&format!(
                "warning: {keys} keys had a lease, a lock or flags, which are not imported: these keys never expire"
            )),
        }
    }

    fn note(&mut self, text: &str) -> Result<(), CtlError> {
        (self.take)(Decoded::Note(text.to_owned()))
    }

    fn judge_sample(&mut self) -> Result<(), CtlError> {
        let sample = std::mem::take(&mut self.sample);
        let (mut encoded, mut plain) = (0, 0);
        for row in &sample {
            let key = (shape(row) == ImportFormat::Etcd).then_some(&row.key);
            let value = row.value.as_ref();
            let value = value.filter(|_| shape(row) != ImportFormat::Json);
            for text in key.into_iter().chain(value).filter_map(Value::as_str) {
                plain += usize::from(STANDARD.decode(text).is_err());
                encoded += usize::from(is_encoded_text(text) && is_telling(text));
            }
        }
        self.is_decoded_already = Some(plain > encoded);
        match sample.first().map(|row| self.format_of(row)) {
            Some(ImportFormat::Etcd) => self.note("decoding the keys and values of etcd")?,
            Some(ImportFormat::Consul) => self.note("decoding the values of Consul")?,
            _ => {}
        }
        let literal = sample.iter();
        let literal = literal.filter(|row| self.format_of(row) == ImportFormat::Json);
        let keys = literal.clone().map(|row| &row.key);
        let values = literal.filter_map(|row| row.value.as_ref());
        let doubt = match (are_encoded_texts(keys), are_encoded_texts(values)) {
            (true, _) => Some(("keys", "etcd")),
            (false, true) => Some(("values", "consul")),
            (false, false) => None,
        };
        if let Some((part, format)) = doubt {
            self.note(&format!(
                "warning: the {part} look like base64, and are stored as they are; --format {format} \
                 decodes them, and --format json ends this warning"
            ))?;
        }
        sample.into_iter().try_for_each(|row| self.decode(row))
    }

    fn format_of(&self, row: &ImportRow) -> ImportFormat {
        // What etcd or Consul itself has written is in an array.
        let is_original = row.marked_by.is_some() && row.place.row.is_some();
        match self.format {
            Some(format) => format,
            None if self.is_decoded_already == Some(true) && !is_original => ImportFormat::Json,
            None => shape(row),
        }
    }

    fn decode(&mut self, row: ImportRow) -> Result<(), CtlError> {
        let (format, place) = (self.format_of(&row), row.place);
        self.with_attributes += u64::from(row.has_attributes && row.marked_by.is_some());
        // etcd leaves out an empty value, and Consul's API gives null.
        let is_foreign = row.marked_by.is_some() || format != ImportFormat::Json;
        let value = match row.value {
            Some(Value::Null) if is_foreign => Ok(String::new()),
            None if is_foreign => Ok(String::new()),
            None => Err("is missing".to_owned()),
            Some(value) => text_of(value, format != ImportFormat::Json),
        };
        let why = match (text_of(row.key, format == ImportFormat::Etcd), value) {
            (Err(why), _) => format!("its key {why}"),
            (Ok(key), Err(why)) => format!("the value of {key:?} {why}"),
            (Ok(key), Ok(value)) => match limits::check_pair(&key, &value) {
                Ok(()) => {
                    return (self.take)(Decoded::Pair(Pair {
                        key,
                        value,
                        ttl: row.ttl,
                    }));
                }
                Err(invalid) => invalid.to_string(),
            },
        };
        let skipped = format!("{place} cannot be imported: {why}");
        (self.take)(Decoded::Skipped(skipped))
    }
}

/// The format that the fields of `row` suggest.
fn shape(row: &ImportRow) -> ImportFormat {
    row.marked_by.unwrap_or_default()
}

/// The text of a key or a value, or what is wrong with it.
fn text_of(field: Value, is_base64: bool) -> Result<String, String> {
    const IF_DECODED: &str = "if the file is decoded already, give --format json";
    let kind = match field {
        Value::String(text) if !is_base64 => return Ok(text),
        Value::String(text) => {
            let bytes = STANDARD.decode(&text);
            let bytes = bytes.map_err(|_| format!("is not base64; {IF_DECODED}"))?;
            return String::from_utf8(bytes).map_err(|_| {
                let more = if text.len() > 24 { "..." } else { "" };
                format!(
                    "is not text: the base64 {text:.24}{more} holds bytes that are not UTF-8; {IF_DECODED}"
                )
            });
        }
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    };
    Err(format!(
        "is {kind}, not text; write it as a string, as jq's `tostring` does"
    ))
}

/// Whether `text` is the base64 of something that people could read.
fn is_encoded_text(text: &str) -> bool {
    let decoded = STANDARD.decode(text).ok();
    let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    let is_odd = |c: char| c.is_control() && !c.is_ascii_whitespace();
    decoded.is_some_and(|text| !text.is_empty() && !text.contains(is_odd))
}

/// Short words are often base64 by chance: `city` is that of `r+r`.
fn is_telling(text: &str) -> bool {
    text.len() >= 8 || text.ends_with('=')
}

/// Whether all `fields` are base64, and most of them of text: some values may be binary.
fn are_encoded_texts<'a>(fields: impl Iterator<Item = &'a Value>) -> bool {
    let texts = fields.filter_map(Value::as_str);
    let texts: Vec<_> = texts.filter(|text| !text.is_empty()).collect();
    let readable = texts.iter().filter(|text| is_encoded_text(text));
    texts.iter().all(|text| STANDARD.decode(text).is_ok())
        && 2 * readable.clone().count() >= texts.len()
        && readable.copied().any(is_telling)
}
