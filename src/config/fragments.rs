//! Fragments: one value of one key from one source, with the place where it was written. Each
//! fragment is checked alone, while its place is still known. figment then merges the fragments by
//! precedence and remembers the origin of each.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};
use toml_edit::TableLike;

use super::foreign_variables::{is_ours, is_service_link};
use super::invisible_characters::is_invisible;
use super::keys_and_defaults::{self as keys, KEYS, Key, KeyLookup};
use super::value_types::{Raw, SettingKind};
use crate::fs::names::with_suffix;

/// The maximum size of the configuration file, in bytes. It is enough for thousands of members. The
/// limit protects the memory if the operator names a device or a data file by mistake.
pub(super) const MAX_FILE: u64 = 1 << 20;
/// The variable that names the configuration file.
pub(super) const CONFIG_VARIABLE: &str = "ASPEN_CONFIG";
/// The variable in which systemd names the directory of the service's credentials.
const CREDENTIALS_DIRECTORY: &str = "CREDENTIALS_DIRECTORY";
/// The maximum number of bytes that are read from a credential's file. A valid secret is much
/// shorter.
const MAX_CREDENTIAL: u64 = 4096;
/// The path of the table of members. One environment variable can set the whole table.
const MEMBERS: &str = "cluster.initial_members";

/// The options of the command line, each value as it was typed.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Configuration file [default: $ASPEN_CONFIG, else /etc/aspen/config.toml where it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// This node's Raft id
    #[arg(long, value_name = "ID")]
    pub node_id: Option<OsString>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<OsString>,
    /// Address of the HTTP API
    #[arg(long, value_name = "IP:PORT")]
    pub http_addr: Option<OsString>,
    /// State machine: sqlite, redb (deprecated) or memory
    #[arg(long, value_name = "BACKEND")]
    pub storage_backend: Option<OsString>,
}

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
pub(super) struct Fragment {
    pub(super) key: &'static Key,
    /// The key's path. For a member's key, it has the member's id in place of `ID`.
    pub(super) path: String,
    pub(super) value: Value,
    pub(super) origin: Origin,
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
pub(super) struct ConfigSource {
    /// A later fragment overrides an earlier one.
    pub(super) fragments: Vec<Fragment>,
    pub(super) problems: Vec<ConfigProblem>,
    /// The origin of the table of members, if this source sets the whole table in one value. That
    /// table replaces the members from sources with lower precedence.
    pub(super) members_origin: Option<Origin>,
    /// Environment variables that belong to other software.
    pub(super) foreign_variables: Vec<String>,
    /// The keys of secrets whose stored credential this process has no permission to read. The
    /// service may still get these secrets from systemd.
    pub(super) unreadable_secrets: Vec<String>,
}

impl ConfigSource {
    /// The default values.
    pub(super) fn defaults() -> Self {
        let mut source = Self::default();
        for key in KEYS {
            if let Some(text) = key.default {
                source.add(key, key.path.into(), Raw::Text(text), Origin::Default);
            }
        }
        source
    }

    /// Parses the configuration file.
    pub(super) fn file(path: &Path, bytes: &[u8]) -> Self {
        let mut source = Self::default();
        if bytes.len() as u64 > MAX_FILE {
            let message = format!("found a file of more than {MAX_FILE} bytes, expected less");
            source.refuse(&locate(path, "", 0), None, message);
            return source;
        }
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => {
                let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
                let valid = std::str::from_utf8(valid).unwrap_or_default();
                let at = locate(path, valid, valid.len());
                let message = "found a byte that is not UTF-8, expected TOML";
                source.refuse(&at, None, message.into());
                return source;
            }
        };
        match toml_edit::Document::parse(text) {
            Ok(document) => {
                let place = |span: Option<Range<usize>>| {
                    locate(path, text, span.map_or(0, |span| span.start))
                };
                source.walk(&[], document.as_table(), &place);
            }
            Err(error) => {
                let start = error.span().map_or(text.len(), |span| span.start);
                let mut message = format!("not valid TOML: {}", one_line(error.message()));
                if let Some(key) = error.span().and_then(|span| text.get(span))
                    && message.ends_with("duplicate key")
                {
                    message.push_str(&format!(" {}", one_line(key)));
                }
                source.refuse(&locate(path, text, start), None, message);
            }
        }
        source
    }

