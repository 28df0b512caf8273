//! The table of known keys: what each may hold, and how it is described.
//!
//! This one table drives validation of the command line, the environment and the file. It also
//! drives `--check-config` and the names in the environment. The manual's table and the packaged
//! file are generated from it (`just generate`).

use std::time::Duration;

pub use super::value_types::SettingKind;
use crate::config::values::{
    Backend, BackupKind, COMPARE_SECONDS, ELECTION_MS, HEARTBEAT_MS, LOG_KEEP, LogFormat,
    MAX_CONNECTIONS, MAX_POOL_SIZE, MIN_KEEP_BACKUPS, MIN_NODE_ID, MigrationMode, Verify,
};

/// The segment of a [`Key::path`] that stands for any member's id.
pub const ANY_ID: &str = "ID";
/// The prefix of Aspen's environment variables.
pub(crate) const ENV_PREFIX: &str = "ASPEN_";
/// The separator of path segments in the name of an environment variable.
pub(super) const ENV_JOINER: &str = "__";
/// Appended to a secret's key, it makes the key of a file that holds the secret.
pub(crate) const FILE_SUFFIX: &str = "_file";

/// One known key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its segments, joined by dots; [`ANY_ID`] stands for any member's id.
    pub path: &'static str,
    /// What it may hold.
    pub kind: SettingKind,
    /// Its description, in one line.
    pub doc: &'static str,
    /// What the manual and the packaged file add to the description, as Markdown.
    pub more: &'static str,
    /// The value that the packaged file shows, if the key has no default.
    pub example: Option<&'static str>,
    /// Its default value, as text. `None` if it has none, or if the default depends on another
    /// key, as that of `node.data_dir` does.
    pub default: Option<&'static str>,
    /// Its short name in the environment; the long name wins over it.
    pub short: Option<&'static str>,
    /// Whether its value must never be shown.
    pub secret: bool,
}

impl Key {
    pub(crate) const fn new(path: &'static str, kind: SettingKind, doc: &'static str) -> Self {
        Self {
            path,
            kind,
            doc,
            more: "",
            example: None,
            default: None,
            short: None,
            secret: false,
        }
    }

    const fn with_default(mut self, default: &'static str) -> Self {
        self.default = Some(default);
        self
    }

    const fn more(mut self, more: &'static str) -> Self {
        self.more = more;
        self
    }

    const fn example(mut self, example: &'static str) -> Self {
        self.example = Some(example);
        self
    }

    const fn short(mut self, name: &'static str) -> Self {
        self.short = Some(name);
        self
    }

