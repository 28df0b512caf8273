//! Fragments: one value of one key from one source, with the place where it was written. Each
//! fragment is checked alone, while its place is still known. figment then merges the fragments by
//! precedence and remembers the origin of each.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};
use toml_edit::TableLike;

use crate::config::keys::key_names::{self, KeyLookup};
use crate::config::keys::keys_and_defaults::{ANY_ID, FILE_SUFFIX, KEYS, Key};
use crate::config::keys::value_types::{Diagnostic, Raw, Reading, SettingKind};
use crate::config::legacy::LegacySettings;
use crate::input::words::{self, ParseError};

/// The path of the table of members. One environment variable can set the whole table.
const MEMBERS: &str = "cluster.initial_members";
/// The keys that any release has written into `[cluster.migrated]`.
pub(crate) const RECORD_KEYS: [&str; 8] = [
    "from",
    "to",
    "at",
    "fingerprint",
    "keys",
    "last_applied",
    "backup",
    "version",
];
pub(super) const NOT_UNICODE: &str = "found a value that is not Unicode, expected UTF-8";

/// Where a value comes from. `Display` gives the text for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// No source sets the value.
    Default,
    /// The configuration file.
    File {
        /// The file, as it was named.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The column in characters, from 1.
        column: usize,
    },
    /// The name of a credential: a file that systemd gives the service.
    Credential(&'static str),
    /// A variable of the environment.
    Environment(String),
    /// An option of the command line.
    CommandLine(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => write!(f, "default"),
            Self::File { path, line, .. } => write!(f, "file {} line {line}", path.display()),
            Self::Credential(name) => write!(f, "credential {name}"),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::CommandLine(option) => write!(f, "command line {option}"),
        }
    }
}

/// One thing that is wrong with the configuration.
///
/// Displayed as place, key, what was found and what was expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Where the problem is: for example, a line of the file, a credential, a variable or an
    /// option.
    pub place: String,
    /// `None` if the problem is not about one key: for example, a file that is not valid TOML, or
    /// an unknown variable.
    pub key: Option<String>,
    /// What was found and what was expected.
    pub message: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.place)?;
        if let Some(key) = &self.key {
            write!(f, "{key}: ")?;
        }
        write!(f, "{}", self.message)
    }
}

/// One value of one key from one source.
#[derive(Clone, Debug)]
pub(crate) struct Fragment {
    pub(crate) key: &'static Key,
    /// The key's path. For a member's key, it has the member's id in place of `ID`.
    pub(crate) path: String,
    pub(crate) value: Value,
    pub(crate) origin: Origin,
    pub(crate) diagnostic: Option<Diagnostic>,
    /// Whether it was given under a name that only the legacy release had.
    pub(crate) is_legacy: bool,
}

impl Fragment {
    /// A problem with this value, which counts if the value takes effect.
    pub(crate) fn refusal(&self) -> Option<ConfigProblem> {
        let Some(Diagnostic::Refusal(cause)) = &self.diagnostic else {
            return None;
        };
        let found = Raw::Text(self.value.as_str()?).to_string();
        let expected = "the path written out. If this is its real name, create it first";
        let message = ParseError::Because(cause.clone()).message(&found, expected);
        Some(problem(&self.origin, Some(self.path.clone()), message))
    }
}

impl Provider for Fragment {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin.to_string())
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        match figment::util::nest(&self.path, self.value.clone()) {
            Value::Dict(_, dict) => Ok(Profile::Default.collect(dict)),
            _ => Ok(Map::new()),
        }
    }
}

/// The values and problems of one source.
#[derive(Debug, Default)]
pub(crate) struct ConfigSource {
    /// A later fragment overrides an earlier one.
    pub(crate) fragments: Vec<Fragment>,
    pub(crate) problems: Vec<ConfigProblem>,
    /// The origin of the table of members, if this source sets the whole table in one value. That
    /// table replaces the members from sources with lower precedence.
    pub(crate) members_origin: Option<Origin>,
    /// Environment variables that belong to other software.
    pub(crate) foreign_variables: Vec<String>,
    /// The keys of secrets whose stored credential this process has no permission to read. The
    /// service may still get these secrets from systemd.
    pub(crate) unreadable_secrets: Vec<String>,
    /// The paths of files that hold secrets, until they are read.
    pub(crate) secret_files: Vec<Fragment>,
    /// The files from which secrets were read.
    pub(crate) files_with_secrets: BTreeSet<PathBuf>,
    pub(crate) legacy: LegacySettings,
}

