//! Decides how a machine becomes a member: from the cluster that answers, and from its own data. It reads
//! and changes nothing.
//!
//! | a cluster answers | own data | the machine |
//! |---|---|---|
//! | none | none | is a founder, unless the file is of a cluster that has run |
//! | none, or its own | some | keeps its data and its id, and gets the deliberate changes in the file |
//! | with a leader | none | joins; it replaces a member at its address only with `--replace` |
//! | with a leader | of another cluster or a removed member, or fenced, corrupt or stopped | joins empty, with `--replace` |
//! | without a leader | none, or not its own | is refused |
//!
//! A new member's ID is higher than all that the members know. A restore forgets former IDs, but leaves their
//! addresses in `[cluster.initial_members]`. So `join` also avoids an ID that a member has configured at
//! another address.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::facts::{Caller, JoinFacts, JoinRequest, NodeState, UnfinishedJoin};
use super::probe::Problem;
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::history::{self, Change, Subject};
use crate::host::cluster::survey::RunningCluster;
use crate::host::refusal::Refusal;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::model::limits::MAX_VOTERS;
use aspen_base::protocol::api::requests::Role;
use aspen_base::protocol::api::responses::Member;

/// How the machine becomes a member.
pub(super) struct JoinDecision {
    pub(super) id: u64,
    pub(super) action: JoinAction,
    /// What the member gets, and keeps as its copy.
    pub(super) file: ClusterFile,
    /// Its copy until `changes` are applied.
    pub(super) interim_file: ClusterFile,
    pub(super) changes: Vec<Change>,
    /// The rotations of tokens on which the file and the node differ.
    pub(super) rotations: Vec<(Credential, Rotation)>,
    /// The members whose new addresses it needs in its configuration, in order to reach a quorum.
    pub(super) overridden: Vec<u64>,
    /// The other differences between the operator's file and the cluster.
    pub(super) differences: Vec<String>,
    /// The members that the operator's file lacks.
    pub(super) unlisted: Vec<u64>,
    /// Whether the cluster has stored another address for it.
    pub(super) moves: bool,
    /// Whether its node takes part in the cluster already, at the address of its line.
    pub(super) is_in_place: bool,
    /// Whether its line has the id of a member that works on another machine.
    pub(super) is_line_taken: bool,
    /// The peer addresses of the other nodes that serve another cluster.
    pub(super) left_behind: BTreeSet<String>,
    /// The lines of the cluster that is to add it, or to store its address. `None` if there is none to ask.
    pub(super) cluster_lines: Option<BTreeSet<u64>>,
    /// Set if it is to be added.
    pub(super) joins: Option<UnfinishedJoin>,
    pub(super) sets_data_aside: bool,
    /// Its former identity.
    pub(super) removes: Option<u64>,
    pub(super) warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum JoinAction {
    /// It keeps its data and its id.
    Keep,
    /// It is one of the first members of a new cluster.
    Found,
    /// It starts empty, and waits to be added.
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rotation {
    /// The file has a second token, which the node lacks.
    Begins,
    /// The node has a second token, which the file lacks.
    Continues,
    /// The file's token is the node's second one.
    Ends,
}

impl JoinDecision {
    pub(super) fn changes_secret(&self) -> bool {
        let mut changes = self.changes.iter();
        changes.any(|change| change.subject == Subject::Secret && change.from.is_some())
    }
}

impl JoinFacts {
    pub(super) fn decide(&self, request: JoinRequest) -> Result<JoinDecision, Refusal> {
        self.require_current_file(request)?;
        self.choose_action(request)
    }

    /// No action may undo a later change. A machine that is going to join may have missed changes itself, so
    /// the members judge what they share: see `probe`. Otherwise the machine's own history does.
    fn require_current_file(&self, request: JoinRequest) -> Result<(), Refusal> {
        let mut outdated = self.history_with_stored_addresses().outdated_in(&self.file);
        let mut elsewhere = self
            .cluster
            .as_ref()
            .map(|cluster| cluster.elsewhere.clone())
            .unwrap_or_default();
        // An interrupted run has written the copy, and not yet the settings.
        let wanted = history::values_of(&self.file);
        let is_replaced = |subject: &Subject| self.in_copy.get(subject) != wanted.get(subject);
        if self.keeps_data(request) {
            elsewhere.remove(&self.line);
        } else if let Some(cluster) = &self.cluster {
            let member = cluster.member_of_line(&self.file, self.line);
            let is_member_here = member.is_some_and(|member| member.address == self.peer());
            outdated.retain(|subject| {
                *subject == Subject::Peer(self.line) && !is_member_here && is_replaced(subject)
            });
            // With --via, the members may be about to get the file's names.
            if self.probes.has_other_names && request.caller == Caller::Operator {
                outdated.push(Subject::Names);
            }
            elsewhere.retain(|line| *line == self.line);
        } else {
            outdated.retain(|subject| subject.is_credential() && is_replaced(subject));
        }
        if !outdated.is_empty() {
            let rejection = self.refusal_by(|problem| matches!(problem, Problem::Rejects(_)));
            return Err(rejection.unwrap_or_else(|| {
                Refusal::OutdatedFile(outdated.iter().map(ToString::to_string).collect())
            }));
        }
        if let Some(line) = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.misnumbered_line(&self.file))
        {
            return Err(Refusal::IdInUse(line));
        }
        match elsewhere.first() {
            Some(line) if request.caller == Caller::Operator => Err(Refusal::IdInUse(*line)),
            _ => Ok(()),
        }
    }

    fn has_fitting_id(&self) -> bool {
        self.configured_id == self.line || self.is_joining
    }

    fn is_removed(&self) -> bool {
        let members = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.members.as_ref());
        self.is_own()
            && members
                .is_some_and(|members| members.iter().all(|member| member.id != self.configured_id))
    }

