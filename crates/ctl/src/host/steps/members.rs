//! The steps that change the members of a cluster, or that run a command on their machines.

use std::fmt;

use super::running::require_running;
use crate::connection::client::Client;
use crate::connection::discover_members::status_of;
use crate::error::CtlError;
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::remote::RemoteHosts;
use crate::host::wait::for_members;
use aspen_base::config::settings::Settings;
use aspen_base::protocol::api::requests::Role;

/// A request to the cluster, or to the machines of its members.
#[derive(Debug)]
pub(in crate::host) enum ClusterStep {
    /// Has the cluster store the peer address of each line.
    StoreAddresses(ClusterAccess),
    /// Waits until the cluster has a leader, and has it remove the member `id`.
    RemoveMember {
        access: ClusterAccess,
        id: u64,
    },
    /// Has the cluster add the node of `unit`, or store its address, and waits until it takes part.
    /// Without a `role`, it must be a member already.
    AddMember {
        access: ClusterAccess,
        unit: String,
        settings: Box<Settings>,
        peer: String,
        role: Option<Role>,
    },
    CompareData(ClusterAccess),
    /// Runs `aspenctl` on the machines of these members, at the same time.
    Remote {
        remotes: Box<RemoteHosts>,
        ids: Vec<u64>,
        arguments: String,
        purpose: String,
    },
}

impl ClusterStep {
    pub(super) fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::StoreAddresses(access) => access.store_addresses(),
            Self::RemoveMember { access, id } => access.remove(*id),
            Self::AddMember {
                access,
                unit,
                settings,
                peer,
                role,
            } => add_member(access, unit, settings, peer, *role),
            Self::CompareData(access) => access.compare_data(),
            Self::Remote {
                remotes,
                ids,
                arguments,
                ..
            } => remotes.run(ids, arguments),
        }
    }
}

impl fmt::Display for ClusterStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StoreAddresses(_) => {
                f.write_str("Have the cluster store the members' peer addresses")
            }
            Self::RemoveMember { id, .. } => {
                write!(f, "Have the other members remove node {id}")
            }
            Self::AddMember {
                role: None, peer, ..
            } => write!(f, "Have the cluster store the peer address {peer}"),
            Self::AddMember { settings, .. } => write!(
                f,
                "Have the cluster add node {}, and wait for its data",
                settings.node.id
            ),
            Self::CompareData(_) => f.write_str("Compare the data of all members"),
            Self::Remote { purpose, .. } => f.write_str(purpose),
        }
    }
}

fn add_member(
    access: &ClusterAccess,
    unit: &str,
    settings: &Settings,
    peer: &str,
    role: Option<Role>,
) -> Result<(), CtlError> {
    let client = Client::of_node(settings)?;
    let own_status = || {
        require_running(unit)?;
        // After a reload, the node may still show its former certificate for a moment.
        let status = status_of(&client, &client.endpoints()[0]);
        let status = status.map_err(|error| CtlError::Transient(error.to_string()))?;
        match &status.barred {
            Some(reason) => Err(CtlError::Data(format!(
                "the cluster bars this node: {reason}. aspenctl join --replace gives it a new id"
            ))),
            None => Ok(status),
        }
    };
    for_members(own_status)?;
    let added = access.add(settings.node.id, peer, role);
    for_members(|| {
        // If this node has stopped or is fenced, that explains a failure better than `added` does.
        let status = own_status()?;
        if added.is_err() {
            return Ok(());
        }
        let reason = match status.leader {
            None => format!("the leader has not reached this node. Is {peer} open to the others?"),
            Some(_) if status.behind.is_some() || status.last_applied.is_none() => {
                "this node has not caught up yet".to_owned()
            }
            Some(_) => return Ok(()),
        };
        Err(CtlError::Transient(reason))
    })?;
    added
}
