//! Turns a row into a key and a value. etcd has both in base64, and Consul the value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::rows::{ImportFormat, ImportRow};
use crate::ctl::error::CtlError;
use crate::format::limits;
use crate::format::wire::api::requests::Pair;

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
            with_attributes: 0,
        }
    }

    /// Says what was left out. `is_partial` is what the file says of itself.
    pub(super) fn finish(mut self, is_partial: bool) -> Result<(), CtlError> {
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

    pub(super) fn add(&mut self, row: ImportRow) -> Result<(), CtlError> {
        let (format, place) = (self.format.or(row.marked_by).unwrap_or_default(), row.place);
        self.with_attributes += u64::from(row.has_attributes && row.marked_by.is_some());
        // etcd leaves out an empty value, and Consul's API gives null.
        let is_foreign = row.marked_by.is_some() || format != ImportFormat::Json;
        let value = match row.value {
            Some(Value::Null) if is_foreign => Ok(String::new()),
            None if is_foreign => Ok(String::new()),
            None => Err("is missing".to_owned()),
            Some(value) => text_of(value, format != ImportFormat::Json),
        };
        let reason = match (text_of(row.key, format == ImportFormat::Etcd), value) {
            (Err(reason), _) => format!("its key {reason}"),
            (Ok(key), Err(reason)) => format!("the value of {key:?} {reason}"),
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
        let skipped = format!("{place} cannot be imported: {reason}");
        (self.take)(Decoded::Skipped(skipped))
    }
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
