//! Reads what `join` depends on: the machine's own data and history, and the cluster that answers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::probe::{self, ProbeResults};
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::file;
use crate::host::cluster::history::{self, MemberHistory};
use crate::host::cluster::survey::{ClusterSurvey, Corrections, RunningCluster};
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::setup::own_service::OwnService;
use crate::host::steps::aside;
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::settings::Settings;
use aspen_base::fs::durable;
use aspen_base::protocol::api::requests::Role;
use aspen_base::protocol::api::responses::Status;
use aspen_migration::migration::detect::summary::{DataSummary, stored_identity};

/// What the operator has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JoinRequest {
    pub(super) may_replace: bool,
    pub(super) is_learner: bool,
    pub(super) caller: Caller,
}

/// Who runs the command on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Caller {
    #[default]
    Operator,
    /// `--via`, which has every member check the file.
    Via,
    /// `--via`, before the other members have the new address of this one.
    ViaBeforeOthers,
}

/// What the decision depends on.
pub(super) struct JoinFacts {
    /// With the corrections.
    pub(super) file: ClusterFile,
    pub(super) corrections: Corrections,
    pub(super) line: u64,
    /// The node's ID so far, and whether its configuration has `cluster.join`.
    pub(super) configured_id: u64,
    pub(super) is_joining: bool,
    pub(super) own: OwnData,
    pub(super) known: KnownMembers,
    /// The values in the member's copy of the cluster file.
    pub(super) in_copy: history::Values,
    pub(super) history: MemberHistory,
    /// The credentials of the service that have a second value.
    pub(super) rotating: Vec<(Credential, CredentialPair)>,
    pub(super) unfinished: Option<UnfinishedJoin>,
    pub(super) cluster: Option<RunningCluster>,
    /// Empty for a member that can only keep its data.
    pub(super) probes: ProbeResults,
}

/// What a `join` has decided, from its first step to its last. The cluster may forget both the former
/// member's role and that it is being replaced. This is a stored format: see docs/internals/formats.md.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UnfinishedJoin {
    pub(super) cluster_id: String,
    pub(super) id: u64,
    pub(super) role: Role,
    pub(super) replaces: bool,
}