    /// Reads systemd's credentials. The value of a secret key is the content of the file with the
    /// key's name, without trailing white space. Other files are ignored. If systemd passes no
    /// credentials directory, this function appends the key's name to each of `store_prefixes`, and
    /// reads the first such file that exists.
    #[allow(clippy::disallowed_methods)] // the service manager or root makes these directories
    pub(super) fn credentials(
        variables: &[(OsString, OsString)],
        store_prefixes: &[PathBuf],
    ) -> Self {
        let mut source = Self::default();
        let dir = variables
            .iter()
            .find(|(name, value)| name == CREDENTIALS_DIRECTORY && !value.is_empty());
        for key in KEYS.iter().filter(|key| key.secret) {
            let origin = Origin::Credential(key.path);
            let paths: Vec<_> = match dir {
                Some((_, dir)) => vec![Path::new(dir).join(key.path)],
                None => store_prefixes
                    .iter()
                    .map(|prefix| with_suffix(prefix, key.path))
                    .collect(),
            };
            let error_kind = |file: &io::Result<_>| file.as_ref().err().map(io::Error::kind);
            let mut files = paths.iter().map(std::fs::File::open);
            let Some(opened) = files.find(|file| error_kind(file) != Some(io::ErrorKind::NotFound))
            else {
                continue;
            };
            let mut bytes = Vec::new();
            let read = opened.and_then(|file| file.take(MAX_CREDENTIAL).read_to_end(&mut bytes));
            match read {
                Ok(_) => {
                    let text = bytes.trim_ascii_end();
                    let path: Vec<_> = key.path.split('.').collect();
                    source.add_text(&path, OsStr::from_bytes(text), origin);
                }
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && !store_prefixes.is_empty() =>
                {
                    source.unreadable_secrets.push(key.path.to_owned());
                }
                Err(error) => {
                    let message = format!("cannot be read: {error}");
                    source.refuse(&origin, Some(key.path.into()), message);
                }
            }
        }
        source
    }

    /// Reads the environment. Ignores variables that are not Aspen's. An empty value counts as
    /// unset.
    pub(super) fn environment(variables: &[(OsString, OsString)]) -> Self {
        let mut source = Self::default();
        let ours = variables
            .iter()
            .filter(|(name, value)| is_ours(name, value));
        let (foreign, mut ours): (Vec<_>, Vec<_>) =
            ours.partition(|(name, value)| is_service_link(name, value));
        let foreign = foreign
            .iter()
            .map(|(name, _)| name.to_string_lossy().into_owned());
        source.foreign_variables = foreign.collect();
        // Short names come first, because a later value overrides an earlier one and the long name
        // must win. Sorting by name as well keeps the messages in the same order each time.
        let is_short = |name: &OsStr| KEYS.iter().any(|key| key.short.is_some_and(|s| name == s));
        ours.sort_by_key(|(name, _)| (!is_short(name), name));
        for (name, value) in ours {
            let text = name.to_string_lossy();
            let shown = text.replace(is_invisible, "\u{fffd}");
            let origin = Origin::Environment(shown.clone());
            let Some(path) = name.to_str().and_then(keys::env_path) else {
                if shown != CONFIG_VARIABLE {
                    source.refuse(&origin, None, keys::unknown_env_message(&text));
                } else if value.to_str().is_none() {
                    source.refuse(&origin, None, NOT_UNICODE.into());
                }
                continue;
            };
            let path: Vec<_> = path.iter().map(String::as_str).collect();
            let next_problem = source.problems.len();
            source.add_text(&path, value, origin);
            if name == RUST_LOG
                && let Some(problem) = source.problems.get_mut(next_problem)
            {
                problem.message.push_str(RUST_LOG_HINT);
            }
        }
        source
    }

    /// Reads the options of the command line.
    pub(super) fn command_line(overrides: &Overrides) -> Self {
        let mut source = Self::default();
        let options = [
            ("--node-id", ["node", "id"], &overrides.node_id),
            ("--data-dir", ["node", "data_dir"], &overrides.data_dir),
            ("--http-addr", ["http", "listen"], &overrides.http_addr),
            (
                "--storage-backend",
                ["cluster", "storage_backend"],
                &overrides.storage_backend,
            ),
        ];
        for (option, path, value) in options {
            if let Some(value) = value {
                source.add_text(&path, value, Origin::CommandLine(option));
            }
        }
        source
    }

    /// Checks and adds a value that is given as text; `path` is the path of a key.
    pub(super) fn add_text(&mut self, path: &[&str], value: &OsStr, origin: Origin) {
        let Some(KeyLookup::Key(key)) = keys::lookup(path) else {
            return;
        };
        let Some(text) = value.to_str() else {
            return self.refuse(&origin, Some(path.join(".")), NOT_UNICODE.into());
        };
        if !matches!(key.kind, SettingKind::Members) {
            return self.check_id_and_add(key, path, Raw::Text(text), origin);
        }
        match text.parse::<toml_edit::Value>() {
            Ok(toml_edit::Value::InlineTable(table)) => {
                self.members_origin = Some(origin.clone());
                self.walk(path, &table, &|_| origin.clone());
            }
            _ => self.refuse_value(key, path.join("."), Raw::Text(text), &origin),
        }
    }

