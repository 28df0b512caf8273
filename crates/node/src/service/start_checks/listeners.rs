//! Tries the addresses on which a start has to listen.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use procfs::process::all_processes;

use crate::raft::StartError;
use crate::service::error::NodeError;
use aspen_base::config::settings::Settings;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, lock};
use aspen_base::os::open_files::OpenFiles;
use aspen_base::os::own_unit;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Api(SocketAddr),
    Peers(SocketAddr),
}

impl Listener {
    /// Those without which a start fails. A node whose settings name no peers starts without a listener
    /// for them, and tries again later.
    pub(super) fn required_by(settings: &Settings) -> Vec<Self> {
        let cluster = &settings.cluster;
        let mut required = vec![Self::Api(settings.http.listen)];
        let mut members = cluster.initial_members.keys();
        if cluster.join || members.any(|id| *id != settings.node.id) {
            required.push(Self::Peers(cluster.peer_listen));
        }
        required
    }

    pub(super) fn address(self) -> SocketAddr {
        let (Self::Api(address) | Self::Peers(address)) = self;
        address
    }

    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Api(_) => "http.listen",
            Self::Peers(_) => "cluster.peer_listen",
        }
    }

    /// Why a start could not listen there now. During a restart, systemd holds the API's socket for the
    /// next node, and does not pass it to a check in `ExecStartPre=`.
    pub(super) fn why_unusable(self) -> Option<io::Error> {
        let error = TcpListener::bind(self.address()).err()?;
        let is_kept_for_node = matches!(self, Self::Api(_))
            && error.kind() == ErrorKind::AddrInUse
            && own_unit::has_stored_descriptor();
        (!is_kept_for_node).then_some(error)
    }

    /// Why the node could not listen there after a restart, which frees the ports `freed`. A lack of
    /// rights does not count, because the unit may grant more.
    pub(super) fn why_unusable_after_restart(self, freed: &[u16]) -> Option<io::Error> {
        self.why_unusable().filter(|error| match error.kind() {
            // The kernel reports a port in use only once it has accepted the address.
            ErrorKind::AddrInUse => !freed.contains(&self.address().port()),
            kind => kind == ErrorKind::AddrNotAvailable,
        })
    }

    /// The error with which the start would end.
    pub(super) fn start_error(self, source: io::Error) -> NodeError {
        match self {
            Self::Api(address) => NodeError::Listen { address, source },
            Self::Peers(address) => StartError::Listen { address, source }.into(),
        }
    }
}

/// The ports of the node that runs in `dir`; none if it is stopped. `None` if they are unknown: this user
/// cannot look into the process, or `dir` has no data, so that the node may run elsewhere.
pub(super) fn ports_of_node_in(dir: &Path) -> Option<Vec<u16>> {
    if lock::require_unused(&DataDir::new(dir)).is_ok() {
        return durable::has_node_data(dir).then(Vec::new);
    }
    let is_lock = |path: &Path| {
        path.ends_with(names::LOCK) && durable::is_same_dir(durable::parent(path), dir)
    };
    let mut ports = Vec::new();
    for process in all_processes().ok()?.flatten() {
        if let Some(open) = OpenFiles::of(&process)
            && open.paths.iter().any(|path| is_lock(path))
        {
            ports.extend(open.listening(&process).iter().map(SocketAddr::port));
        }
    }
    (!ports.is_empty()).then_some(ports)
}