    fn keeps_data(&self, request: JoinRequest) -> bool {
        let has_data = match &self.cluster {
            Some(cluster) => self.is_own() && self.resumable(cluster, request).is_none(),
            None => self.own.exists,
        };
        has_data
            && self.has_fitting_id()
            && !self.is_removed()
            && (!request.may_replace || self.own.node == NodeState::Works)
    }

    fn choose_action(&self, request: JoinRequest) -> Result<JoinDecision, Refusal> {
        if self.keeps_data(request) {
            return self.keep(request);
        }
        let cluster = self.cluster.as_ref();
        if let Some(cluster) = cluster
            && let Some(unfinished) = self.resumable(cluster, request)
        {
            return self.join(cluster, unfinished.clone());
        }
        if self.is_removed() && self.has_fitting_id() && !request.may_replace {
            return Err(Refusal::Removed(self.configured_id));
        }
        if self.own.exists && !self.has_fitting_id() && (cluster.is_none() || !request.may_replace)
        {
            return Err(Refusal::OtherNode {
                found: self.configured_id,
                line: self.line,
            });
        }
        let Some(cluster) = cluster else {
            return self.found(request);
        };
        if cluster.members.is_none() {
            return Err(self.no_cluster_reason());
        }
        if self.own.exists && !request.may_replace {
            return Err(Refusal::OtherData);
        }
        self.join(cluster, self.choose_identity(cluster, request)?)
    }

    fn is_own(&self) -> bool {
        let cluster_id = self.cluster.as_ref().map(|cluster| &cluster.id);
        self.own.exists && cluster_id.is_some() && self.own.cluster_id.as_ref() == cluster_id
    }

    fn peer(&self) -> &str {
        &self.file.members[&self.line].peer
    }

    fn decision(&self, id: u64, action: JoinAction, file: &ClusterFile) -> JoinDecision {
        let file = self.history.copy_after(file);
        let mut cluster = self.cluster.clone().unwrap_or_default();
        cluster.left_behind.remove(self.peer());
        JoinDecision {
            id,
            action,
            interim_file: file.clone(),
            file,
            changes: Vec::new(),
            rotations: Vec::new(),
            overridden: Vec::new(),
            differences: self.corrections.lines(),
            unlisted: self.corrections.unlisted.keys().copied().collect(),
            moves: false,
            is_in_place: false,
            is_line_taken: action == JoinAction::Join && cluster.elsewhere.contains(&self.line),
            left_behind: cluster.left_behind,
            cluster_lines: None,
            joins: None,
            sets_data_aside: false,
            removes: None,
            warnings: Vec::new(),
        }
    }

    /// The first problem of the other lines that `accepts` takes for a reason to refuse.
    fn refusal_by(&self, accepts: impl Fn(&Problem) -> bool) -> Option<Refusal> {
        let mut problems = self
            .probes
            .problems
            .iter()
            .filter(|(_, problem)| accepts(problem));
        problems.find_map(|(id, problem)| match (*id, problem.clone()) {
            (_, Problem::Silent(_)) => None,
            (id, Problem::Rejects(reason)) => Some(Refusal::Stranger { id, reason }),
            (id, Problem::Untrusted(reason)) => Some(Refusal::UntrustedMember { id, reason }),
            (id, Problem::Unusable(reason)) => Some(Refusal::MemberUnreachable { id, reason }),
        })
    }