    /// Adds or refuses every item of a TOML table, recursively. Skips the table `cluster.migrated`,
    /// which holds no settings. `place` turns a position in the text into an origin.
    fn walk(
        &mut self,
        parent: &[&str],
        table: &dyn TableLike,
        place: &dyn Fn(Option<Range<usize>>) -> Origin,
    ) {
        for (name, item) in table.iter() {
            let path: Vec<&str> = parent.iter().copied().chain([name]).collect();
            let name_at = || place(table.key(name).and_then(toml_edit::Key::span));
            let value_at = || place(item.span());
            let Some(known) = keys::lookup(&path) else {
                let message = keys::unknown_key_message(&path);
                self.refuse(&name_at(), Some(toml_path(&path)), message);
                continue;
            };
            let is_members =
                matches!(known, KeyLookup::Key(key) if matches!(key.kind, SettingKind::Members));
            let is_record =
                matches!(known, KeyLookup::Key(key) if matches!(key.kind, SettingKind::Record));
            match (known, item.as_table_like(), item.as_value()) {
                (_, Some(_), _) if is_record => {}
                (KeyLookup::Section, Some(inner), _)
                    if inner.is_empty() && is_member(&path.join(".")) =>
                {
                    let message = "found a member without addresses, expected peer and http";
                    self.refuse(&name_at(), Some(toml_path(&path)), message.into());
                }
                (known, Some(inner), _) if is_members || matches!(known, KeyLookup::Section) => {
                    self.walk(&path, inner, place);
                }
                (KeyLookup::Key(key), None, Some(value)) => {
                    self.check_id_and_add(key, &path, Raw::Toml(value), value_at());
                }
                (known, _, value) => {
                    let (found, at) = match value {
                        Some(value) => (Raw::Toml(value).to_string(), value_at()),
                        None if item.is_table() => ("a table".into(), name_at()),
                        None => ("an array of tables".into(), name_at()),
                    };
                    let message = format!("found {found}, expected {}", known.expected());
                    self.refuse(&at, Some(toml_path(&path)), message);
                }
            }
        }
    }

    /// Checks the member's id, if the path has one, then calls [`Self::add`].
    fn check_id_and_add(&mut self, key: &'static Key, path: &[&str], raw: Raw<'_>, origin: Origin) {
        let ids = key
            .path
            .split('.')
            .zip(path)
            .filter(|(own, _)| *own == keys::ANY_ID);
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

    fn add(&mut self, key: &'static Key, path: String, raw: Raw<'_>, origin: Origin) {
        match key.kind.accept(raw) {
            Some(value) => self.fragments.push(Fragment {
                key,
                path,
                value,
                origin,
            }),
            None => self.refuse_value(key, path, raw, &origin),
        }
    }

    fn refuse_value(&mut self, key: &Key, path: String, raw: Raw<'_>, origin: &Origin) {
        let expected = key.kind.expected();
        let found = match key.secret {
            true => "a value that is not shown".into(),
            false => raw.to_string(),
        };
        let message = if let Some(invisible) = key.kind.invisible(raw) {
            format!("found {found}, which {invisible}; remove that, expected {expected}")
        } else if let Some(meant) = key.kind.suggestion(raw) {
            format!("found {found}, expected {expected}; did you mean \"{meant}\"?")
        } else {
            format!("found {found}, expected {expected}")
        };
        self.refuse(origin, Some(path), message);
    }

    fn refuse(&mut self, origin: &Origin, key: Option<String>, message: String) {
        let place = match origin {
            Origin::File { column, .. } => format!("{origin} column {column}"),
            _ => origin.to_string(),
        };
        self.problems.push(ConfigProblem {
            place,
            key,
            message,
        });
    }
}

/// The only variable of Aspen's configuration that other Rust programs read as well.
const RUST_LOG: &str = "RUST_LOG";
const RUST_LOG_HINT: &str =
    "; if it is meant for other programs, unset it for this program (env -u RUST_LOG)";
const NOT_UNICODE: &str = "found a value that is not Unicode, expected UTF-8";

/// Whether a path is inside the table of members.
pub(super) fn is_member(path: &str) -> bool {
    path.strip_prefix(MEMBERS)
        .is_some_and(|rest| rest.starts_with('.'))
}

/// A path as TOML writes it. The result is one line, whatever the path contains.
fn toml_path(path: &[&str]) -> String {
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

/// The line and column of a byte offset in `text`. The offset may be the end of `text`.
fn locate(path: &Path, text: &str, offset: usize) -> Origin {
    let before = text.get(..offset).unwrap_or(text);
    let before = before.strip_prefix('\u{feff}').unwrap_or(before);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Origin::File {
        path: path.to_owned(),
        line: before.matches('\n').count() + 1,
        column: before.get(line_start..).unwrap_or_default().chars().count() + 1,
    }
}

/// The parser's messages may hold line breaks; a problem is one line.
fn one_line(message: &str) -> String {
    message.split_whitespace().collect::<Vec<_>>().join(" ")
}