impl ConfigSource {
    /// The default values.
    pub(crate) fn defaults() -> Self {
        let mut source = Self::default();
        for key in KEYS {
            if let Some(text) = key.default {
                source.add(key, key.path.into(), Raw::Text(text), Origin::Default);
            }
        }
        source
    }

    /// Checks and adds a value that is given as text; `path` is the path of a key.
    pub(super) fn add_text(&mut self, path: &[&str], value: &OsStr, origin: Origin) {
        let Some(text) = value.to_str() else {
            return self.refuse(&origin, Some(path.join(".")), NOT_UNICODE.into());
        };
        let key = match key_names::lookup(path) {
            Some(KeyLookup::Key(key)) => key,
            Some(KeyLookup::FileOf(key)) => {
                return self.add_file(key, key.path, Raw::Text(text), origin);
            }
            _ => return,
        };
        if !matches!(key.kind, SettingKind::Members) {
            return self.check_id_and_add(key, path, Raw::Text(text), origin);
        }
        let text = words::bare(text);
        match text.parse::<toml_edit::Value>() {
            Ok(toml_edit::Value::InlineTable(table)) => {
                self.members_origin = Some(origin.clone());
                self.walk(path, &table, text, &|_| origin.clone());
            }
            _ => self.add(key, path.join("."), Raw::Text(text), origin),
        }
    }

    /// Adds or refuses every item of a TOML table, recursively. The table `cluster.migrated` holds
    /// no settings. `place` turns a position in `text` into an origin.
    pub(super) fn walk(
        &mut self,
        parent: &[&str],
        table: &dyn TableLike,
        text: &str,
        place: &dyn Fn(Option<Range<usize>>) -> Origin,
    ) {
        for (name, item) in table.iter() {
            let spelt = words::name(name);
            let spelt = if spelt.is_empty() { name } else { &spelt };
            let path: Vec<&str> = parent.iter().copied().chain([spelt]).collect();
            let name_at = || place(table.key(name).and_then(toml_edit::Key::span));
            if path == ["http", "clients"] {
                self.add_clients(item, &name_at(), place);
                continue;
            }
            let value_at = || place(item.span());
            let raw = item.as_value().map(|value| {
                if value.is_float() {
                    Raw::Float(value.span().and_then(|at| text.get(at)).unwrap_or_default())
                } else {
                    Raw::Toml(value)
                }
            });
            let Some(known) = key_names::lookup(&path) else {
                if self.add_unknown(&path, item, raw, name_at())
                    && let Some(inner) = item.as_table_like()
                {
                    self.walk(&path, inner, text, place);
                }
                continue;
            };
            let is_members =
                matches!(known, KeyLookup::Key(key) if matches!(key.kind, SettingKind::Members));
            let is_record =
                matches!(known, KeyLookup::Key(key) if matches!(key.kind, SettingKind::Record));
            match (known, item.as_table_like(), raw) {
                (_, Some(record), _) if is_record => self.check_record(record, place),
                (KeyLookup::Section, Some(inner), _)
                    if inner.is_empty() && is_member(&path.join(".")) =>
                {
                    let message = "found a member without addresses, expected peer and http";
                    self.refuse(&name_at(), Some(toml_path(&path)), message.into());
                }
                (known, Some(inner), _) if is_members || matches!(known, KeyLookup::Section) => {
                    self.walk(&path, inner, text, place);
                }
                (KeyLookup::Key(key), None, Some(raw)) => {
                    self.check_id_and_add(key, &path, raw, value_at());
                }
                (KeyLookup::FileOf(key), None, Some(raw)) => {
                    self.add_file(key, key.path, raw, value_at())
                }
                (known, _, raw) => {
                    let (found, at) = match raw {
                        Some(raw) => (raw.to_string(), value_at()),
                        None if item.is_table() => ("a table".into(), name_at()),
                        None => ("an array of tables".into(), name_at()),
                    };
                    let message = format!("found {found}, expected {}", known.expected());
                    self.refuse(&at, Some(toml_path(&path)), message);
                }
            }
        }
    }