    /// A member that refuses this machine says more than those that are silent.
    fn no_cluster_reason(&self) -> Refusal {
        self.refusal_by(|_| true).unwrap_or_else(|| {
            let problems = self.probes.problems.iter();
            let reasons = problems.filter_map(|(_, problem)| match problem {
                Problem::Silent(reason) => Some(reason.clone()),
                _ => None,
            });
            Refusal::NoLeader(reasons.collect())
        })
    }

    fn found(&self, request: JoinRequest) -> Result<JoinDecision, Refusal> {
        // The file with which a cluster was founded says nothing of the members that have joined since.
        let is_listed = |peer: &String| self.file.members.values().any(|line| line.peer == *peer);
        let has_grown = self
            .history
            .in_force
            .get(&Subject::Secret)
            .is_some_and(|secret| secret == self.file.secret.reveal())
            && !self.known.lines().all(|line| is_listed(&line.peer));
        let has_run =
            has_grown || self.own.exists || self.is_joining || self.file.cluster_id.is_some();
        if has_run || request.may_replace || self.refusal_by(|_| true).is_some() {
            return Err(self.no_cluster_reason());
        }
        if self.file.members.len() > MAX_VOTERS {
            return Err(Refusal::TooManyInitialMembers);
        }
        Ok(self.decision(self.line, JoinAction::Found, &self.file))
    }

    fn keep(&self, request: JoinRequest) -> Result<JoinDecision, Refusal> {
        let mut file = self.file.clone();
        let mut rotations = Vec::new();
        for credential in Credential::ALL {
            let rotation = self.apply_rotation(credential, &mut file)?;
            rotations.extend(rotation.map(|it| (credential, it)));
        }
        let mut changes = self.history_with_stored_addresses().changes_in(&file)?;
        let moves = self.moves_without_leader(&changes)?;
        let overridden = moves.keys().copied().collect();
        changes.extend(moves.into_values());
        file.cluster_id = self.own.cluster_id.clone().or(file.cluster_id);
        let mut decision = self.decision(self.configured_id, JoinAction::Keep, &file);
        decision.interim_file = self.history.copy_during(&file, &changes);
        decision.moves = changes
            .iter()
            .any(|change| change.subject == Subject::Peer(self.line))
            || self.own.node == NodeState::WithoutLeader
                && self
                    .own
                    .peers
                    .get(&self.configured_id)
                    .is_some_and(|address| address != self.peer());
        decision.is_in_place = !decision.moves
            && self.own.node != NodeState::Down
            && self
                .own
                .peers
                .get(&self.configured_id)
                .is_some_and(|it| it == self.peer());
        decision.changes = changes;
        decision.rotations = rotations;
        decision.overridden = overridden;
        if request.caller == Caller::ViaBeforeOthers {
            // The move is complete only when the cluster has stored the address.
            decision.file = decision.interim_file.clone();
        } else if let Some(cluster) = &self.cluster {
            // A new secret cuts the node off until the others have it.
            let has_leader = cluster.members.is_some() && !decision.changes_secret();
            if has_leader || self.own.is_alone {
                decision.cluster_lines = Some(cluster.lines.clone());
            }
        }
        // `--via` gives the option to all members, and means those that need it.
        if request.may_replace && request.caller == Caller::Operator {
            let warning =
                "This member works, so its data is not replaced. To replace it, stop it first.";
            decision.warnings.push(warning.to_owned());
        }
        Ok(decision)
    }

