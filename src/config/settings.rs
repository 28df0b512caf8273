//! The validated settings: what the rest of the program is given.
//!
//! A value of these types has passed the checks of each key in [`super::keys::keys_and_defaults`]. It has
//! also passed the checks between keys, unless it comes from [`super::of_local_node`].

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error as _};

/// The maximum number of read connections. Each needs two descriptors, for the database and for its
/// WAL. The total stays far below systemd's usual hard limit of 524288 descriptors, to which the
/// process raises its own limit.
pub const MAX_POOL_SIZE: u64 = 1024;
/// The minimum number of backups to keep: a rollback needs one.
pub const MIN_KEEP_BACKUPS: u64 = 1;
/// The smallest node id: 0 is what an unset id looks like in Raft messages.
pub const MIN_NODE_ID: u64 = 1;

/// The maximum number of API connections. Each costs a descriptor, and a process is rarely allowed
/// more descriptors than this.
pub const MAX_CONNECTIONS: u64 = 1_000_000;
/// The minimum length of a token: 16 random hexadecimal digits are 64 bits,
/// too many to be guessed over a network.
pub const MIN_TOKEN: usize = 16;
/// The maximum length of a token: several times the length of a generated token.
pub const MAX_TOKEN: usize = 128;
/// The minimum length of the secret between nodes. An attacker who reaches a node can test guesses
/// offline, as fast as a computer allows. So the secret must be longer than a token: 32 random
/// hexadecimal digits are 128 bits.
pub const MIN_SECRET: usize = 32;
/// The minimum number of different characters in the secret between nodes. It refuses patterns such
/// as `abab...`. A random secret of 32 hexadecimal digits fails this check less often than once in
/// 10 million times.
pub const MIN_DISTINCT_CHARS: usize = 8;
/// The minimum and maximum of `raft.log_keep`, in bytes.
pub const LOG_KEEP: RangeInclusive<u64> = 1 << 20..=1 << 40;
/// The default of `raft.log_keep`, for programs that read no configuration.
pub const DEFAULT_LOG_KEEP: u64 = 256 << 20;
/// The range of the election timeout, in milliseconds. The minimum leaves time for one sync of the
/// disk. The maximum is a minute, because a cluster whose leader has failed accepts no writes for
/// that long.
pub const ELECTION_MS: RangeInclusive<u64> = 50..=60_000;
/// The shortest and the longest interval of heartbeats in milliseconds.
pub const HEARTBEAT_MS: RangeInclusive<u64> = 10..=20_000;
/// The range of the interval between comparisons of the members, in seconds: 0 (never) to a year.
pub const COMPARE_SECONDS: RangeInclusive<u64> = 0..=365 * 24 * 60 * 60;

/// Defines an enum whose variants have names in the configuration.
macro_rules! choice {
    (
        $(#[$doc:meta])*
        $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)+
        }

        impl $name {
            /// The names in the configuration, in the order of the variants.
            pub const NAMES: &'static [&'static str] = &[$($text,)+];

            /// The name in the configuration.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

choice! {
    /// Where the state machine lives.
    Backend {
        /// SQLite, the default.
        Sqlite = "sqlite",
        /// redb, deprecated.
        Redb = "redb",
        /// Memory: lost when the process ends.
        Memory = "memory",
    }
}

choice! {
    /// How the legacy source is kept after a migration.
    BackupKind {
        /// A reflink (shared blocks) if the file system supports it, else a hard link, else a copy.
        Auto = "auto",
        /// A file of its own: a reflink if the file system supports it, else a copy.
        Copy = "copy",
        /// A hard link. If that is not possible, the migration fails.
        Link = "link",
    }
}

choice! {
    /// How much of a migration's result is compared with its source.
    Verify {
        /// Every row.
        Full = "full",
        /// A sample spread over the whole key range.
        Sample = "sample",
    }
}

choice! {
    /// When a node that has to migrate begins to serve.
    MigrationMode {
        /// After the migration.
        Offline = "offline",
        /// At once.
        Live = "live",
    }
}

choice! {
    /// The format of the text log.
    LogFormat {
        /// The journal if standard error is connected to it, else text.
        Auto = "auto",
        /// Native journal fields.
        Journald = "journald",
        /// Lines of text on standard error.
        Text = "text",
        /// One JSON object per line on standard error.
        Json = "json",
    }
}

/// All settings of a node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Settings {
    /// The node's id and data directory.
    pub node: NodeSettings,
    /// The HTTP API.
    pub http: HttpSettings,
    /// Storage and membership.
    pub cluster: ClusterSettings,
    /// Consensus.
    pub raft: RaftSettings,
    /// What a migration at start-up does.
    pub migration: MigrationSettings,
    /// The text log.
    pub log: LogSettings,
}

