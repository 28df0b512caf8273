//! The table of known keys: what each may hold, and how it is described.
//!
//! This one table drives validation of the command line, the environment and the file. It also
//! drives `--check-config`, the names in the environment, and the test of the packaged template.

use super::invisible_characters::Invisible;
use super::settings::{
    Backend, BackupKind, COMPARE_SECONDS, ELECTION_MS, HEARTBEAT_MS, LOG_KEEP, LogFormat,
    MAX_CONNECTIONS, MAX_POOL_SIZE, MIN_KEEP_BACKUPS, MIN_NODE_ID, Verify,
};
pub use super::value_types::SettingKind;
use super::value_types::closest;

/// The segment of a [`Key::path`] that stands for any member's id.
pub const ANY_ID: &str = "ID";
/// The prefix of Aspen's environment variables.
pub const ENV_PREFIX: &str = "ASPEN_";
/// The separator of path segments in the name of an environment variable.
const ENV_JOINER: &str = "__";

/// One known key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its segments, joined by dots; [`ANY_ID`] stands for any member's id.
    pub path: &'static str,
    /// What it may hold.
    pub kind: SettingKind,
    /// Its description, in one line.
    pub doc: &'static str,
    /// Its default value, as text. `None` if it has none, and for `node.data_dir`, whose default
    /// is computed.
    pub default: Option<&'static str>,
    /// Its short name in the environment; the long name wins over it.
    pub short: Option<&'static str>,
    /// Whether its value must never be shown.
    pub secret: bool,
}

impl Key {
    const fn new(path: &'static str, kind: SettingKind, doc: &'static str) -> Self {
        Self {
            path,
            kind,
            doc,
            default: None,
            short: None,
            secret: false,
        }
    }

    const fn with_default(mut self, default: &'static str) -> Self {
        self.default = Some(default);
        self
    }

    const fn short(mut self, name: &'static str) -> Self {
        self.short = Some(name);
        self
    }

    const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }

    /// The long name in the environment.
    #[must_use]
    pub fn env_name(&self) -> String {
        let joined = self.path.replace('.', ENV_JOINER);
        format!("{ENV_PREFIX}{}", joined.to_ascii_uppercase())
    }

    /// If this key's path begins with `path`, the number of segments that follow. Otherwise `None`.
    fn segments_after(&self, path: &[&str]) -> Option<usize> {
        let mut own = self.path.split('.');
        path.iter()
            .all(|segment| own.next().is_some_and(|o| o == *segment || o == ANY_ID))
            .then(|| own.count())
    }
}