    /// Gives `file` the values of `credential` that the node is to have. A file without the node's second
    /// value leaves that in force, because clients may use it already.
    fn apply_rotation(
        &self,
        credential: Credential,
        file: &mut ClusterFile,
    ) -> Result<Option<Rotation>, Refusal> {
        let subject = credential.subject();
        let listed = credential.of_file(file);
        let Some((_, own)) = self.rotating.iter().find(|(it, _)| *it == credential) else {
            return match listed.and_then(|pair| pair.second) {
                Some(revoked) if self.history.has_had(subject, revoked.reveal()) => {
                    Err(Refusal::OutdatedFile(vec![subject.to_string()]))
                }
                new => Ok(new.map(|_| Rotation::Begins)),
            };
        };
        let is_secret = credential == Credential::Secret;
        match listed {
            Some(listed)
                if !is_secret
                    && own.second.as_ref() == Some(&listed.current)
                    && listed.second.is_none() =>
            {
                // Whoever knows the second token has a newer file than the node, whatever its history.
                file.history
                    .insert(history::fingerprint(subject, own.current.reveal()));
                Ok(Some(Rotation::Ends))
            }
            Some(listed)
                if listed.current != own.current || listed.second.is_some() && listed != *own =>
            {
                let finish = if is_secret { "" } else { " --finish" };
                Err(Refusal::RotationUnfinished {
                    reason: format!(
                        "the file has another {} than this node, where a rotation is under way",
                        credential.key()
                    ),
                    command: format!("{}{finish} first", credential.name()),
                })
            }
            _ => {
                let is_listed = credential.of_file(file).as_ref() == Some(own);
                credential.set_in_file(file, own.clone());
                Ok((!is_listed).then_some(Rotation::Continues))
            }
        }
    }

