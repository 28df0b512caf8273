//! What a start is asked to do, and by whom.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::config::LoadedConfig;
use crate::config::values::{Backend, MigrationMode};
use crate::fs::names::DataDir;

/// The start that is to be planned.
pub(crate) struct StartRequest<'a> {
    pub(crate) dir: &'a DataDir,
    pub(crate) backend: Backend,
    pub(crate) mode: MigrationMode,
    pub(crate) caller: PlanCaller,
    /// The configuration of the node that is to run on the files. `None` for a program that only prepares
    /// the files: whether they suit a node is then not checked.
    pub(crate) node: Option<&'a LoadedConfig>,
}

/// Who asks for the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanCaller {
    /// A start that holds the lock of the data directory.
    Start,
    /// A dry run, or a start that fails anyway. No other process uses the directory.
    DryRun,
    /// A dry run while a node runs in the directory. Its files may change while they are read.
    DryRunWhileRunning,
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