/// Every known key, in the order of `--check-config`.
pub static KEYS: &[Key] = &[
    Key::new(
        "node.id",
        SettingKind::Integer(MIN_NODE_ID..=u64::MAX),
        "This node's id in the cluster; it never changes.",
    )
    .with_default("1")
    .short("ASPEN_NODE_ID"),
    Key::new(
        "node.data_dir",
        SettingKind::Path,
        "The data directory; by default $STATE_DIRECTORY if that is set, else ./data/node-ID.",
    )
    .short("ASPEN_DATA_DIR"),
    Key::new(
        "http.listen",
        SettingKind::Listen,
        "The IP address and port on which the HTTP API listens.",
    )
    .with_default("127.0.0.1:8080")
    .short("ASPEN_HTTP_ADDR"),
    Key::new(
        "http.insecure",
        SettingKind::Bool,
        "Allows a non-loopback http.listen although TLS or http.token is missing.",
    )
    .with_default("false"),
    Key::new(
        "http.max_connections",
        SettingKind::Integer(1..=MAX_CONNECTIONS),
        "How many connections the API accepts at a time, from 1 to 1000000; more get 503.",
    )
    .with_default("1024"),
    Key::new(
        "http.tls_certificate",
        SettingKind::Path,
        "The certificate for TLS, with its chain, as PEM; http.tls_key is its private key.",
    ),
    Key::new(
        "http.tls_key",
        SettingKind::Path,
        "The private key of http.tls_certificate, as PEM.",
    ),
    Key::new(
        "http.token",
        SettingKind::Token,
        "The token for all paths but /, /health, /livez, /readyz and /admin; 16 to 128 characters.",
    )
    .secret(),
    Key::new(
        "http.admin_token",
        SettingKind::Token,
        "The token that /admin needs; all other requests accept it too.",
    )
    .secret(),
    Key::new(
        "http.second_token",
        SettingKind::Token,
        "Accepted like http.token, during a token rotation.",
    )
    .secret(),
    Key::new(
        "http.second_admin_token",
        SettingKind::Token,
        "Accepted like http.admin_token, during a token rotation.",
    )
    .secret(),
    Key::new(
        "cluster.storage_backend",
        SettingKind::Choice(Backend::NAMES),
        "Where the state machine lives: sqlite, redb (deprecated) or memory.",
    )
    .with_default("sqlite")
    .short("ASPEN_STORAGE_BACKEND"),
    Key::new(
        "cluster.peer_listen",
        SettingKind::Listen,
        "The IP address and port on which this node listens for other nodes.",
    )
    .with_default("127.0.0.1:7000"),
    Key::new(
        "cluster.join",
        SettingKind::Bool,
        "Whether a node without data waits to be added to a cluster instead of forming one.",
    )
    .with_default("false"),
    Key::new(
        "cluster.secret",
        SettingKind::Secret,
        "The shared secret of the cluster, 32 to 128 characters, the same on all nodes.",
    )
    .secret(),
    Key::new(
        "cluster.second_secret",
        SettingKind::Secret,
        "Nodes with this secret are accepted too, during a secret rotation.",
    )
    .secret(),
    Key::new(
        "cluster.tls_certificate",
        SettingKind::Path,
        "The certificate shown to peers, with its chain, as PEM; must be valid for node-ID.aspen.",
    ),
    Key::new(
        "cluster.tls_key",
        SettingKind::Path,
        "The private key of cluster.tls_certificate, as PEM.",
    ),
    Key::new(
        "cluster.tls_ca",
        SettingKind::Path,
        "The certificate authorities that signed the nodes' certificates, as PEM.",
    ),
    Key::new(
        "cluster.tls_crl",
        SettingKind::Path,
        "Certificate revocation lists, at most one for each authority, as PEM.",
    ),
    Key::new(
        "cluster.sqlite.pool_size",
        SettingKind::Integer(1..=MAX_POOL_SIZE),
        "How many SQLite connections serve reads, from 1 to 1024.",
    )
    .with_default("10"),
    Key::new(
        "cluster.initial_members",
        SettingKind::Members,
        "The first members of a new cluster. If none are listed, this node is the only one.",
    ),
    Key::new(
        "cluster.initial_members.ID.peer",
        SettingKind::Address,
        "The host and port at which other nodes reach this member.",
    ),
    Key::new(
        "cluster.initial_members.ID.http",
        SettingKind::Address,
        "The host and port at which clients reach this member's API.",
    ),
    Key::new(
        "cluster.migrated",
        SettingKind::Record,
        "What a migration at start-up has done; written by aspen-node.",
    ),
    Key::new(
        "raft.log_keep",
        SettingKind::Bytes(LOG_KEEP),
        "How many bytes of applied entries the Raft log keeps, so a slow peer needs no snapshot.",
    )
    .with_default("256MiB"),
    Key::new(
        "raft.election_timeout_ms",
        SettingKind::Integer(ELECTION_MS),
        "How long a leader may be silent before another is elected, from 50 to 60000 ms.",
    )
    .with_default("1000"),
    Key::new(
        "raft.heartbeat_ms",
        SettingKind::Integer(HEARTBEAT_MS),
        "Time between heartbeats in ms; under 1/3 of the election timeout, raised to 15% if lower.",
    )
    .with_default("150"),
    Key::new(
        "raft.compare_seconds",
        SettingKind::Integer(COMPARE_SECONDS),
        "Seconds between comparisons of the members' data, which read all of it. 0 means never.",
    )
    .with_default("86400"),
    Key::new(
        "migration.backup",
        SettingKind::Choice(BackupKind::NAMES),
        "How the legacy database is kept: auto (shared blocks, else a hard link, else a copy), copy, or link.",
    )
    .with_default("auto"),
    Key::new(
        "migration.keep_backups",
        SettingKind::Integer(MIN_KEEP_BACKUPS..=u32::MAX as u64),
        "How many backups are kept; backups of the last 7 days are always kept.",
    )
    .with_default("3"),
    Key::new(
        "migration.verify",
        SettingKind::Choice(Verify::NAMES),
        "How much of a migration is compared with its source: full, or sample.",
    )
    .with_default("full"),
    Key::new(
        "log.filter",
        SettingKind::Filter,
        "What is logged: a level, or levels by module such as \"info,aspen=debug\".",
    )
    .with_default("info")
    .short("RUST_LOG"),
    Key::new(
        "log.format",
        SettingKind::Choice(LogFormat::NAMES),
        "The log format: auto (the journal if connected to it, else text), journald, text, json.",
    )
    .with_default("auto"),
    Key::new(
        "log.file",
        SettingKind::Path,
        "A file to which the text log is also written.",
    ),
];

