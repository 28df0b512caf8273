//! Machines and their cluster in memory. The survey, the decisions and the plans are the real ones; this
//! file supplies their facts, and carries out their steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::connection::explore::Responses;
use crate::error::CtlError;
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::history::{self, MemberHistory, Subject, Values};
use crate::host::cluster::survey::{ClusterSurvey, Nodes};
use crate::host::cluster::{host_of, http_of};
use crate::host::join::config::MemberConfig;
use crate::host::join::decision::{JoinAction, JoinDecision};
use crate::host::join::facts::{JoinFacts, JoinRequest, NodeState, OwnData, UnfinishedJoin};
use crate::host::join::plan;
use crate::host::join::probe::{ProbeResults, Problem};
use crate::host::plan::Plan;
use crate::host::refusal::Refusal;
use crate::host::samples;
use crate::host::steps::{ClusterStep, DataStep, FileStep, Step, UnitStep};
use aspen_base::config::cluster_file::{ClusterFile, MemberLine};
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::values::Secret;
use aspen_base::protocol::api::requests::Role;
use aspen_base::protocol::api::responses::{Member, Status};
use aspen_base::protocol::member_settings::{
    ApiProtection, TokenDigest, TokenFingerprints, roles_with_other_tokens,
};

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
    pub(super) known: KnownMembers,
    /// The names from a cluster file that its certificate has.
    pub(super) names: Vec<String>,
    /// The cluster whose data it has, and the id under which it has got that.
    pub(super) data: Option<(String, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) machines: Vec<Machine>,
    pub(super) cluster_id: String,
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) former: BTreeSet<u64>,
    /// The cluster before the last restore, or that of a spare machine. Its members serve it until they are
    /// replaced.
    pub(super) old: (String, BTreeMap<u64, Member>),
    /// What the operator gives as `--cluster-id`.
    pub(super) intended: Option<String>,
    /// Chooses the leader among the members that run.
    pub(super) election: usize,
}

/// The nodes, as they answer to an admin token. A machine always reaches its `own` node.
struct Asked<'a> {
    world: &'a World,
    token: Secret,
    own: Option<usize>,
}