    /// The moves of members that the configuration does not list, if there is no leader to store them.
    fn moves_without_leader(&self, changes: &[Change]) -> Result<BTreeMap<u64, Change>, Refusal> {
        let mut moves = BTreeMap::new();
        let has_leader = self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.members.is_some());
        if has_leader || self.own.peers.len() < 2 {
            return Ok(moves);
        }
        for (&id, stored) in &self.own.peers {
            let subject = Subject::Peer(id);
            let from = Some(stored.clone());
            let Some(line) = self.file.members.get(&id) else {
                // The edited line has the ID of the member that this one has replaced.
                if changes.iter().any(|change| change.from == from) {
                    return Err(Refusal::UnlistedMembers(vec![id]));
                }
                continue;
            };
            if line.peer == *stored || self.history.in_force.contains_key(&subject) {
                continue;
            }
            if self
                .file
                .history
                .contains(&history::fingerprint(subject, stored))
            {
                let to = Some(line.peer.clone());
                moves.insert(id, Change { subject, from, to });
            } else if self.file.cluster_id.is_some() {
                return Err(Refusal::SuspectFile(vec![subject.to_string()]));
            }
        }
        Ok(moves)
    }

    /// A configured address overrides the one that the cluster has stored. But the others use the stored
    /// one for this node, and this command stores the file's.
    fn history_with_stored_addresses(&self) -> history::MemberHistory {
        let mut history = self.history.clone();
        for member in self
            .cluster
            .iter()
            .flat_map(|cluster| cluster.members.iter().flatten())
        {
            if self.is_own() && member.id == self.configured_id && member.address != self.peer() {
                history
                    .in_force
                    .insert(Subject::Peer(self.line), member.address.clone());
            }
        }
        history
    }

    /// The interrupted `join`, unless the cluster or this machine has gone on without it.
    fn resumable(&self, cluster: &RunningCluster, request: JoinRequest) -> Option<&UnfinishedJoin> {
        let unfinished = self
            .unfinished
            .as_ref()
            .filter(|it| it.cluster_id == cluster.id)?;
        let members = cluster.members.as_ref()?;
        let is_valid = match members.iter().find(|member| member.id == unfinished.id) {
            Some(member) => {
                let is_given_up = request.may_replace && self.own.node == NodeState::Down;
                member.address == self.peer() && self.own.has_files && !is_given_up
            }
            None => {
                let is_in_the_way = !unfinished.replaces && self.predecessor(cluster).is_some();
                !cluster.former.contains(&unfinished.id) && !is_in_the_way
            }
        };
        is_valid.then_some(unfinished)
    }

    /// The member whose place this machine takes: the one at its address, or the one of its line if that
    /// does not answer elsewhere.
    fn predecessor<'a>(&self, cluster: &'a RunningCluster) -> Option<&'a Member> {
        let member = cluster.member_of_line(&self.file, self.line)?;
        (member.address == self.peer() || member.reachable == Some(false)).then_some(member)
    }

    /// A cluster bars a node that comes back empty under an id which it has known.
    fn choose_identity(
        &self,
        cluster: &RunningCluster,
        request: JoinRequest,
    ) -> Result<UnfinishedJoin, Refusal> {
        let mut used = cluster.former.clone();
        used.extend(cluster.members.iter().flatten().map(|member| member.id));
        let elsewhere = cluster
            .configured
            .iter()
            .filter(|(_, address)| address != self.peer());
        used.extend(elsewhere.map(|(id, _)| *id));
        if self.is_own() {
            used.insert(self.configured_id);
        }
        let highest = used
            .iter()
            .chain(self.file.members.keys())
            .copied()
            .max()
            .unwrap_or(0);
        // Release 0.5.0 leaves only the new id of a replacement that was interrupted.
        let is_half_done = self.is_joining && !self.own.exists && self.configured_id > highest;
        let replaces = request.may_replace || is_half_done;
        let predecessor = self.predecessor(cluster);
        let id = match predecessor {
            _ if is_half_done => self.configured_id,
            Some(member) if !replaces && member.last_heard_ms.is_some() && !self.own.has_files => {
                return Err(Refusal::DataLost(member.id));
            }
            // It is a founder that comes late.
            Some(member) if !replaces => member.id,
            None if !replaces && cluster.former.contains(&self.line) => {
                return Err(Refusal::Removed(self.line));
            }
            None if !self.is_own() && !used.contains(&self.line) => self.line,
            _ => highest + 1,
        };
        // A node that was on its way to being a voter is a learner for the cluster.
        let earlier = self
            .unfinished
            .as_ref()
            .filter(|it| it.cluster_id == cluster.id);
        let role = match (earlier, predecessor) {
            _ if request.is_learner => Role::Learner,
            (Some(earlier), Some(member)) if earlier.id == member.id && !member.voter => {
                earlier.role
            }
            (_, Some(member)) if !member.voter => Role::Learner,
            (_, None) if self.was_learner_before(cluster) => Role::Learner,
            _ => Role::Voter,
        };
        let cluster_id = cluster.id.clone();
        Ok(UnfinishedJoin {
            cluster_id,
            id,
            role,
            replaces,
        })
    }

    /// A cluster that a restore has begun knows no former member, so only this machine can tell.
    fn was_learner_before(&self, cluster: &RunningCluster) -> bool {
        match self.own.is_voter {
            Some(is_voter) => !is_voter && !self.is_own(),
            None => self.known.is_learner && self.known.cluster_id != cluster.id,
        }
    }

    fn join(
        &self,
        cluster: &RunningCluster,
        identity: UnfinishedJoin,
    ) -> Result<JoinDecision, Refusal> {
        let mut others = cluster.lines.clone();
        others.remove(&self.line);
        if others.is_empty() {
            return Err(self.no_cluster_reason());
        }
        // One member may have a certificate of the operator's, which the file's CA does not cover.
        if let Some(refusal) = self.refusal_by(|problem| !matches!(problem, Problem::Untrusted(_)))
        {
            return Err(refusal);
        }
        let mut differences = Vec::new();
        let file = self.file_of_cluster(cluster, &mut differences);
        let mut decision = self.decision(identity.id, JoinAction::Join, &file);
        decision.differences.extend(differences);
        decision.cluster_lines = Some(others);
        let is_added = cluster
            .members
            .iter()
            .flatten()
            .any(|member| member.id == identity.id);
        if identity.replaces && !is_added {
            decision.sets_data_aside = true;
            decision.removes = self.predecessor(cluster).map(|member| member.id);
        }
        debug_assert!(
            !cluster.former.contains(&identity.id),
            "an id is used again"
        );
        decision.joins = Some(identity);
        // An interrupted run leaves the files of a node that has received nothing.
        let is_leftover = self.unfinished.is_some() && self.own.applied.is_none();
        if self.own.exists && !self.is_own() && !is_leftover {
            let applied = self
                .own
                .applied
                .map(|index| format!(" up to entry {index}"))
                .unwrap_or_default();
            decision.warnings.push(format!(
                "The data on this machine is not of this cluster. It may have writes{applied} that this cluster \
                 lacks, such as those after the backup of a restore. They stay only in what is set aside."
            ));
        }
        Ok(decision)
    }

    /// The file for a new member. The members have accepted its credentials, and their addresses count.
    fn file_of_cluster(
        &self,
        cluster: &RunningCluster,
        differences: &mut Vec<String>,
    ) -> ClusterFile {
        let mut file = cluster.with_present_addresses(&self.file, self.line);
        file.cluster_id = Some(cluster.id.clone());
        for credential in Credential::ALL {
            if let Some(pair) = credential.of_file(&file)
                && !self.probes.rotating.contains(&credential)
            {
                credential.set_in_file(&mut file, CredentialPair::new(&pair.current, None));
            }
        }
        for (id, line) in &self.file.members {
            let present = &file.members[id].peer;
            if *present != line.peer {
                differences.push(format!(
                    "node {id} is at {present}, and not at {}",
                    line.peer
                ));
            }
        }
        file
    }
}
