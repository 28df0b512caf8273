//! Translates the settings of the legacy release, by the table in `keys::legacy_keys`.
//!
//! A setting that is taken becomes a fragment of today's key, so nothing behind `config` knows its
//! legacy name. Of an ignored setting only the name and the origin are kept: its value may be a
//! password, and must not reach a message.
//!
//! - This file reads one setting, and words the notice.
//! - `file` and `flags` find the settings in a legacy file and on the command line.
//! - `reconcile` handles what the legacy release combined by other rules.

use std::ffi::OsStr;
use std::path::PathBuf;

use super::Origin;
use super::keys::key_names::{self, KeyLookup};
use super::keys::legacy_keys::{LegacyKey, Mapping};
use super::keys::value_types::{Raw, SettingKind};
use super::sources::fragments::{ConfigSource, NOT_UNICODE};
use crate::typed::words;

pub(super) mod file;
mod flags;
mod reconcile;

pub(crate) use self::flags::LegacyFlags;

/// What the legacy settings say beyond `Settings`. None of it was compared with the disk.
#[derive(Debug, Default)]
pub(crate) struct LegacySettings {
    /// One for each setting of a path, in any source.
    pub(crate) files: Vec<NamedFile>,
    /// The name and origin of a list of peers or a ticket, unless that is empty.
    pub(crate) discovery: Option<String>,
    /// The port of the actor server, unless it is 0.
    pub(crate) actor_port: Option<u16>,
    /// Whether the configuration file is a legacy file.
    pub(super) has_file: bool,
    given: Vec<(&'static LegacyKey, Origin)>,
    /// The heartbeat interval in milliseconds, if it had to be lowered.
    lowered_heartbeat: Option<u64>,
}

/// A file of the node's data to which a legacy setting gives a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NamedFile {
    /// Its name in a data directory.
    pub(crate) standard_name: &'static str,
    pub(crate) path: PathBuf,
    /// The name and origin of the setting.
    pub(crate) named_by: String,
}

impl LegacySettings {
    /// Adds the settings of a source with higher precedence.
    pub(super) fn and(mut self, higher: Self) -> Self {
        self.files.extend(higher.files);
        self.given.extend(higher.given);
        self.discovery = higher.discovery.or(self.discovery);
        self.actor_port = higher.actor_port.or(self.actor_port);
        self
    }

    /// One line that names all legacy settings which do not take effect as they are written.
    pub(crate) fn notice(&self) -> Option<String> {
        let (mut names, mut sentences) = (Vec::new(), Vec::new());
        for (key, origin) in &self.given {
            let name = match origin {
                Origin::Environment(variable) => variable.as_str(),
                Origin::CommandLine(flag) => flag,
                _ => key.path,
            };
            if !matches!(key.mapping, Mapping::Take(_)) && !names.contains(&name) {
                names.push(name);
            }
            let advice = key.advice.map(str::to_owned);
            sentences.extend(advice.filter(|it| !sentences.contains(it)));
        }
        if !names.is_empty() {
            let names = names.join(", ");
            sentences.insert(0, format!("These legacy settings are ignored: {names}."));
        }
        sentences.extend(self.lowered_heartbeat.map(|ms| {
            format!("The heartbeat is lowered to {ms} ms, under a third of the election timeout.")
        }));
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }
}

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
        let named_by = match origin {
            Origin::File { .. } => format!("{} in {origin}", key.path),
            _ => origin.to_string(),
        };
        match key.mapping {
            Mapping::Take(path) => self.take(path, raw, origin.clone()),
            Mapping::File(standard_name) => match SettingKind::Path.read(raw, None) {
                Ok(path) => self.legacy.files.push(NamedFile {
                    standard_name,
                    path: path.value.as_str().unwrap_or_default().into(),
                    named_by,
                }),
                Err(misread) => {
                    let message = misread.message(&raw.to_string(), "a path");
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
        self.legacy.given.push((key, origin));
    }

    /// Sets the key at `path`. Within a source, today's name overrides the legacy name, wherever
    /// the two stand: it was added later.
    fn take(&mut self, path: &str, raw: Raw<'_>, origin: Origin) {
        if let Some(KeyLookup::Key(key)) = key_names::lookup(&Vec::from_iter(path.split('.'))) {
            let overriding = std::mem::take(&mut self.fragments);
            self.add(key, path.into(), raw, origin);
            self.fragments.extend(overriding);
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