/// The result of looking up a path.
pub(super) enum KeyLookup {
    /// A key with a value.
    Key(&'static Key),
    /// A table that contains keys or further tables.
    Section,
}

impl KeyLookup {
    /// Describes the valid content, in words that follow "expected".
    pub(super) fn expected(&self) -> String {
        match self {
            Self::Key(key) => key.kind.expected(),
            Self::Section => "a table".into(),
        }
    }
}

/// Finds the key or section at `path`.
pub(super) fn lookup(path: &[&str]) -> Option<KeyLookup> {
    if let Some(key) = KEYS.iter().find(|key| key.segments_after(path) == Some(0)) {
        return Some(KeyLookup::Key(key));
    }
    let section = KEYS.iter().any(|key| key.segments_after(path).is_some());
    section.then_some(KeyLookup::Section)
}

/// The message for an unknown path. It suggests the most similar known name, or else lists the
/// known names in the same table.
pub(super) fn unknown_key_message(path: &[&str]) -> String {
    let sections = KEYS.iter().flat_map(|key| {
        let dots = key.path.match_indices('.');
        dots.map(|(at, _)| &key.path[..at])
    });
    let names = KEYS.iter().map(|key| key.path).chain(sections);
    if let Some(meant) = closest(&path.join("."), names) {
        return format!("unknown key, did you mean {meant}?");
    }
    let parent = path.get(..path.len().saturating_sub(1)).unwrap_or_default();
    let mut known: Vec<&str> = Vec::new();
    for key in KEYS
        .iter()
        .filter(|key| key.segments_after(parent) > Some(0))
    {
        let name = key.path.split('.').nth(parent.len()).unwrap_or_default();
        if !known.contains(&name) {
            known.push(name);
        }
    }
    format!("unknown key, expected one of {}", known.join(", "))
}

/// The path segments of the key that an environment variable sets. `None` if the name has lower
/// case letters, or is not that of a key that can be set.
pub(super) fn env_path(name: &str) -> Option<Vec<String>> {
    if let Some(key) = KEYS.iter().find(|key| key.short == Some(name)) {
        return Some(key.path.split('.').map(str::to_owned).collect());
    }
    let rest = name.strip_prefix(ENV_PREFIX)?;
    if rest.chars().any(|c| c.is_ascii_lowercase()) {
        return None;
    }
    let path: Vec<_> = rest
        .split(ENV_JOINER)
        .map(str::to_ascii_lowercase)
        .collect();
    let segments: Vec<_> = path.iter().map(String::as_str).collect();
    match lookup(&segments) {
        Some(KeyLookup::Key(key)) if !matches!(key.kind, SettingKind::Record) => Some(path),
        _ => None,
    }
}

/// Names that other programs use, each with Aspen's name for that setting.
const NAMES_IN_OTHER_PROGRAMS: [(&str, &str); 3] = [
    ("LOG_LEVEL", "LOG__FILTER"),
    ("LISTEN", "HTTP__LISTEN"),
    ("PORT", "HTTP__LISTEN"),
];

/// The message for an unknown environment variable.
pub(super) fn unknown_env_message(name: &str) -> String {
    if let Some(invisible) = Invisible::find(name) {
        return format!("unknown name, which {invisible}; remove that");
    }
    let settable = || {
        KEYS.iter()
            .filter(|key| !matches!(key.kind, SettingKind::Record))
    };
    let short = settable().filter_map(|key| key.short.map(str::to_owned));
    let names = settable().map(Key::env_name).chain(short);
    // Compare without the prefix: all names share it, so it says nothing about similarity.
    let names: Vec<_> = names
        .chain(["ASPEN_CONFIG".into()])
        .filter_map(|name| name.strip_prefix(ENV_PREFIX).map(str::to_owned))
        .collect();
    let word = name.to_ascii_uppercase();
    let word = word.strip_prefix(ENV_PREFIX).unwrap_or(&word);
    let usual = NAMES_IN_OTHER_PROGRAMS
        .iter()
        .find(|(usual, _)| *usual == word);
    // The operator may have omitted the table's name.
    let with_table_name = || {
        names
            .iter()
            .find(|name| name.ends_with(&format!("{ENV_JOINER}{word}")))
    };
    let meant = usual
        .map(|(_, meant)| *meant)
        .or_else(|| with_table_name().map(String::as_str));
    match meant.or_else(|| closest(word, names.iter().map(String::as_str))) {
        Some(meant) => format!("unknown name, did you mean {ENV_PREFIX}{meant}?"),
        None => format!(
            "unknown name, expected {ENV_PREFIX} and a key's path joined by {ENV_JOINER}, \
             such as ASPEN_CLUSTER__SQLITE__POOL_SIZE"
        ),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::super::value_types::Raw;
    use super::*;

    #[test]
    fn every_default_is_a_value_of_its_own_kind() {
        for key in KEYS {
            if let Some(default) = key.default {
                assert!(
                    key.kind.accept(Raw::Text(default)).is_some(),
                    "{}",
                    key.path
                );
            }
        }
    }

    #[test]
    fn every_name_in_the_environment_leads_back_to_its_key() {
        for key in KEYS
            .iter()
            .filter(|key| !matches!(key.kind, SettingKind::Record))
        {
            for name in key
                .short
                .into_iter()
                .map(str::to_owned)
                .chain([key.env_name()])
            {
                let path = env_path(&name.replace("__ID__", "__7__"))
                    .expect(&name)
                    .join(".");
                assert_eq!(path.replace(".7.", ".ID."), key.path);
            }
        }
    }

    #[test]
    fn names_are_suggested_only_when_they_are_alike() {
        assert!(
            unknown_key_message(&["cluster", "storage_backnd"])
                .contains("did you mean cluster.storage_backend?")
        );
        assert!(
            unknown_key_message(&["pool_size"]).contains("did you mean cluster.sqlite.pool_size?")
        );
        assert!(unknown_key_message(&["clutser"]).contains("did you mean cluster?"));
        assert_eq!(
            unknown_key_message(&["xyz"]),
            "unknown key, expected one of node, http, cluster, raft, migration, log"
        );
        assert_eq!(
            unknown_key_message(&["migration", "qqqqqqqqqqq"]),
            "unknown key, expected one of backup, keep_backups, verify"
        );
        for (name, meant) in [
            ("ASPEN_DATADIR", "ASPEN_DATA_DIR"),
            ("ASPEN_TOKEN", "ASPEN_HTTP__TOKEN"),
            ("ASPEN_LOG_LEVEL", "ASPEN_LOG__FILTER"),
        ] {
            let about = unknown_env_message(name);
            assert!(about.contains(&format!("did you mean {meant}?")), "{about}");
        }
        assert!(
            unknown_env_message("ASPEN_QQQQQQQQQQQQQQQQ")
                .contains("expected ASPEN_ and a key's path")
        );
    }
}