    pub(crate) const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }

    /// The long name in the environment.
    #[must_use]
    pub fn env_name(&self) -> String {
        let joined = self.path.replace('.', ENV_JOINER);
        format!("{ENV_PREFIX}{}", joined.to_ascii_uppercase())
    }

    /// The unit of a key that holds a duration. Its name ends in that unit.
    pub(crate) fn unit(&self) -> Option<Duration> {
        match self.path.rsplit_once('_')?.1 {
            "ms" => Some(Duration::from_millis(1)),
            "seconds" => Some(Duration::from_secs(1)),
            _ => None,
        }
    }

    /// If this key's path begins with `path`, the number of segments that follow. Otherwise `None`.
    pub(super) fn segments_after(&self, path: &[&str]) -> Option<usize> {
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
    .example("/var/lib/aspen")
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
    .more("See [Requests without a token](../operate/security.md#requests-without-a-token).")
    .with_default("false"),
    Key::new(
        "http.open_keys",
        SettingKind::Bool,
        "Lets anyone list, watch and change keys without a token, unless http.token or a client is set.",
    )
    .with_default("false"),
    Key::new(
        "http.max_connections",
        SettingKind::Integer(1..=MAX_CONNECTIONS),
        "How many connections the API accepts at a time, from 1 to 1000000; more get 503.",
    )
    .more("Watchers may take half of them. Keep it below the service's `LimitNOFILE=`.")
    .with_default("2048"),
    Key::new(
        "http.tls_certificate",
        SettingKind::Path,
        "The certificate for TLS, with its chain, as PEM; http.tls_key is its private key.",
    )
    .more("See [Opening the API to other machines](../operate/security.md#opening-the-api-to-other-machines).")
    .example("/etc/aspen-tls/tls.crt"),
    Key::new(
        "http.tls_key",
        SettingKind::Path,
        "The private key of http.tls_certificate, as PEM.",
    )
    .example("/etc/aspen-tls/tls.key"),
    Key::new(
        "http.token",
        SettingKind::Token,
        "The token for all paths but /, /health, /livez, /readyz and /admin; 16 to 128 characters.",
    )
    .secret(),
    Key::new(
        "http.admin_token",
        SettingKind::Token,
        "The token that /admin needs. All other requests accept it too, and it closes the keys.",
    )
    .secret(),
    Key::new(
        "http.second_token",
        SettingKind::Token,
        "Accepted like http.token, during a token rotation.",
    )
    .more("See [Rotating the token](../operate/security.md#rotating-the-token).")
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
    .more("With sqlite, data found in redb is migrated at the next start: backed up, copied, verified.")
    .with_default("sqlite")
    .short("ASPEN_STORAGE_BACKEND"),
    Key::new(
        "cluster.peer_listen",
        SettingKind::Listen,
        "The IP address and port on which this node listens for other nodes.",
    )
    .more("A single node listens only if this key, a secret, certificates or members are set.")
    .with_default("127.0.0.1:7000"),
    Key::new(
        "cluster.join",
        SettingKind::Bool,
        "Whether a node without data waits to be added to a cluster instead of forming one.",
    )
    .more("`aspenctl members add` on a member [adds it](../operate/members.md#adding-a-node). Leave this set afterwards.")
    .with_default("false"),
    Key::new(
        "cluster.secret",
        SettingKind::Secret,
        "The shared secret of the cluster, 32 to 128 characters, the same on all nodes.",
    )
    .more("See [Traffic between the nodes](../operate/security.md#traffic-between-the-nodes).")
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
    )
    .more("[Certificates](../operate/security.md#peer-certificates) take the place of a secret.")
    .example("/etc/aspen-tls/peer.crt"),
    Key::new(
        "cluster.tls_key",
        SettingKind::Path,
        "The private key of cluster.tls_certificate, as PEM.",
    )
    .example("/etc/aspen-tls/peer.key"),
    Key::new(
        "cluster.tls_ca",
        SettingKind::Path,
        "The certificate authorities that signed the nodes' certificates, as PEM.",
    )
    .example("/etc/aspen-tls/peer-ca.crt"),
    Key::new(
        "cluster.tls_crl",
        SettingKind::Path,
        "Certificate revocation lists, at most one for each authority, as PEM.",
    )
    .example("/etc/aspen-tls/peer-ca.crl"),
    Key::new(
        "cluster.sqlite.pool_size",
        SettingKind::Integer(1..=MAX_POOL_SIZE),
        "How many SQLite connections serve reads, from 1 to 1024.",
    )
    .more("Each needs two of the files that `LimitNOFILE=` allows; clients cannot take these.")
    .with_default("10"),
    Key::new(
        "cluster.initial_members",
        SettingKind::Members,
        "The first members of a new cluster. If none are listed, this node is the only one.",
    )
    .more("Once the cluster has formed, only their addresses count."),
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
    )
    .more("A setting in this table is refused."),
    Key::new(
        "raft.log_keep",
        SettingKind::Bytes(LOG_KEEP),
        "How many bytes of applied entries the Raft log keeps, so a slow peer needs no snapshot.",
    )
    .more("From 1MiB to 1TiB. Four times as much stays while a member gets a snapshot, and \
         [less on a small disk](../operate/disk-space.md#how-much-space-a-node-needs). A single node \
         also keeps [what a repair needs](../operate/backup.md#making-sure-that-a-repair-is-possible).")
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
        "Seconds between comparisons of the members, which read all data. 0 means never.",
    )
    .more("See [When members differ](../operate/troubleshooting.md#when-members-differ).")
    .with_default("86400"),
    Key::new(
        "raft.scrub_seconds",
        SettingKind::Integer(COMPARE_SECONDS),
        "Seconds between scrubs of this node's data; by default raft.compare_seconds. 0 means never.",
    )
    .more("A comparison counts as a scrub. See [Checking for corruption](../operate/disaster-recovery.md#checking-for-corruption).")
    .example("86400"),
    Key::new(
        "migration.mode",
        SettingKind::Choice(MigrationMode::NAMES),
        "When a node that has to migrate serves: offline (afterwards), or live (at once).",
    )
    .more("See [Live migration](../migrate/live-migration.md).")
    .with_default("offline"),
    Key::new(
        "migration.share_percent",
        SettingKind::Integer(5..=100),
        "The share of the time in which a live migration checks, copies and verifies.",
    )
    .more("From 5 to 100. Less leaves more to the clients, and takes longer. A reload applies it.")
    .with_default("50"),
    Key::new(
        "migration.backup",
        SettingKind::Choice(BackupKind::NAMES),
        "How the legacy database is kept: auto (shared blocks, else a hard link, else a copy), copy, or link.",
    )
    .more("See [Migration backups](../migrate/how-it-works.md#migration-backups).")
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
        "Has no effect: with full and with sample, every row of a copy is compared with its source.",
    )
    .with_default("full"),
    Key::new(
        "log.filter",
        SettingKind::Filter,
        "What is logged: a level, or levels by module such as \"info,aspen=debug\".",
    )
    .more("Without a level of its own, the rest is logged at info.")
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
    )
    .more("It may be `/dev/stdout`.")
    .example("/var/log/aspen/node.log"),
];