impl Nodes for Asked<'_> {
    fn statuses_at(&self, addresses: &[String]) -> Responses {
        let world = self.world;
        let accepts = |at: &usize| {
            self.own == Some(*at) || world.accepts(*at, Credential::AdminToken, &self.token)
        };
        let fetch = |address: &String| {
            let status = world
                .machine_at(address)
                .filter(accepts)
                .map(|at| world.status(at));
            (
                address.clone(),
                status.ok_or_else(|| CtlError::Transient(String::new())),
            )
        };
        addresses.iter().map(fetch).collect()
    }

    fn members_at(&self, _: &[String], _: &ClusterFile) -> Option<Vec<Member>> {
        (0..self.world.machines.len()).find_map(|at| self.world.member_on(at))?;
        let members = self.world.members.values().map(|member| Member {
            reachable: Some(self.world.leader_reaches(member.id)),
            ..member.clone()
        });
        Some(members.collect())
    }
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
            http: Some(format!("{}:8080", host_of(peer))),
            last_heard_ms: Some(0),
            ..Member::default()
        };
        self.members.insert(id, member);
    }

    pub(super) fn remove_member(&mut self, id: u64) {
        self.members.remove(&id).unwrap();
        self.former.insert(id);
        self.record_members();
    }

    /// `aspenctl members add` on the machine `asked`, for the removed member that runs on `machine`. Returns
    /// whether that is a member again.
    pub(super) fn add_removed_member(&mut self, machine: usize, asked: usize) -> bool {
        let (new, own) = (&self.machines[machine], &self.machines[asked]);
        let id = new.id.unwrap();
        let secret = &own.stored[&Credential::Secret].current;
        let is_added = new.data == Some((self.cluster_id.clone(), id))
            && self.accepts(machine, Credential::Secret, secret)
            && roles_with_other_tokens(&own.fingerprints(), &new.fingerprints()).is_empty();
        if is_added {
            self.add_member(id, &line_at(&new.host).peer, true);
            self.former.remove(&id);
            self.record_members();
        }
        is_added
    }

    pub(super) fn lines(&self) -> BTreeMap<u64, MemberLine> {
        let members = self.members.iter();
        members
            .map(|(id, member)| (*id, line_at(host_of(&member.address))))
            .collect()
    }

    /// What each running member does after a change.
    pub(super) fn record_members(&mut self) {
        for at in 0..self.machines.len() {
            if let Some(id) = self.member_on(at) {
                self.machines[at].known.is_learner = !self.members[&id].voter;
                self.machines[at].known = self.machines[at]
                    .known
                    .updated(&self.cluster_id, self.lines());
            }
        }
    }

    /// An address in the leader's configuration overrides the stored one.
    fn leader_reaches(&self, id: u64) -> bool {
        let running =
            Vec::from_iter((0..self.machines.len()).filter(|at| self.member_on(*at).is_some()));
        let leader = running[self.election % running.len()];
        let configured = self.machines[leader].addresses.get(&Subject::Peer(id));
        let dialled = self.machine_at(configured.unwrap_or(&self.members[&id].address));
        dialled
            .into_iter()
            .chain([leader])
            .any(|at| self.member_on(at) == Some(id))
    }

    /// `aspenctl cluster-file`
    pub(super) fn export(&self, machine: usize) -> ClusterFile {
        let machine = &self.machines[machine];
        let mut file = machine.copy.clone().unwrap();
        file.members = self.lines();
        file.cluster_id = Some(self.cluster_id.clone());
        for (credential, pair) in &machine.stored {
            credential.set_in_file(&mut file, pair.clone());
        }
        history::record(&mut file);
        history::mark_as_current(&mut file);
        ClusterFile::parse(file.to_text().as_bytes()).unwrap()
    }

    fn accepts(&self, machine: usize, credential: Credential, value: &Secret) -> bool {
        let running = self.machines[machine].running.as_ref();
        running.is_some_and(|running| running[&credential].values().any(|own| own == value))
    }

    fn status(&self, at: usize) -> Status {
        let machine = &self.machines[at];
        let mut status = Status {
            node_id: machine.id.unwrap(),
            membership: "joining".into(),
            ..Status::default()
        };
        let Some((cluster, id)) = &machine.data else {
            return status;
        };
        status.cluster_id = Some(cluster.clone());
        if self.member_on(at).is_some() {
            status.members = self.members.values().cloned().collect();
            status.former_members = self.former.iter().copied().collect();
        } else if *cluster == self.old.0 && self.old.1.contains_key(id) {
            status.members = self.old.1.values().cloned().collect();
        }
        status.membership = if status.members.is_empty() {
            "removed"
        } else {
            "voter"
        }
        .into();
        for (subject, address) in &machine.addresses {
            if let Subject::Peer(id) = subject
                && !self.members.contains_key(id)
            {
                status.configured_peers.insert(*id, address.clone());
            }
        }
        status
    }

    /// From the machine of `own_line`, or from outside.
    pub(super) fn survey(&self, file: &mut ClusterFile, own_line: Option<u64>) -> ClusterSurvey {
        let own = own_line.and_then(|line| self.machine_at(&file.members[&line].peer));
        let nodes = Asked {
            world: self,
            token: file.admin_token.clone().unwrap(),
            own,
        };
        let machine = own.map(|at| &self.machines[at]);
        let counts = machine.is_some_and(|machine| machine.running.is_some());
        ClusterSurvey::read(
            &nodes,
            file,
            own_line,
            counts,
            machine.iter().flat_map(|machine| machine.known.lines()),
            self.intended.as_deref(),
        )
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
            results.has_other_names = self.machines[at].names != file.names;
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
        let survey = self.survey(&mut file, Some(line));
        let own_cluster = machine.data.as_ref().map(|(cluster, _)| cluster.as_str());
        let intended = self.intended.as_deref();
        survey.require_clear_choice(intended, own_cluster, &machine.known, &file)?;
        let cluster = survey.cluster.clone().unwrap_or_default();
        let present = cluster.with_present_addresses(&file, line);
        let in_copy = machine
            .copy
            .as_ref()
            .map(history::values_of)
            .unwrap_or_default();
        let mut in_force = in_copy.clone();
        in_force.retain(|subject, _| matches!(subject, Subject::Ca | Subject::Names));
        in_force.extend(machine.addresses.clone());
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
            corrections: survey.corrections,
            known: machine.known.clone(),
            in_copy,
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
            cluster: survey.cluster,
            probes: if is_probed {
                self.probe(&present, line)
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
        if let Some(joins) = &decision.joins {
            assert_eq!(
                joins.cluster_id, self.cluster_id,
                "it joins the wrong cluster"
            );
        }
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
            is_in_force: false,
            has_current_copy: false,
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
        assert!(
            self.leader_reaches(id),
            "node {id} waits for a leader that dials another address"
        );
        self.record_members();
    }
}

impl Machine {
    fn fingerprints(&self) -> TokenFingerprints {
        let mut api = ApiProtection::default();
        for (credential, pair) in self.running.iter().flatten() {
            if *credential != Credential::Secret {
                let tokens = pair.values().map(|token| TokenDigest::of(token.reveal()));
                api.tokens
                    .insert(credential.key().to_owned(), tokens.collect());
            }
        }
        api.token_fingerprints(b"key")
    }

    fn write(&mut self, what: &str, decision: &JoinDecision) {
        let file = &decision.file;
        if what == "credentials" {
            self.names.clone_from(&file.names);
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
            // As in `member_setup`. Each member has two addresses.
            let is_needed = self.addresses.len() < 4 || file.cluster_id.is_none();
            for (id, line) in &file.members {
                let is_taken = self.addresses.values().any(|address| *address == line.peer);
                if is_needed && !is_taken || self.addresses.contains_key(&Subject::Peer(*id)) {
                    self.addresses.insert(Subject::Peer(*id), line.peer.clone());
                    self.addresses
                        .insert(Subject::Http(*id), http_of(file, *id));
                }
            }
        }
    }
}
