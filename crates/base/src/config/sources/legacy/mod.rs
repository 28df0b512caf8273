//! Translates the settings of the legacy release, by the table in `keys::legacy_keys`.
//!
//! A setting that is taken becomes a fragment of today's key, so nothing behind `config` knows its
//! legacy name. Of an ignored setting only the name is kept: its value may be a
//! password, and must not reach a message.
//!
//! This file reads one setting. `file` and `flags` find them in the file and on the command line.

use std::ffi::OsStr;

use super::fragments::{ConfigSource, NOT_UNICODE, Origin};
use crate::config::keys::key_names::{self, KeyLookup};
use crate::config::keys::legacy_keys::{LegacyKey, Mapping};
use crate::config::keys::value_types::{Raw, SettingKind};
use crate::config::legacy::NamedFile;
use crate::input::words;

pub(crate) mod file;
mod flags;

pub use self::flags::LegacyFlags;

impl ConfigSource {
    /// Adds a legacy setting from a variable or a flag.
    pub(super) fn add_legacy_text(&mut self, key: &'static LegacyKey, value: &OsStr, at: Origin) {
        match (key.mapping, value.to_str()) {
            (Mapping::Take(_) | Mapping::File(_), None) => {
                self.refuse(&at, Some(key.path.into()), NOT_UNICODE.into());
            }
            _ => self.add_legacy(key, Raw::Text(&value.to_string_lossy()), at),
        }
    }

    fn add_legacy(&mut self, key: &'static LegacyKey, raw: Raw<'_>, origin: Origin) {
        let (name, named_by) = match &origin {
            Origin::Environment(variable) => (variable.clone(), origin.to_string()),
            Origin::CommandLine(flag) => ((*flag).to_owned(), origin.to_string()),
            _ => (key.path.to_owned(), format!("{} in {origin}", key.path)),
        };
        match key.mapping {
            Mapping::Take(path) => return self.take(path, raw, origin),
            Mapping::File(standard_name) => match SettingKind::Path.read(raw, None) {
                Ok(path) => self.legacy.files.push(NamedFile {
                    standard_name,
                    path: path.value.as_str().unwrap_or_default().into(),
                    named_by,
                }),
                Err(parse_error) => {
                    let message = parse_error.message(&raw.to_string(), "a path");
                    self.refuse(&origin, Some(key.path.into()), message);
                }
            },
            Mapping::Discovery if !is_empty(raw) => {
                self.legacy.discovery.get_or_insert(named_by);
            }
            Mapping::ActorPort => {
                let port = SettingKind::Integer(1..=u16::MAX.into()).read(raw, None);
                self.legacy.actor_port = port.ok().and_then(|it| it.value.deserialize().ok());
            }
            Mapping::ControlBackend if is_mock(raw) => {
                let message = "found \"deterministic\", the legacy release's mock without Raft \
                               or storage, expected \"raft_actor\"; remove this setting to run a \
                               real node";
                self.refuse(&origin, Some(key.path.into()), message.into());
            }
            _ => {}
        }
        self.legacy.ignored.push((key, name));
    }

    /// Sets the key at `path`. Within a source, today's name overrides the legacy name, wherever
    /// the two stand: it was added later.
    fn take(&mut self, path: &str, raw: Raw<'_>, origin: Origin) {
        if let Some(KeyLookup::Key(key)) = key_names::lookup(&Vec::from_iter(path.split('.')))
            && let Some(mut fragment) = self.read(key, &key.kind, path.into(), raw, origin)
        {
            fragment.is_legacy = true;
            self.fragments.insert(0, fragment);
        }
    }
}

fn is_empty(raw: Raw<'_>) -> bool {
    match raw {
        Raw::Toml(toml_edit::Value::Array(list)) => list.is_empty(),
        _ => raw.text().is_some_and(|text| words::bare(text).is_empty()),
    }
}

fn is_mock(raw: Raw<'_>) -> bool {
    words::bare(raw.text().unwrap_or_default()).eq_ignore_ascii_case("deterministic")
}
