//! The options as releases have offered them to other programs, and the functions that take them.
//!
//! Other programs build [`NodeOptions`] field by field, so it never gets another field. The node
//! runs on [`Options`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{
    LockReport, MigrationProgress, Node, Options, StartError, Transport, respond_while_migrating,
};
use crate::config::settings::Protection;
use crate::fs::names::DataDir;
use crate::storage::StateMachine;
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
    /// The minimum interval between scrubs, and between comparisons of the members' data;
    /// zero for never.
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

impl From<NodeOptions> for Options {
    fn from(options: NodeOptions) -> Self {
        Self {
            id: options.id,
            members: options.members,
            join: options.join,
            peer_listen: options.peer_listen,
            protection: options.protection,
            election_timeout: options.election_timeout,
            heartbeat: options.heartbeat,
            compare: options.compare,
            scrub: options.compare,
            log_keep: options.log_keep,
            readers: options.readers,
            transport: options.transport,
            lock_report: options.lock_report,
            disk: options.disk,
            http: None,
            api_protection: None,
            predecessors: super::Predecessors::default(),
            expects_peers: false,
            waits_for_leader: false,
        }
    }
}

impl Node {
    /// Opens the log, checks it against the state machine, and starts consensus.
    /// A node that is its cluster's only voter leads when this returns.
    ///
    /// # Errors
    /// When log, state machine and configuration do not match, or a file or the peer port fails.
    pub async fn start(
        dir: &DataDir,
        state_machine: Arc<dyn StateMachine>,
        options: NodeOptions,
    ) -> Result<Self, StartError> {
        Self::start_with(dir, state_machine, options.into()).await
    }
}

/// Reports this node's migration progress to other nodes, once `progress` returns a value. Listens
/// at the node's peer address until the future is dropped.
pub async fn announce_migration(
    options: NodeOptions,
    progress: impl Fn() -> Option<MigrationProgress>,
) -> Infallible {
    respond_while_migrating(options.into(), progress).await
}
