//! Machines and their cluster in memory. The decisions and the plans are the real ones; this file supplies
//! their facts, and carries out their steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::cluster_file::{ClusterFile, MemberLine};
use crate::config::settings::Secret;
use crate::ctl::machine::cluster::credentials::{Credential, CredentialPair};
use crate::ctl::machine::cluster::history::{self, MemberHistory, Subject, Values};
use crate::ctl::machine::cluster::{host_of, http_of};
use crate::ctl::machine::join::config::MemberConfig;
use crate::ctl::machine::join::decision::{JoinAction, JoinDecision};
use crate::ctl::machine::join::facts::{
    JoinFacts, JoinRequest, NodeState, OwnData, UnfinishedJoin,
};
use crate::ctl::machine::join::plan;
use crate::ctl::machine::join::probe::{ProbeResults, Problem};
use crate::ctl::machine::join::survey::RunningCluster;
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::samples;
use crate::ctl::machine::steps::{ClusterStep, DataStep, FileStep, Step, UnitStep};
use crate::format::wire::api::answers::Member;
use crate::format::wire::api::requests::Role;

pub(super) type Credentials = BTreeMap<Credential, CredentialPair>;

#[derive(Clone, Debug, Default)]
pub(super) struct Machine {
    pub(super) host: String,
    /// `node.id`, once it has a configuration.
    pub(super) id: Option<u64>,
    pub(super) is_joining: bool,
    /// `cluster.initial_members`
    pub(super) addresses: Values,
    pub(super) stored: Credentials,
    /// What its node has loaded, if it runs.
    pub(super) running: Option<Credentials>,
    pub(super) copy: Option<ClusterFile>,
    pub(super) unfinished: Option<UnfinishedJoin>,
    pub(super) has_files: bool,
    /// The cluster whose data it has, and the id under which it has got that.
    pub(super) data: Option<(String, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) machines: Vec<Machine>,
    pub(super) cluster_id: String,
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) former: BTreeSet<u64>,
}

/// A `join` that is about to run on a machine.
pub(super) struct PlannedJoin {
    machine: usize,
    decision: JoinDecision,
    pub(super) plan: Plan,
}

pub(super) fn line_at(host: &str) -> MemberLine {
    MemberLine {
        peer: format!("{host}:7000"),
        http: None,
    }
}