/// The data on this machine.
#[derive(Default)]
pub(super) struct OwnData {
    /// Whether it has applied an entry, or cannot be read.
    pub(super) exists: bool,
    /// Whether a node has run here, even if it has applied nothing.
    pub(super) has_files: bool,
    pub(super) node_id: Option<u64>,
    pub(super) cluster_id: Option<String>,
    pub(super) applied: Option<u64>,
    pub(super) node: NodeState,
    /// The peer addresses in its own list of members.
    pub(super) peers: BTreeMap<u64, String>,
    /// Whether its node runs, and is the only member of its cluster.
    pub(super) is_alone: bool,
    /// Its role in its own list of members, if that can be read and has it.
    pub(super) is_voter: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NodeState {
    /// It is stopped, fenced or corrupt.
    #[default]
    Down,
    WithoutLeader,
    Works,
}

impl JoinFacts {
    pub(super) fn read(
        mut file: ClusterFile,
        line: u64,
        service: &OwnService,
        request: JoinRequest,
        intended: Option<&str>,
    ) -> Result<Self, Refusal> {
        let own = OwnData::read(service, service.status().as_ref());
        let settings = service.loaded.as_ref().map(|it| &it.settings);
        let mut configured_id = settings.map_or(line, |it| it.node.id);
        let mut is_joining = settings.is_some_and(|it| it.cluster.join);
        // The disk may have moved to a machine with the default configuration. But an interrupted `join`
        // has configured the new ID beside the former data.
        if own.exists && !is_joining {
            configured_id = own.node_id.unwrap_or(configured_id);
            // A template has taken the place of the configuration in which a replacement was recorded.
            is_joining = service
                .loaded
                .as_ref()
                .is_some_and(LoadedConfig::uses_id_file)
                && configured_id != line
                && own.peers.get(&configured_id) == Some(&file.members[&line].peer);
        }
        // A node that was started alone by mistake is node 1 of a cluster that does not count.
        let counts = service.is_up && (configured_id == line || is_joining);
        let mut access = ClusterAccess::to_all(&file);
        if let Some(settings) = settings {
            access = access.with_local(line, settings);
        }
        let known = KnownMembers::read(&service.config_file());
        let read = |file: &mut ClusterFile, intended: Option<&str>| {
            ClusterSurvey::read(&access, file, Some(line), counts, known.lines(), intended)
        };
        let mut survey = read(&mut file, intended);
        let recovered = survey.recovered_at(&file, [line]);
        if intended.is_none() && recovered.is_some() {
            survey = read(&mut file, recovered.as_deref());
        }
        let intended = intended.or(recovered.as_deref());
        survey.require_clear_choice(intended, own.cluster_id.as_deref(), &known, &file)?;
        let unfinished = read_text(&service.service.unfinished_join_file());
        let unfinished: Option<UnfinishedJoin> =
            unfinished.and_then(|text| serde_json::from_str(&text).ok());
        let mut probes = ProbeResults::default();
        if !own.exists || request.may_replace || unfinished.is_some() {
            probes = probe::run(&file, line, &survey);
        }
        Ok(Self {
            file,
            corrections: survey.corrections,
            line,
            configured_id,
            is_joining,
            own,
            known,
            in_copy: file::copy_of(&service.service)
                .as_ref()
                .map(history::values_of)
                .unwrap_or_default(),
            history: settings
                .map(|settings| read_history(service, settings))
                .unwrap_or_default(),
            rotating: settings.map(rotating_credentials).unwrap_or_default(),
            unfinished,
            cluster: survey.cluster,
            probes,
        })
    }
}

fn read_history(service: &OwnService, settings: &Settings) -> MemberHistory {
    let copy = file::copy_of(&service.service);
    MemberHistory {
        in_force: history::values_in_force(settings, copy.as_ref()),
        fingerprints: file::history_of(&service.service, settings),
        is_complete: !settings.cluster.join || copy.is_none(),
    }
}

fn rotating_credentials(settings: &Settings) -> Vec<(Credential, CredentialPair)> {
    let pairs = Credential::ALL
        .into_iter()
        .filter_map(|credential| Some((credential, credential.of_settings(settings)?)));
    pairs.filter(|(_, pair)| pair.second.is_some()).collect()
}

impl OwnData {
    fn read(service: &OwnService, status: Option<&Status>) -> Self {
        let dir = service.data_dir();
        let has_files = durable::has_node_data(dir.path());
        if let Some(status) = status {
            let node = if status.barred.is_some() || status.integrity.damage.is_some() {
                NodeState::Down
            } else if status.leader.is_none() {
                NodeState::WithoutLeader
            } else {
                NodeState::Works
            };
            return Self {
                exists: status.last_applied.is_some_and(|index| index > 0)
                    || status.barred.is_some(),
                has_files,
                node_id: Some(status.node_id),
                cluster_id: status.cluster_id.clone(),
                applied: status.last_applied,
                node,
                peers: status
                    .members
                    .iter()
                    .map(|member| (member.id, member.address.clone()))
                    .collect(),
                is_alone: status.members.len() == 1,
                is_voter: status.is_member().then(|| status.membership == "voter"),
            };
        }
        let identity = stored_identity(&dir);
        let node_id = identity.as_ref().map(|identity| identity.node_id);
        match DataSummary::read(&dir) {
            Ok(Some(data)) => Self {
                exists: data.applied.is_some_and(|id| id.index > 0),
                has_files,
                node_id,
                is_voter: node_id.and_then(|id| data.is_voter(id)),
                cluster_id: identity
                    .map(|identity| identity.cluster_id)
                    .or(data.cluster_id),
                applied: data.applied.map(|id| id.index),
                peers: data
                    .membership
                    .nodes
                    .into_iter()
                    .map(|(id, node)| (id, node.addr))
                    .collect(),
                ..Self::default()
            },
            _ => Self {
                exists: has_files || aside::is_setting_aside(&dir),
                has_files,
                ..Self::default()
            },
        }
    }
}
