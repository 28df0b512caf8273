//! The table of the legacy release's settings: their names, and what becomes of each.
//!
//! It drives the reading of a legacy file, of the variables and of the flags. A test compares it
//! with `docs/migrate/legacy-reference.md`.

use super::keys_and_defaults::ENV_PREFIX;
use crate::fs::names::{RAFT_LOG, STATE_MACHINE_REDB, STATE_MACHINE_SQLITE};
use crate::input::words;

/// One setting of the legacy release.
#[derive(Debug)]
pub(crate) struct LegacyKey {
    /// Its path in the file.
    pub(crate) path: &'static str,
    pub(crate) mapping: Mapping,
    /// Its flag, then other names for that flag. The flags of `Overrides` are not repeated here.
    pub(crate) flags: &'static [&'static str],
    /// Whether the flag takes no value.
    pub(crate) is_switch: bool,
    /// What the notice adds if this setting is ignored.
    pub(crate) advice: Option<&'static str>,
}

/// What becomes of a legacy setting. Only `Take` changes the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mapping {
    /// It sets this key.
    Take(&'static str),
    /// Its value is not read.
    Ignore,
    /// A table whose values are not read.
    IgnoreTable,
    /// The path of the file that has this name in a data directory.
    File(&'static str),
    /// Unless it is empty, the node was meant to have peers.
    Discovery,
    /// A port that is free now, and may serve for `cluster.peer_listen`.
    ActorPort,
    /// It could replace Raft and storage by a mock, which is refused.
    ControlBackend,
}

use Mapping::{ActorPort, ControlBackend, Discovery, File, Ignore, IgnoreTable, Take};

const fn key(path: &'static str, mapping: Mapping) -> LegacyKey {
    LegacyKey {
        path,
        mapping,
        flags: &[],
        is_switch: false,
        advice: None,
    }
}

impl LegacyKey {
    const fn flags(mut self, flags: &'static [&'static str]) -> Self {
        self.flags = flags;
        self
    }

    const fn switch(mut self, flags: &'static [&'static str]) -> Self {
        self.is_switch = true;
        self.flags(flags)
    }

    const fn advice(mut self, advice: &'static str) -> Self {
        self.advice = Some(advice);
        self
    }

    /// Its name in the environment. A table has none.
    pub(crate) fn variable(&self) -> Option<String> {
        let name = self.path.replace('.', "_").to_ascii_uppercase();
        (self.mapping != IgnoreTable).then(|| format!("{ENV_PREFIX}{name}"))
    }
}

const MEMBERS: &str = "Nodes are not discovered: cluster.initial_members lists them.";

/// Every setting of the legacy release.
pub(crate) static LEGACY_KEYS: &[LegacyKey] = &[
    key("node_id", Take("node.id")),
    key("data_dir", Take("node.data_dir")),
    key("http_addr", Take("http.listen")),
    key("storage_backend", Take("cluster.storage_backend")),
    key("heartbeat_interval_ms", Take("raft.heartbeat_ms")).flags(&["--heartbeat-interval-ms"]),
    key("election_timeout_min_ms", Take("raft.election_timeout_ms"))
        .flags(&["--election-timeout-min-ms"]),
    key("election_timeout_max_ms", Ignore).flags(&["--election-timeout-max-ms"]),
    key("redb_sm_path", File(STATE_MACHINE_REDB)).flags(&["--redb-sm-path"]),
    key("redb_log_path", File(RAFT_LOG)).flags(&["--redb-log-path"]),
    key("sqlite_sm_path", File(STATE_MACHINE_SQLITE)),
    key("sqlite_log_path", File("raft-log.db")),
    key("host", Ignore).flags(&["--host"]),
    key("ractor_port", ActorPort)
        .flags(&["--port", "--ractor-port"])
        .advice("In a cluster, cluster.peer_listen may use the actor port."),
    // Never `cluster.secret`: a legacy node gave its cookie to any client that asked.
    key("cookie", Ignore).flags(&["--cookie"]),
    key("control_backend", ControlBackend).flags(&["--control-backend"]),
    key("peers", Discovery).flags(&["--peers"]).advice(MEMBERS),
    key("raft_mailbox_capacity", Ignore),
    key("iroh.secret_key", Ignore).flags(&["--iroh-secret-key"]),
    key("iroh.relay_url", Ignore)
        .flags(&["--iroh-relay-url"])
        .advice("There is no relay: nodes must now reach each other by TCP."),
    key("iroh.gossip_ticket", Discovery)
        .flags(&["--ticket"])
        .advice(MEMBERS),
    key("iroh.enable_gossip", Ignore).switch(&["--disable-gossip"]),
    key("iroh.enable_mdns", Ignore).switch(&["--disable-mdns"]),
    key("iroh.enable_dns_discovery", Ignore).switch(&["--enable-dns-discovery"]),
    key("iroh.dns_discovery_url", Ignore).flags(&["--dns-discovery-url"]),
    key("iroh.enable_pkarr", Ignore).switch(&["--enable-pkarr"]),
    key("iroh.pkarr_relay_url", Ignore).flags(&["--pkarr-relay-url"]),
    key("supervision_config", IgnoreTable),
    key("supervision_enabled", Ignore),
];

/// The setting that an environment variable gives.
pub(crate) fn of_variable(name: &str) -> Option<&'static LegacyKey> {
    let name = words::trim(name).to_ascii_uppercase();
    let is_named = |key: &&LegacyKey| key.variable().is_some_and(|it| it == name);
    LEGACY_KEYS.iter().find(is_named)
}

/// The setting at `path` in the file.
pub(crate) fn at(path: &[&str]) -> Option<&'static LegacyKey> {
    let is_there = |key: &&LegacyKey| key.path.split('.').eq(path.iter().copied());
    LEGACY_KEYS.iter().find(is_there)
}
