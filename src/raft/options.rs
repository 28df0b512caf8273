//! The options that a node runs on. They are private, so they can get new fields.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::disk::health::LockReport;
use super::identity::predecessors::Predecessors;
use super::network::transport::tcp::Transport;
use crate::config::settings::Protection;
use crate::format::wire::member_settings::ApiProtection;
use crate::storage::log::Disk;

/// The options with which a node starts.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// This node's id.
    pub(crate) id: u64,
    /// The members that form a new cluster and their addresses; this node alone if empty.
    /// On every start, these addresses take precedence over those in the stored membership.
    pub(crate) members: BTreeMap<u64, String>,
    /// Whether a node without data waits to be added to a cluster instead of forming one.
    pub(crate) join: bool,
    /// The address on which this node listens for peers. If `members` is empty, it is also this
    /// node's address in the new cluster's membership.
    pub(crate) peer_listen: SocketAddr,
    /// How nodes authenticate each other. With `None`, connections are not encrypted.
    pub(crate) protection: Option<Protection>,
    /// How long a leader may be silent. `timing` derives the other times from it.
    pub(crate) election_timeout: Duration,
    /// How often a leader sends heartbeats.
    pub(crate) heartbeat: Duration,
    /// The minimum interval between comparisons of the members' data; zero for never.
    pub(crate) compare: Duration,
    /// The minimum interval between scrubs of this node's data; zero for never.
    pub(crate) scrub: Duration,
    /// Bytes of applied entries that stay in the log, for peers that are behind
    /// and for a state machine that is restored from a backup.
    pub(crate) log_keep: u64,
    /// How many rounds of reads may run at once, for each kind of read (see `read_batcher`).
    pub(crate) readers: usize,
    /// How other nodes are reached.
    pub(crate) transport: Arc<dyn Transport>,
    /// Where the node reports that it waits for a lock that another process holds.
    pub(crate) lock_report: LockReport,
    /// The disk that the log uses in place of its file, in a simulation.
    pub(crate) disk: Option<Arc<dyn Disk>>,
    /// The address of this node's API, which it tells its peers. `None` until the API listens.
    pub(crate) http: Option<String>,
    /// How the API is protected, which the members compare. `None` without an API.
    pub(crate) api_protection: Option<watch::Receiver<ApiProtection>>,
    /// The clusters that were in this node's place, by its record outside the data directory.
    pub(crate) predecessors: Predecessors,
    /// Whether the configuration provides for peers. Even a single node listens for them then: see
    /// `accidental_cluster`.
    pub(crate) expects_peers: bool,
    /// Whether a node without a cluster forms none, although its configuration names no peer.
    pub(crate) waits_for_leader: bool,
}

impl Options {
    /// Whether the configuration says that this node is not alone.
    pub(super) fn names_peers(&self) -> bool {
        self.join || super::network::has_others(self.members.keys(), self.id)
    }
}
