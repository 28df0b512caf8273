//! The options that a node runs on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::disk::health::LockReport;
use super::identity::predecessors::Predecessors;
use super::network::transport::tcp::{Tcp, Transport};
use aspen_base::config::cluster_record::position::PositionFile;
use aspen_base::config::values::{DEFAULT_LOG_KEEP, Protection};
use aspen_base::protocol::member_settings::ApiProtection;
use aspen_migration::raft_log::Disk;

/// The options with which a node starts.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's id.
    pub(crate) id: u64,
    /// The members that form a new cluster and their addresses; this node alone if empty.
    /// On every start, these addresses take precedence over those in the stored membership.
    pub members: BTreeMap<u64, String>,
    /// Whether a node without data waits to be added to a cluster instead of forming one.
    pub join: bool,
    /// The address on which this node listens for peers. If `members` is empty, it is also this
    /// node's address in the new cluster's membership.
    pub(crate) peer_listen: SocketAddr,
    /// How nodes authenticate each other. With `None`, connections are not encrypted.
    pub protection: Option<Protection>,
    /// How long a leader may be silent. `timing` derives the other times from it.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats.
    pub heartbeat: Duration,
    /// The minimum interval between comparisons of the members' data; zero for never.
    pub compare: Duration,
    /// The minimum interval between scrubs of this node's data; zero for never.
    pub scrub: Duration,
    /// Bytes of applied entries that stay in the log, for peers that are behind
    /// and for a state machine that is restored from a backup.
    pub log_keep: u64,
    /// How many rounds of reads may run at once, for each kind of read (see `read_batcher`).
    pub(crate) readers: usize,
    /// How other nodes are reached.
    pub transport: Arc<dyn Transport>,
    /// Where the node reports that it waits for a lock that another process holds.
    pub(crate) lock_report: LockReport,
    /// The disk that the log uses in place of its file, in a simulation.
    pub disk: Option<Arc<dyn Disk>>,
    /// The address of this node's API, which it tells its peers. `None` until the API listens.
    pub(crate) http: Option<String>,
    /// How the API is protected, which the members compare. `None` without an API.
    pub(crate) api_protection: Option<watch::Receiver<ApiProtection>>,
    /// The clusters that this node has belonged to, according to its record outside the data directory.
    /// That record survives the loss of the data directory.
    pub(crate) predecessors: Predecessors,
    /// The part of that record in which the node notes how far it has come.
    pub(crate) position: Option<Arc<PositionFile>>,
    /// Whether the configuration has settings for peers. If so, even a single node listens for peers: see
    /// `identity::accidental_cluster`.
    pub(crate) expects_peers: bool,
    /// Whether a new node waits for a leader instead of bootstrapping a cluster, even without `join`. The
    /// start plan sets this, for example for a legacy node that was not the first of its cluster.
    pub(crate) waits_for_leader: bool,
}

impl Options {
    /// For tests: a single node without an API, which neither compares nor scrubs its data.
    #[must_use]
    pub fn new(id: u64, peer_listen: SocketAddr) -> Self {
        Self {
            id,
            members: BTreeMap::new(),
            join: false,
            peer_listen,
            protection: None,
            election_timeout: Duration::from_millis(600),
            heartbeat: Duration::from_millis(50),
            compare: Duration::ZERO,
            scrub: Duration::ZERO,
            log_keep: DEFAULT_LOG_KEEP,
            readers: 4,
            transport: Arc::new(Tcp),
            lock_report: LockReport::default(),
            disk: None,
            http: None,
            api_protection: None,
            predecessors: Predecessors::default(),
            position: None,
            expects_peers: false,
            waits_for_leader: false,
        }
    }

    /// Whether the configuration says that this node is not alone.
    pub(super) fn names_peers(&self) -> bool {
        self.join || super::network::has_others(self.members.keys(), self.id)
    }
}
