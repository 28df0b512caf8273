//! The settings as releases have offered them to other programs, and their adapters.
//!
//! Other programs build these structs field by field, so they never get another field. The node
//! runs on [`sections`](super::sections). Both are read from the same merged values; these ignore
//! the keys that they have no field for.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::loader::extraction_problems;
use super::sections::{
    ClientTable, ClusterSection, HttpSection, LogSection, MemberSection, SqliteSection,
    members_by_id, milliseconds, seconds,
};
use super::values::{
    Backend, BackupKind, LogFormat, MigrationMode, PeerFiles, Protection, Secret, Verify,
};
use super::{
    CREDENTIAL_STORES, ConfigError, Contradiction, LoadedConfig, Overrides, ReadBy, load_with,
};

/// Loads the configuration. `environment` is that of the process
/// ([`std::env::vars_os`]) and `default_file` is [`DEFAULT_FILE`](super::DEFAULT_FILE), except in tests.
///
/// # Errors
/// When a file cannot be read, or the configuration is invalid. The error then lists all problems.
pub fn load(
    overrides: &Overrides,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
) -> Result<Loaded, ConfigError> {
    let config = load_with(overrides, environment, default_file, &[], ReadBy::Node)?;
    Loaded::new(config)
}

/// Like [`load`], but gives the configuration that the service would see: includes the secrets that
/// the service manager would pass, as far as this user may read them.
///
/// # Errors
/// As [`load`].
pub fn load_as_service(
    overrides: &Overrides,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
) -> Result<Loaded, ConfigError> {
    let stores = CREDENTIAL_STORES.map(Path::new);
    let config = load_with(overrides, environment, default_file, &stores, ReadBy::Node)?;
    Loaded::new(config)
}

/// The settings of the node on this machine, for a client that only needs to find the node's API.
/// Conflicts between values are not checked: the node may get secrets from the service manager that
/// this process cannot read, and these secrets would seem to be missing.
///
/// # Errors
/// When a file cannot be read, or a key or value in any source is wrong.
pub fn of_local_node(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
) -> Result<Settings, ConfigError> {
    let config = LoadedConfig::of_local_node(environment, default_file)?;
    Ok(Loaded::new(config)?.settings)
}

/// Settings, and where each of them came from.
#[derive(Debug)]
pub struct Loaded {
    /// The validated settings.
    pub settings: Settings,
    /// The file that was read. `None` if no file was named and the default file does not exist.
    pub file: Option<PathBuf>,
    pub(super) config: LoadedConfig,
}

impl Loaded {
    fn new(config: LoadedConfig) -> Result<Self, ConfigError> {
        let settings = config.figment.extract();
        Ok(Self {
            settings: settings.map_err(|error| ConfigError::Invalid(extraction_problems(error)))?,
            file: config.file.clone(),
            config,
        })
    }

    /// Whether the file sets any key. The record of a migration does not count.
    #[must_use]
    pub fn has_file_values(&self) -> bool {
        self.config.has_file_values()
    }

    /// The values that one source gives and another overrides with a different value.
    #[must_use]
    pub fn contradictions(&self) -> Vec<Contradiction> {
        self.config.contradictions()
    }

    /// Where the value of a key such as `cluster.storage_backend` comes from:
    /// `file /etc/aspen/config.toml line 3`, `environment ASPEN_STORAGE_BACKEND`,
    /// `command line --node-id` or `default`.
    #[must_use]
    pub fn origin(&self, key: &str) -> String {
        self.config.origin(key)
    }

    /// The text of `aspen-node --check-config`: every effective value and its origin, as TOML.
    #[must_use]
    pub fn report(&self) -> String {
        self.config.report()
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
                ClusterSection::from(&self.cluster).needs_a_restart_for(&(&newer.cluster).into()),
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
    /// The Raft id, at least [`MIN_NODE_ID`](super::settings::MIN_NODE_ID).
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
    /// The maximum number of open connections, from 1 to [`MAX_CONNECTIONS`](super::settings::MAX_CONNECTIONS).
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
        HttpSection::from(self).needs_a_restart_for(&newer.into())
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
        ClusterSection::from(self).tls()
    }

    /// How the nodes authenticate each other; `None` if they do not.
    #[must_use]
    pub fn protection(&self) -> Option<Protection> {
        ClusterSection::from(self).protection()
    }

    /// The file descriptors that the pool of read connections needs. Only SQLite has a pool. Each
    /// connection opens the database and its WAL.
    #[must_use]
    pub fn pool_descriptors(&self) -> usize {
        ClusterSection::from(self).pool_descriptors()
    }
}

/// `[cluster.sqlite]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct SqliteSettings {
    /// Read connections, from 1 to [`MAX_POOL_SIZE`](super::settings::MAX_POOL_SIZE).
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
    /// How many backups are kept, at least [`MIN_KEEP_BACKUPS`](super::settings::MIN_KEEP_BACKUPS).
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

impl From<&HttpSettings> for HttpSection {
    fn from(http: &HttpSettings) -> Self {
        Self {
            listen: http.listen,
            insecure: http.insecure,
            open_keys: false,
            max_connections: http.max_connections,
            tls_certificate: http.tls_certificate.clone(),
            tls_key: http.tls_key.clone(),
            token: http.token.clone(),
            admin_token: http.admin_token.clone(),
            second_token: http.second_token.clone(),
            second_admin_token: http.second_admin_token.clone(),
            clients: ClientTable::new(),
        }
    }
}

impl From<&ClusterSettings> for ClusterSection {
    fn from(cluster: &ClusterSettings) -> Self {
        let members = cluster.initial_members.iter().map(|(id, member)| {
            let member = MemberSection {
                peer: member.peer.clone(),
                http: member.http.clone(),
            };
            (*id, member)
        });
        Self {
            storage_backend: cluster.storage_backend,
            sqlite: SqliteSection {
                pool_size: cluster.sqlite.pool_size,
            },
            peer_listen: cluster.peer_listen,
            join: cluster.join,
            secret: cluster.secret.clone(),
            second_secret: cluster.second_secret.clone(),
            tls_certificate: cluster.tls_certificate.clone(),
            tls_key: cluster.tls_key.clone(),
            tls_ca: cluster.tls_ca.clone(),
            tls_crl: cluster.tls_crl.clone(),
            initial_members: members.collect(),
        }
    }
}

impl From<&LogSettings> for LogSection {
    fn from(log: &LogSettings) -> Self {
        Self {
            filter: log.filter.clone(),
            format: log.format,
            file: log.file.clone(),
        }
    }
}
