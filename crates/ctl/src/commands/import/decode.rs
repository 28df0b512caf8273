//! Turns a row into a key and a value. etcd has both in base64, and Consul the value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::rows::{ImportFormat, ImportRow};
use crate::error::CtlError;
use aspen_base::input::excerpt::excerpt;
use aspen_base::model::limits::{self, InvalidWrite};
use aspen_base::protocol::api::requests::Pair;

/// What becomes of the rows.
pub(super) enum Decoded {
    Pair(Pair),
    /// Which row cannot be imported, and why.
    Skipped(String),
    /// Something that the user should know.
    Note(String),
}

pub(super) struct RowDecoder<'a> {
    format: ImportFormat,
    prefix: &'a str,
    take: &'a mut dyn FnMut(Decoded) -> Result<(), CtlError>,
}

impl<'a> RowDecoder<'a> {
    pub(super) fn new(
        format: ImportFormat,
        prefix: &'a str,
        take: &'a mut dyn FnMut(Decoded) -> Result<(), CtlError>,
    ) -> Self {
        Self {
            format,
            prefix,
            take,
        }
    }

    /// `is_partial` is what the file says of itself.
    pub(super) fn finish(mut self, is_partial: bool) -> Result<(), CtlError> {
        if is_partial {
            self.note(
                "warning: etcd had more keys than this file holds; export them without --limit",
            )?;
        }
        Ok(())
    }

    fn note(&mut self, text: &str) -> Result<(), CtlError> {
        (self.take)(Decoded::Note(excerpt(text)))
    }

    pub(super) fn add(&mut self, mut row: ImportRow) -> Result<(), CtlError> {
        let format = self.format;
        if self.is_outside_prefix(&row.key, format) {
            return Ok(());
        }
        let place = row.place;
        let flags = row.flags.take();
        let pair = match Self::pair_of(row, format) {
            Ok(pair) => pair,
            Err(reason) => {
                let skipped = format!("{place} cannot be imported: {}", excerpt(reason));
                return (self.take)(Decoded::Skipped(skipped));
            }
        };
        if let Some(flags) = flags {
            let key = &pair.key;
            self.note(&format!(
                "warning: {key:?} is imported without its flags, {flags}"
            ))?;
        }
        (self.take)(Decoded::Pair(pair))
    }

    /// Compares bytes, so that a binary key elsewhere is no error. False for a key that cannot be read.
    fn is_outside_prefix(&self, key: &Value, format: ImportFormat) -> bool {
        match key.as_str() {
            Some(key) if format == ImportFormat::Etcd => STANDARD
                .decode(key)
                .is_ok_and(|key| !key.starts_with(self.prefix.as_bytes())),
            key => key.is_some_and(|key| !key.starts_with(self.prefix)),
        }
    }

    /// The error is why the row cannot be imported.
    fn pair_of(row: ImportRow, format: ImportFormat) -> Result<Pair, String> {
        let key = text_of(row.key, format == ImportFormat::Etcd)
            .map_err(|reason| format!("its key {reason}"))?;
        limits::check_pair(&key, "").map_err(|invalid| invalid.to_string())?;
        match (row.ttl, row.expires_by.map(excerpt)) {
            (Some(0), _) => return Err(format!("for {key:?}, {}", InvalidWrite::Ttl)),
            (None, Some(field)) => {
                return Err(format!(
                    "{key:?} has a lease, a lock or an expiry time (field {field:?}), and would become \
                     permanent; to import the key, give its row a \"ttl\" or remove that field"
                ));
            }
            _ => {}
        }
        // etcd leaves out an empty value, and Consul's API gives null.
        let is_foreign = row.marked_by.is_some() || format != ImportFormat::Json;
        let value = match row.value {
            None if let Some(field) = row.other_field => {
                Err(format!("is missing, but its row has the field {field:?}"))
            }
            Some(Value::Null) if is_foreign => Ok(String::new()),
            None if row.marked_by.unwrap_or(format) == ImportFormat::Etcd => Ok(String::new()),
            None => Err("is missing".to_owned()),
            Some(value) => text_of(value, format != ImportFormat::Json),
        };
        let value = value.map_err(|reason| format!("the value of {key:?} {reason}"))?;
        limits::check_pair(&key, &value).map_err(|invalid| invalid.to_string())?;
        Ok(Pair {
            key,
            value,
            ttl: row.ttl,
        })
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
