//! The validated settings that the node runs on, with a struct for each section of the file.
//!
//! A value of these types has passed the checks of each key in [`super::keys_and_defaults`]. It has
//! also passed the checks between keys, unless it was loaded for a client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error as _};

use super::values::{
    Backend, BackupKind, LogFormat, MigrationMode, PeerFiles, Protection, Secret, Verify,
};

/// All settings of a node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Settings {
    /// The node's id and data directory.
    pub node: NodeSection,
    /// The HTTP API.
    pub http: HttpSection,
    /// Storage and membership.
    pub cluster: ClusterSection,
    /// Consensus.
    pub raft: RaftSection,
    /// What a migration at start-up does.
    pub migration: MigrationSection,
    /// The text log.
    pub log: LogSection,
}

impl Settings {
    /// The sections, or keys of `[log]`, in which `newer` has changes that a running node cannot
    /// apply.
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
pub struct NodeSection {
    /// The Raft id, at least `MIN_NODE_ID`.
    pub id: u64,
    /// The data directory; it need not exist yet.
    pub data_dir: PathBuf,
}

/// `[http]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct HttpSection {
    /// Where the API listens; port 0 lets the kernel choose.
    pub listen: SocketAddr,
    /// Whether the API may listen without TLS or without a token on an address that other machines
    /// reach.
    pub insecure: bool,
    /// Whether requests without a token may use all routes for keys, unless a token for keys is set.
    #[serde(default)]
    pub open_keys: bool,
    /// The maximum number of open connections, from 1 to `MAX_CONNECTIONS`.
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
    /// `[http.clients]`
    #[serde(default)]
    pub clients: ClientTable,
}

impl HttpSection {
    /// The files of the certificate and of its key.
    pub fn tls(&self) -> Option<(&Path, &Path)> {
        self.tls_certificate.as_deref().zip(self.tls_key.as_deref())
    }

    /// Whether `token` or a client is set. Keys then always need a token.
    pub fn has_token_for_keys(&self) -> bool {
        self.token.is_some() || self.second_token.is_some() || !self.clients.is_empty()
    }

    /// Whether a running listener with these settings needs a restart to apply all of `newer`.
    pub fn needs_a_restart_for(&self, newer: &Self) -> bool {
        let restart_only = |http: &Self| (http.listen, http.insecure, http.tls().is_some());
        restart_only(self) != restart_only(newer)
    }
}

/// By name.
pub type ClientTable = BTreeMap<String, ClientSection>;

/// `[http.clients.NAME]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ClientSection {
    pub token: Option<Secret>,
    pub second_token: Option<Secret>,
    /// Prefixes of keys.
    pub read: Vec<String>,
    pub write: Vec<String>,
    pub monitor: bool,
}

/// `[raft]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RaftSection {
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
    /// How often the node scrubs its data, if not as often as the members compare.
    pub scrub_seconds: Option<u64>,
}

impl RaftSection {
    /// How often the node scrubs its data; zero for never.
    pub fn scrub(&self) -> Duration {
        self.scrub_seconds.map_or(self.compare, Duration::from_secs)
    }
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ClusterSection {
    /// Where the state machine lives.
    pub storage_backend: Backend,
    /// Settings of the SQLite backend.
    pub sqlite: SqliteSection,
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
    pub initial_members: BTreeMap<u64, MemberSection>,
}

impl ClusterSection {
    /// The files for TLS between nodes; `None` unless certificate, key and authorities are all set.
    pub fn tls(&self) -> Option<PeerFiles> {
        Some(PeerFiles {
            certificate: self.tls_certificate.clone()?,
            key: self.tls_key.clone()?,
            ca: self.tls_ca.clone()?,
            crl: self.tls_crl.clone(),
        })
    }

    /// How the nodes authenticate each other; `None` if they do not.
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
pub struct SqliteSection {
    /// Read connections, from 1 to `MAX_POOL_SIZE`.
    pub pool_size: u32,
}

/// One line of `[cluster.initial_members]`. Each address is a host (name or IP address) and a port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MemberSection {
    /// Where other nodes reach the member.
    #[serde(default)]
    pub peer: String,
    /// Where clients reach the member's API.
    #[serde(default)]
    pub http: String,
}

/// `[migration]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MigrationSection {
    /// How the source is kept.
    pub backup: BackupKind,
    /// How many backups are kept, at least `MIN_KEEP_BACKUPS`.
    pub keep_backups: u32,
    /// How much of a migration's result is compared with its source.
    pub verify: Verify,
    /// Whether the node serves during a migration.
    pub mode: MigrationMode,
    /// The share of the time in which a live migration copies.
    pub share_percent: u8,
}

impl MigrationSection {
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
pub struct LogSection {
    /// What is logged, as [`log_filter::parse`](super::log_filter::parse) reads it.
    pub filter: String,
    /// The format of the text log.
    pub(crate) format: LogFormat,
    /// A file to which the text log is also written.
    pub file: Option<PathBuf>,
}

pub(super) fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_secs)
}

pub(super) fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_millis)
}

pub(super) fn members_by_id<'de, D: Deserializer<'de>, M: Deserialize<'de>>(
    from: D,
) -> Result<BTreeMap<u64, M>, D::Error> {
    let by_name = BTreeMap::<String, M>::deserialize(from)?;
    let by_id = by_name.into_iter().map(|(name, member)| {
        let id = name.parse().map_err(D::Error::custom)?;
        Ok((id, member))
    });
    by_id.collect()
}