impl World {
    pub(super) fn machine_at(&self, peer: &str) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| machine.host == host_of(peer))
    }

    /// Its id, if it runs as a member.
    pub(super) fn member_on(&self, machine: usize) -> Option<u64> {
        let machine = &self.machines[machine];
        let (cluster, id) = machine.data.as_ref()?;
        let is_member = *cluster == self.cluster_id && self.members.contains_key(id);
        (is_member && machine.running.is_some() && machine.id == Some(*id)).then_some(*id)
    }

    pub(super) fn add_member(&mut self, id: u64, peer: &str, voter: bool) {
        let member = Member {
            id,
            address: peer.to_owned(),
            voter,
            last_heard_ms: Some(0),
            ..Member::default()
        };
        self.members.insert(id, member);
    }

    pub(super) fn remove_member(&mut self, id: u64) {
        self.members.remove(&id).unwrap();
        self.former.insert(id);
    }

    /// `aspenctl cluster-file`
    pub(super) fn export(&self, machine: usize) -> ClusterFile {
        let machine = &self.machines[machine];
        let mut file = machine.copy.clone().unwrap();
        file.members = self
            .members
            .iter()
            .map(|(id, it)| (*id, line_at(host_of(&it.address))))
            .collect();
        file.cluster_id = Some(self.cluster_id.clone());
        for (credential, pair) in &machine.stored {
            credential.set_in_file(&mut file, pair.clone());
        }
        history::record(&mut file);
        ClusterFile::parse(file.to_text().as_bytes()).unwrap()
    }

    fn accepts(&self, machine: usize, credential: Credential, value: &Secret) -> bool {
        let running = self.machines[machine].running.as_ref();
        running.is_some_and(|running| running[&credential].values().any(|own| own == value))
    }

    /// What the lines of `file` answer to its admin token. A machine always reaches its `own` node.
    pub(super) fn survey(&self, file: &ClusterFile, own: Option<usize>) -> Option<RunningCluster> {
        let mut cluster = RunningCluster {
            id: self.cluster_id.clone(),
            former: self.former.clone(),
            ..RunningCluster::default()
        };
        for (line, address) in &file.members {
            let token = file.admin_token.as_ref().unwrap();
            let answers = |at: &usize| {
                self.machines[*at].running.is_some()
                    && (own == Some(*at) || self.accepts(*at, Credential::AdminToken, token))
            };
            let Some(at) = self.machine_at(&address.peer).filter(answers) else {
                continue;
            };
            if self.member_on(at).is_some() {
                cluster.lines.insert(*line);
                for (subject, address) in &self.machines[at].addresses {
                    if let Subject::Peer(id) = subject
                        && !self.members.contains_key(id)
                    {
                        cluster.configured.insert((*id, address.clone()));
                    }
                }
            } else if self.machines[at].data.is_none() {
                cluster.waiting.insert(*line);
            }
        }
        let members = self.members.values().map(|member| Member {
            reachable: Some(
                self.machine_at(&member.address)
                    .and_then(|at| self.member_on(at))
                    == Some(member.id),
            ),
            ..member.clone()
        });
        cluster.members = Some(members.collect());
        (!cluster.lines.is_empty()).then_some(cluster)
    }

    fn probe(&self, file: &ClusterFile, own_line: u64) -> ProbeResults {
        let mut results = ProbeResults::default();
        for (line, address) in file.members.iter().filter(|(line, _)| **line != own_line) {
            let Some(at) = self
                .machine_at(&address.peer)
                .filter(|at| self.member_on(*at).is_some())
            else {
                continue;
            };
            for (credential, running) in self.machines[at].running.iter().flatten() {
                let listed = credential.of_file(file).unwrap();
                let fits = if *credential == Credential::Secret {
                    listed.current == running.current
                } else {
                    let has_second = listed
                        .second
                        .as_ref()
                        .is_some_and(|second| self.accepts(at, *credential, second));
                    self.accepts(at, *credential, &listed.current)
                        && (running.second.is_none() || has_second)
                };
                if !fits {
                    results
                        .problems
                        .push((*line, Problem::Rejects(credential.key().to_owned())));
                }
                if running.second.is_some() && *credential != Credential::Secret {
                    results.rotating.insert(*credential);
                }
            }
        }
        results
    }

    fn facts(
        &self,
        at: usize,
        mut file: ClusterFile,
        request: JoinRequest,
    ) -> Result<JoinFacts, Refusal> {
        let machine = &self.machines[at];
        let mut lines = file.members.iter();
        let (&line, _) = lines
            .find(|(_, line)| host_of(&line.peer) == machine.host)
            .ok_or(Refusal::NoOwnLine(Vec::new()))?;
        let corrections = self
            .survey(&file, Some(at))
            .map(|cluster| cluster.correct(&mut file, Some(line)));
        let mut in_force = machine.addresses.clone();
        in_force.extend(
            machine
                .stored
                .iter()
                .map(|(it, pair)| (it.subject(), pair.current.reveal().to_owned())),
        );
        let is_probed =
            machine.data.is_none() || request.may_replace || machine.unfinished.is_some();
        let node = match (&machine.running, self.member_on(at)) {
            (None, _) => NodeState::Down,
            (Some(_), None) => NodeState::WithoutLeader,
            (Some(_), Some(_)) => NodeState::Works,
        };
        Ok(JoinFacts {
            corrections: corrections.unwrap_or_default(),
            line,
            configured_id: machine.id.unwrap_or(line),
            is_joining: machine.is_joining,
            own: OwnData {
                exists: machine.data.is_some(),
                has_files: machine.has_files,
                cluster_id: machine.data.clone().map(|(cluster, _)| cluster),
                node,
                ..OwnData::default()
            },
            history: MemberHistory {
                in_force,
                fingerprints: machine
                    .copy
                    .clone()
                    .map(|copy| copy.history)
                    .unwrap_or_default(),
                is_complete: !machine.is_joining,
            },
            rotating: machine
                .stored
                .clone()
                .into_iter()
                .filter(|(_, pair)| pair.second.is_some())
                .collect(),
            unfinished: machine.unfinished.clone(),
            cluster: self.survey(&file, Some(at)),
            probes: if is_probed {
                self.probe(&file, line)
            } else {
                ProbeResults::default()
            },
            file,
        })
    }

    pub(super) fn plan_join(
        &self,
        machine: usize,
        file: &ClusterFile,
        request: JoinRequest,
    ) -> Result<PlannedJoin, Refusal> {
        let facts = self.facts(machine, file.clone(), request)?;
        let decision = facts.decide(request)?;
        let is_first_cluster = self.members.is_empty();
        assert_eq!(
            decision.action == JoinAction::Found,
            is_first_cluster,
            "a second cluster is founded"
        );
        let mut own = samples::own_service();
        own.is_up = self.machines[machine].running.is_some();
        let write = |path: std::path::PathBuf, text| FileStep::write(path, text, "");
        let config = MemberConfig {
            settings: own.loaded.as_ref().unwrap().settings.clone(),
            needs_restart: self.machines[machine].id != Some(decision.id),
            warning: None,
            has_own_certificate: false,
            steps: vec![
                write(own.service.cluster_file(), decision.interim_file.to_text()),
                write("credentials".into(), String::new()),
                write("config".into(), String::new()),
            ],
        };
        let plan = plan::plan(&own, facts.line, &decision, config);
        Ok(PlannedJoin {
            machine,
            decision,
            plan,
        })
    }

    /// Carries out the first `count` steps. If they end with the last request, it is `cut_short`.
    pub(super) fn run(&mut self, join: &PlannedJoin, count: usize, cut_short: bool) {
        for (number, step) in (1..).zip(&join.plan.steps).take(count) {
            let machine = &mut self.machines[join.machine];
            match step {
                Step::File(FileStep::Write { path, text, .. }) => {
                    match path.extension().and_then(|it| it.to_str()) {
                        Some("json") => machine.unfinished = serde_json::from_str(text).unwrap(),
                        Some("toml") => {
                            machine.copy = Some(ClusterFile::parse(text.as_bytes()).unwrap())
                        }
                        _ => machine.write(&path.to_string_lossy(), &join.decision),
                    }
                }
                Step::File(FileStep::Remove { path, .. })
                    if path.extension() == Some("json".as_ref()) =>
                {
                    machine.unfinished = None
                }
                Step::Unit(UnitStep::Stop(_)) => machine.running = None,
                Step::Unit(UnitStep::Start(_) | UnitStep::Reload(_)) => {
                    machine.running = Some(machine.stored.clone());
                    machine.has_files = true;
                }
                Step::Data(DataStep::SetAside { .. }) => {
                    (machine.data, machine.has_files) = (None, false)
                }
                Step::Cluster(ClusterStep::RemoveMember { id, .. }) => {
                    assert!(
                        machine.running.is_some(),
                        "node {id} is removed before its successor runs"
                    );
                    self.remove_member(*id);
                }
                Step::Cluster(ClusterStep::AddMember { peer, role, .. }) => {
                    // The cluster adds a learner first, and promotes it when it has caught up.
                    let is_promoted = *role == Some(Role::Voter) && !(cut_short && number == count);
                    self.add(join.machine, peer, is_promoted);
                }
                _ => {}
            }
        }
    }

    fn add(&mut self, machine: usize, peer: &str, is_promoted: bool) {
        let machine = &mut self.machines[machine];
        let id = machine.id.unwrap();
        let own_data = Some((self.cluster_id.clone(), id));
        assert!(!self.former.contains(&id), "the id {id} is used again");
        let known = self.members.get(&id);
        assert_eq!(
            machine.data,
            known.and(own_data.clone()),
            "node {id} would be barred"
        );
        let mut others = self.members.values().filter(|member| member.id != id);
        assert!(
            others.all(|member| member.address != peer),
            "{peer} is taken"
        );
        machine.data = own_data;
        let voter = is_promoted || known.is_some_and(|member| member.voter);
        self.add_member(id, peer, voter);
    }
}

impl Machine {
    fn write(&mut self, what: &str, decision: &JoinDecision) {
        let file = &decision.file;
        if what == "credentials" {
            for credential in Credential::ALL {
                let mut pair = credential.of_file(file).unwrap();
                if decision.action == JoinAction::Keep && credential == Credential::Secret {
                    pair.second.clone_from(&self.stored[&credential].second);
                }
                self.stored.insert(credential, pair);
            }
        } else if what == "config" {
            self.id = Some(decision.id);
            self.is_joining |= decision.action == JoinAction::Join;
            let is_first = self.addresses.is_empty();
            for (id, line) in &file.members {
                if is_first || self.addresses.contains_key(&Subject::Peer(*id)) {
                    self.addresses.insert(Subject::Peer(*id), line.peer.clone());
                    self.addresses
                        .insert(Subject::Http(*id), http_of(file, *id));
                }
            }
        }
    }
}