    /// Refuses settings in `[cluster.migrated]`. Releases up to 0.2.0 wrote that table at the end of
    /// the file, where it captures the lines that an operator appends.
    fn check_record(
        &mut self,
        record: &dyn TableLike,
        place: &dyn Fn(Option<Range<usize>>) -> Origin,
    ) {
        for (name, item) in record.iter() {
            if !RECORD_KEYS.contains(&name) || item.is_table_like() {
                let at = place(record.key(name).and_then(toml_edit::Key::span));
                let message = "found a key in the node's note of a migration, where it has no \
                               effect; expected it above [cluster.migrated], in its own table";
                let path = toml_path(&["cluster", "migrated", name]);
                self.refuse(&at, Some(path), message.into());
            }
        }
    }

    /// Checks the member's id, if the path has one, then calls [`Self::add`].
    fn check_id_and_add(&mut self, key: &'static Key, path: &[&str], raw: Raw<'_>, origin: Origin) {
        let ids = key
            .path
            .split('.')
            .zip(path)
            .filter(|(own, _)| *own == ANY_ID);
        for (_, id) in ids {
            // Each id has one valid spelling, so that 1 and 01 are not two members.
            if !id
                .parse::<u64>()
                .is_ok_and(|n| n > 0 && n.to_string() == **id)
            {
                let message =
                    format!("found the member id {id:?}, expected an integer of at least 1");
                return self.refuse(&origin, Some(toml_path(path)), message);
            }
        }
        self.add(key, path.join("."), raw, origin);
    }

    pub(crate) fn add(&mut self, key: &'static Key, path: String, raw: Raw<'_>, origin: Origin) {
        let read = self.read(key, &key.kind, path, raw, origin);
        self.fragments.extend(read);
    }

    /// Notes the file that holds the secret at `path`.
    pub(super) fn add_file(&mut self, key: &'static Key, path: &str, raw: Raw<'_>, origin: Origin) {
        let path = format!("{path}{FILE_SUFFIX}");
        let read = self.read(key, &SettingKind::Path, path, raw, origin);
        self.secret_files.extend(read);
    }

    /// The fragment, unless `raw` is refused as a value of `kind`.
    pub(super) fn read(
        &mut self,
        key: &'static Key,
        kind: &SettingKind,
        path: String,
        raw: Raw<'_>,
        origin: Origin,
    ) -> Option<Fragment> {
        let parse_error = match kind.read(raw, key.unit()) {
            Ok(Reading { value, diagnostic }) => {
                let is_variable = matches!(origin, Origin::Environment(_));
                let diagnostic =
                    diagnostic.or_else(|| kind.joined_comment(&value).filter(|_| is_variable));
                return Some(Fragment {
                    key,
                    path,
                    value,
                    origin,
                    diagnostic,
                    is_legacy: false,
                });
            }
            Err(parse_error) => parse_error,
        };
        let found = if key.secret {
            "a value that is not shown".into()
        } else {
            raw.to_string()
        };
        let mut message = parse_error.message(&found, &kind.expected());
        if let Some(meant) = kind.suggestion(raw) {
            message.push_str(&format!("; did you mean \"{meant}\"?"));
        }
        self.refuse(&origin, Some(path), message);
        None
    }

    pub(super) fn refuse(&mut self, origin: &Origin, key: Option<String>, message: String) {
        self.problems.push(problem(origin, key, message));
    }
}

fn problem(origin: &Origin, key: Option<String>, message: String) -> ConfigProblem {
    let place = match origin {
        Origin::File { column, .. } => format!("{origin} column {column}"),
        _ => origin.to_string(),
    };
    ConfigProblem {
        place,
        key,
        message,
    }
}

/// The fragments of `given` that no later one overrides.
pub(crate) fn effective(given: &[Fragment]) -> impl Iterator<Item = &Fragment> {
    let last = BTreeMap::from_iter(given.iter().enumerate().map(|(at, it)| (&it.path, at)));
    let is_last = move |(at, fragment): &(usize, &Fragment)| last[&fragment.path] == *at;
    given.iter().enumerate().filter(is_last).map(|(_, it)| it)
}

/// Whether a path is inside the table of members.
pub(crate) fn is_member(path: &str) -> bool {
    path.strip_prefix(MEMBERS)
        .is_some_and(|rest| rest.starts_with('.'))
}

/// A path as TOML writes it. The result is one line, whatever the path contains.
pub(super) fn toml_path(path: &[&str]) -> String {
    let bare = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let segments = path.iter().map(|segment| {
        if segment.chars().all(bare) && !segment.is_empty() {
            (*segment).to_owned()
        } else {
            format!("{segment:?}")
        }
    });
    segments.collect::<Vec<_>>().join(".")
}