impl Settings {
    /// The sections, or keys of `[log]`, in which `newer` has changes that a running node cannot
    /// apply.
    #[must_use]
    pub fn changes_that_need_a_restart(&self, newer: &Self) -> Vec<&'static str> {
        let changed = [
            ("[node]", self.node != newer.node),
            ("[http]", self.http.needs_a_restart_for(&newer.http)),
            (
                "[cluster]",
                self.cluster.needs_a_restart_for(&newer.cluster),
            ),
            ("[raft]", self.raft != newer.raft),
            (
                "[migration]",
                self.migration.needs_a_restart_for(&newer.migration),
            ),
            ("log.format", self.log.format != newer.log.format),
            ("log.file", self.log.file != newer.log.file),
        ];
        changed
            .into_iter()
            .filter(|(_, changed)| *changed)
            .map(|(name, _)| name)
            .collect()
    }
}

/// `[node]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NodeSettings {
    /// The Raft id, at least [`MIN_NODE_ID`].
    pub id: u64,
    /// The data directory; it need not exist yet.
    pub data_dir: PathBuf,
}

/// `[http]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct HttpSettings {
    /// Where the API listens; port 0 lets the kernel choose.
    pub listen: SocketAddr,
    /// Whether the API may listen without TLS or without a token on an address that other machines
    /// reach.
    pub insecure: bool,
    /// The maximum number of open connections, from 1 to [`MAX_CONNECTIONS`].
    pub max_connections: u64,
    /// The certificate's file. It is set if and only if `tls_key` is set.
    pub tls_certificate: Option<PathBuf>,
    /// The private key's file.
    pub tls_key: Option<PathBuf>,
    /// The token that requests need.
    pub token: Option<Secret>,
    /// The token that requests to `/admin` need.
    pub admin_token: Option<Secret>,
    /// Accepted like `token`, during a token rotation.
    pub second_token: Option<Secret>,
    /// Accepted like `admin_token`, during a token rotation.
    pub second_admin_token: Option<Secret>,
}

impl HttpSettings {
    /// The files of the certificate and of its key.
    #[must_use]
    pub fn tls(&self) -> Option<(&Path, &Path)> {
        self.tls_certificate.as_deref().zip(self.tls_key.as_deref())
    }

    /// Whether a running listener with these settings needs a restart to apply `newer`. If so, the
    /// listener must apply no part of `newer`. For example, `newer` may move the API to a loopback
    /// address and remove the tokens. Removing only the tokens would leave the old address
    /// unprotected.
    #[must_use]
    pub fn needs_a_restart_for(&self, newer: &Self) -> bool {
        let restart_only = |http: &Self| (http.listen, http.insecure, http.tls().is_some());
        restart_only(self) != restart_only(newer)
    }
}

/// Text that is never shown: not by `Debug`, and it has no `Display`.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// The text, for code that compares or sends it, or derives a key from it.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// `[raft]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RaftSettings {
    /// Bytes of applied entries that are kept in the Raft log.
    pub log_keep: u64,
    /// How long a leader may be silent before another is elected.
    #[serde(rename = "election_timeout_ms", deserialize_with = "milliseconds")]
    pub election_timeout: Duration,
    /// The interval between a leader's heartbeats.
    #[serde(rename = "heartbeat_ms", deserialize_with = "milliseconds")]
    pub heartbeat: Duration,
    /// How often members compare their data; zero for never.
    #[serde(rename = "compare_seconds", deserialize_with = "seconds")]
    pub compare: Duration,
}

fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_secs)
}

fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_millis)
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ClusterSettings {
    /// Where the state machine lives.
    pub storage_backend: Backend,
    /// Settings of the SQLite backend.
    pub sqlite: SqliteSettings,
    /// Where other nodes connect.
    pub peer_listen: SocketAddr,
    /// Whether a node without data waits to be added to a cluster instead of forming one.
    pub join: bool,
    /// The secret that the nodes of the cluster share.
    pub secret: Option<Secret>,
    /// Nodes that know this secret are accepted too, during a secret rotation.
    pub second_secret: Option<Secret>,
    /// This node's certificate for other nodes. It is set if and only if `tls_key` and `tls_ca` are
    /// set.
    pub tls_certificate: Option<PathBuf>,
    /// The file of the private key of `tls_certificate`.
    pub tls_key: Option<PathBuf>,
    /// The authorities that have signed the certificates of all nodes.
    pub tls_ca: Option<PathBuf>,
    /// The certificate revocation lists.
    pub tls_crl: Option<PathBuf>,
    /// The members by id; empty means this node alone.
    #[serde(default, deserialize_with = "members_by_id")]
    pub initial_members: BTreeMap<u64, InitialMember>,
}

