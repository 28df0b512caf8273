//! What a start is asked to do, and by whom.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use aspen_base::config::LoadedConfig;
use aspen_base::config::values::{Backend, MigrationMode};
use aspen_base::fs::names::DataDir;

/// The start that is to be planned.
pub struct StartRequest<'a> {
    pub dir: &'a DataDir,
    pub backend: Backend,
    pub mode: MigrationMode,
    pub caller: PlanCaller,
    /// The configuration of the node that is to run on the files. `None` for a program that only prepares
    /// the files: whether they suit a node is then not checked.
    pub node: Option<&'a LoadedConfig>,
}

/// Who asks for the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanCaller {
    /// A start that holds the lock of the data directory.
    Start,
    /// A dry run, or a start that fails anyway. No other process uses the directory.
    DryRun,
    /// A dry run while a node runs in the directory. Its files may change while they are read.
    DryRunWhileRunning,
}

/// Who the node is, and who its peers are, by its settings.
#[derive(Clone, Debug)]
pub struct ConfiguredNode {
    pub id: u64,
    /// The peer addresses in `cluster.initial_members`.
    pub members: BTreeMap<u64, String>,
    pub join: bool,
    pub peer_listen: SocketAddr,
}

impl ConfiguredNode {
    pub fn of(config: &LoadedConfig) -> Self {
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
