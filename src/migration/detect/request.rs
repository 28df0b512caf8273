//! What a start is asked to do, and by whom.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::raft_log::stored_log::StoredLog;
use super::start_problem::StartProblem;
use crate::config::LoadedConfig;
use crate::config::values::{Backend, MigrationMode};
use crate::fs::names::DataDir;
use crate::model::entry::Entry;

/// The start that is to be planned.
pub(crate) struct StartRequest<'a> {
    pub(crate) dir: &'a DataDir,
    pub(crate) backend: Backend,
    pub(crate) mode: MigrationMode,
    pub(crate) caller: PlanCaller,
    /// `None` for a program that only prepares the files. Whether they suit a node is not checked.
    pub(crate) node: Option<NodeRequest<'a>>,
}

/// Who asks for the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanCaller {
    /// A start that holds the lock of the data directory.
    Start,
    /// A dry run, or a start that fails anyway. No other process uses the directory.
    DryRun,
    /// The same while a node runs there. Its files may change while they are read.
    DryRunWhileRunning,
}

/// Reads the entries that only the write-ahead log of a Raft log has.
pub(crate) type ReadWal = fn(&StoredLog) -> Result<Vec<Entry>, StartProblem>;

/// The node that is to run on the files.
pub(crate) struct NodeRequest<'a> {
    pub(crate) config: &'a LoadedConfig,
    /// `storage` owns that format, and this module may not import it.
    pub(crate) read_wal: ReadWal,
}

/// Who the node is, and who its peers are, by its settings.
#[derive(Clone, Debug)]
pub(crate) struct ConfiguredNode {
    pub(crate) id: u64,
    /// The peer addresses in `cluster.initial_members`.
    pub(crate) members: BTreeMap<u64, String>,
    pub(crate) join: bool,
    pub(crate) peer_listen: SocketAddr,
}

impl ConfiguredNode {
    pub(crate) fn of(config: &LoadedConfig) -> Self {
        let cluster = &config.settings.cluster;
        let members = cluster.initial_members.iter();
        Self {
            id: config.settings.node.id,
            members: members.map(|(id, it)| (*id, it.peer.clone())).collect(),
            join: cluster.join,
            peer_listen: cluster.peer_listen,
        }
    }
}