impl ClusterSettings {
    /// The files for TLS between nodes; `None` unless certificate, key and authorities are all set.
    #[must_use]
    pub fn tls(&self) -> Option<PeerFiles> {
        Some(PeerFiles {
            certificate: self.tls_certificate.clone()?,
            key: self.tls_key.clone()?,
            ca: self.tls_ca.clone()?,
            crl: self.tls_crl.clone(),
        })
    }

    /// How the nodes authenticate each other; `None` if they do not.
    #[must_use]
    pub fn protection(&self) -> Option<Protection> {
        if let Some(files) = self.tls() {
            return Some(Protection::Certificates(files));
        }
        Some(Protection::Secret {
            own: self.secret.clone()?,
            second: self.second_secret.clone(),
        })
    }

    /// The file descriptors that the pool of read connections needs. Only SQLite has a pool. Each
    /// connection opens the database and its WAL.
    #[must_use]
    pub fn pool_descriptors(&self) -> usize {
        match self.storage_backend {
            Backend::Sqlite => 2 * self.sqlite.pool_size as usize,
            Backend::Redb | Backend::Memory => 0,
        }
    }

    /// Whether a running node needs a restart to apply `newer`. The node can load a new secret or
    /// new certificates. It cannot switch between a secret, certificates and no protection, or
    /// apply any other key of `[cluster]`.
    pub(super) fn needs_a_restart_for(&self, newer: &Self) -> bool {
        let restart_only = |cluster: &Self| {
            let kind = cluster.protection();
            let kind = kind.as_ref().map(std::mem::discriminant);
            let rest = Self {
                secret: None,
                second_secret: None,
                tls_certificate: None,
                tls_key: None,
                tls_ca: None,
                tls_crl: None,
                ..cluster.clone()
            };
            (kind, rest)
        };
        restart_only(self) != restart_only(newer)
    }
}

/// `[cluster.sqlite]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct SqliteSettings {
    /// Read connections, from 1 to [`MAX_POOL_SIZE`].
    pub pool_size: u32,
}

/// One line of `[cluster.initial_members]`. Each address is a host (name or IP address) and a port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct InitialMember {
    /// Where other nodes reach the member.
    #[serde(default)]
    pub peer: String,
    /// Where clients reach the member's API.
    #[serde(default)]
    pub http: String,
}

/// `[migration]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MigrationSettings {
    /// How the source is kept.
    pub backup: BackupKind,
    /// How many backups are kept, at least [`MIN_KEEP_BACKUPS`].
    pub keep_backups: u32,
    /// How much of a migration's result is compared with its source.
    pub verify: Verify,
    /// Whether the node serves during a migration.
    pub mode: MigrationMode,
    /// The share of the time in which a live migration copies.
    pub share_percent: u8,
}

impl MigrationSettings {
    fn needs_a_restart_for(&self, newer: &Self) -> bool {
        let share_percent = self.share_percent;
        *self
            != Self {
                share_percent,
                ..*newer
            }
    }
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct LogSettings {
    /// What is logged, as [`log_filter::parse`](super::log_filter::parse) reads it.
    pub filter: String,
    /// The format of the text log.
    pub format: LogFormat,
    /// A file to which the text log is also written.
    pub file: Option<PathBuf>,
}

fn members_by_id<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<u64, InitialMember>, D::Error> {
    let by_name = BTreeMap::<String, InitialMember>::deserialize(from)?;
    let by_id = by_name.into_iter().map(|(name, member)| {
        let id = name.parse().map_err(D::Error::custom)?;
        Ok((id, member))
    });
    by_id.collect()
}

/// How the nodes of a cluster authenticate each other. Their traffic is encrypted either way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Protection {
    /// By a secret.
    Secret {
        /// The secret that this node authenticates with.
        own: Secret,
        /// A second secret that other nodes may use instead.
        second: Option<Secret>,
    },
    /// By certificates.
    Certificates(PeerFiles),
}

/// The files for TLS between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFiles {
    /// The certificate with its chain.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The authorities that sign the certificates of nodes.
    pub ca: PathBuf,
    /// The certificate revocation lists.
    pub crl: Option<PathBuf>,
}
