//! The options with which a node starts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::full_disk_and_locks::LockReport;
use super::transport::Transport;
use crate::config::settings::Protection;
use crate::storage::log::Disk;

/// The options with which a node starts.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Its id.
    pub id: u64,
    /// The members that form a new cluster and their addresses; this node alone if empty.
    pub members: BTreeMap<u64, String>,
    /// Whether a node without data waits to be added to a cluster instead of forming one.
    pub join: bool,
    /// Where other nodes connect; its own address in a cluster of its own.
    pub peer_listen: SocketAddr,
    /// How nodes authenticate each other; without, connections are not encrypted.
    pub protection: Option<Protection>,
    /// How long a leader may be silent. `election_timing` derives the other times from it.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats.
    pub heartbeat: Duration,
    /// The minimum interval between comparisons of the members' data; zero for never.
    pub compare: Duration,
    /// Bytes of applied entries that stay in the log, for peers that are behind
    /// and for a state machine that is restored from a backup.
    pub log_keep: u64,
    /// Reads from the state machine that may be under way at once.
    pub readers: usize,
    /// How other nodes are reached.
    pub transport: Arc<dyn Transport>,
    /// Where the node reports a lock of another process.
    pub lock_report: LockReport,
    /// The disk that the log uses in place of its file, in a simulation.
    pub disk: Option<Arc<dyn Disk>>,
}
