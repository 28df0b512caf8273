//! The options with which a node starts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::disk::health::LockReport;
use super::network::transport::tcp::Transport;
use crate::config::settings::Protection;
use crate::storage::log::Disk;

/// The options with which a node starts.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// This node's id.
    pub id: u64,
    /// The members that form a new cluster and their addresses; this node alone if empty.
    /// On every start, these addresses take precedence over those in the stored membership.
    pub members: BTreeMap<u64, String>,
    /// Whether a node without data waits to be added to a cluster instead of forming one.
    pub join: bool,
    /// The address on which this node listens for peers. If `members` is empty, it is also this
    /// node's address in the new cluster's membership.
    pub peer_listen: SocketAddr,
    /// How nodes authenticate each other. With `None`, connections are not encrypted.
    pub protection: Option<Protection>,
    /// How long a leader may be silent. `timing` derives the other times from it.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats.
    pub heartbeat: Duration,
    /// The minimum interval between comparisons of the members' data; zero for never.
    pub compare: Duration,
    /// Bytes of applied entries that stay in the log, for peers that are behind
    /// and for a state machine that is restored from a backup.
    pub log_keep: u64,
    /// How many rounds of reads may run at once, for each kind of read (see `read_batcher`).
    pub readers: usize,
    /// How other nodes are reached.
    pub transport: Arc<dyn Transport>,
    /// Where the node reports that it waits for a lock that another process holds.
    pub lock_report: LockReport,
    /// The disk that the log uses in place of its file, in a simulation.
    pub disk: Option<Arc<dyn Disk>>,
}

impl NodeOptions {
    /// Whether the configuration says that this node is not alone.
    pub(super) fn names_peers(&self) -> bool {
        self.join || super::network::has_others(self.members.keys(), self.id)
    }
}

/// How a node appears to its peers. This is apart from [`NodeOptions`], which other programs build
/// field by field.
#[derive(Default)]
pub(crate) struct Presence {
    /// The address of its API, which it tells its peers.
    pub(crate) http: Option<String>,
    /// Whether the configuration provides for peers. Even a single node listens for them then: see
    /// `accidental_cluster`.
    pub(crate) expects_peers: bool,
}
