//! What an upgrade does in addition for a member of a legacy cluster.
//!
//! The peer addresses are stored last. Until a legacy member has met its cluster once, it recognises the
//! cluster by the addresses that the legacy release has stored.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::CtlError;
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::{is_local, listen_address, port_of, with_port};
use crate::host::plan::FactSheet;
use crate::host::refusal::Refusal;
use crate::host::steps::{ClusterStep, DataStep, Step};
use crate::host::upgrade_record::{MemberRecord, UpgradeRecord};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::settings::Settings;
use aspen_base::fs::names::DataDir;
use aspen_base::model::raft_metadata::Membership;
use aspen_base::protocol::api::requests::Role;
use aspen_migration::migration::detect::standalone::SourceOverrides;
use aspen_migration::migration::detect::summary::DataSummary;

/// What a member reports to `--via`. One that has no legacy node reports at most its port.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MemberUpgradeFacts {
    pub(super) port: Option<u16>,
    /// Whether no upgrade has begun there.
    pub(super) is_new: bool,
    pub(super) running: bool,
    pub(super) has_lost_writes: bool,
    pub(super) applied: Option<u64>,
    pub(super) members: Option<BTreeSet<u64>>,
    pub(super) voters: BTreeSet<u64>,
}

/// Checks `file` against the legacy node's data, and adds it to `record`.
pub(super) fn record(
    record: &mut UpgradeRecord,
    mut file: ClusterFile,
    may_be_behind: bool,
) -> Result<(), CtlError> {
    let id = record.node_id;
    let data = DataSummary::read(&DataDir::new(&record.data_dir))?;
    let membership = data
        .as_ref()
        .map(|it| it.membership.clone())
        .unwrap_or_default();
    let line = file.members.get(&id).ok_or(Refusal::NotListed(id))?;
    if !is_local(&line.peer) && file.members.values().any(|it| is_local(&it.peer)) {
        return Err(Refusal::OtherHost {
            id,
            peer: line.peer.clone(),
        }
        .into());
    }
    let port = record.listen.port();
    if let Some(http) = line.http.as_ref().filter(|it| port_of(it) != Some(port)) {
        return Err(Refusal::OtherPort {
            http: http.clone(),
            port,
        }
        .into());
    }
    let stored = BTreeSet::from_iter(membership.nodes.keys().copied());
    let listed = BTreeSet::from_iter(file.members.keys().copied());
    if !stored.is_empty() && stored != listed && !may_be_behind {
        return Err(Refusal::OtherMembers {
            stored,
            listed,
            may_be_behind: true,
        }
        .into());
    }
    // The other members' `aspenctl` must reach it.
    if record.listen.ip().is_loopback() {
        record.listen = listen_address(&with_port(&line.peer, port));
    }
    guess_ports(&mut file, &membership, id, port);
    let invalid_state = data.and_then(|it| SourceOverrides::read(&it.state).invalid_state);
    let has_lost_writes = invalid_state.is_some_and(|(it, _)| it.alone.is_none());
    let role = if voters_of(&membership).contains(&id) {
        Role::Voter
    } else {
        Role::Learner
    };
    record.member = Some(MemberRecord {
        file: file.to_text(),
        rejoins_as: has_lost_writes.then_some(role),
        has_shared_files: false,
        awaited: BTreeSet::new(),
    });
    Ok(())
}

fn voters_of(membership: &Membership) -> BTreeSet<u64> {
    membership.configs.iter().flatten().copied().collect()
}

/// Each legacy node keeps its port. If the cluster has stored this node's HTTP address, it has stored
/// those of the others. Otherwise they probably have the same port.
fn guess_ports(file: &mut ClusterFile, membership: &Membership, own_id: u64, own_port: u16) {
    let stored_port = |id: u64| port_of(&membership.nodes.get(&id)?.addr);
    let stores_http = stored_port(own_id) == Some(own_port);
    for (id, line) in &mut file.members {
        let port = stored_port(*id).filter(|_| stores_http).unwrap_or(own_port);
        line.http.get_or_insert_with(|| with_port(&line.peer, port));
    }
}

/// Adds the node's place in its cluster, also for the command that compares all members.
pub(super) fn describe(
    sheet: &mut FactSheet,
    record: &UpgradeRecord,
    data: Option<&DataSummary>,
    is_new: bool,
    running: bool,
) {
    let membership = data.map(|data| data.membership.clone()).unwrap_or_default();
    let members = Vec::from_iter(membership.nodes.keys().copied());
    let voters = voters_of(&membership);
    let mut text = format!("the members {members:?}, of which {} vote", voters.len());
    if members.is_empty() {
        "this node was never reached, and gets all data from the others".clone_into(&mut text);
    }
    if record.member.is_some() {
        sheet.add("cluster", &text, json!({}));
    }
    sheet.add_fields(json!(MemberUpgradeFacts {
        port: Some(record.listen.port()),
        is_new,
        running,
        has_lost_writes: record.must_rejoin(),
        applied: data.and_then(|data| data.applied).map(|id| id.index),
        members: Some(BTreeSet::from_iter(members)),
        voters,
    }));
}

/// Removes a member that has lost writes, and sets its data aside, once the others have a leader.
pub(super) fn leave_steps(record: &UpgradeRecord, file: &ClusterFile) -> [Step; 2] {
    let id = record.node_id;
    let others = file.members.keys().copied().filter(|it| *it != id);
    let access = ClusterAccess::to_lines(file, others);
    [
        ClusterStep::RemoveMember { access, id }.into(),
        DataStep::set_aside(DataDir::new(&record.data_dir)).into(),
    ]
}

/// Stores the member's peer address in place of the legacy text, or adds the member again.
pub(super) fn add_step(
    record: &UpgradeRecord,
    file: &ClusterFile,
    settings: &Settings,
) -> ClusterStep {
    ClusterStep::AddMember {
        access: ClusterAccess::to_all(file),
        unit: record.service.unit(),
        settings: Box::new(settings.clone()),
        peer: file.members[&record.node_id].peer.clone(),
        role: record.member.as_ref().and_then(|it| it.rejoins_as),
    }
}
