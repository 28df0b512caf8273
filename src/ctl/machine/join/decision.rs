//! Decides how a machine becomes a member: from the clusters that answer, and from its own data.
//!
//! | a cluster answers | own data | the machine |
//! |---|---|---|
//! | none | none | is a founder |
//! | none, or its own | some | keeps its data and its id |
//! | with a leader | none | joins; it replaces a member at its address only with `--replace` |
//! | with a leader | of another cluster, or barred, damaged or stopped | joins empty, with `--replace` |
//! | without a leader | none, or not its own | is refused |
//!
//! After a restore, two clusters answer. A restore skips ahead in the Raft log, so the one with the
//! higher index is the newer, and counts.

use serde::Serialize;

use super::facts::JoinFacts;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::refusal::Refusal;
use crate::format::limits::MAX_VOTERS;
use crate::format::wire::api::answers::Member;
use crate::format::wire::api::requests::Role;

/// How the machine becomes a member.
pub(super) struct JoinDecision {
    pub(super) id: u64,
    /// The cluster that is to add it, or to store its address. `None` if none answers.
    pub(super) access: Option<ClusterAccess>,
    /// `None` keeps the role that the cluster knows.
    pub(super) role: Option<Role>,
    pub(super) action: JoinAction,
    pub(super) sets_data_aside: bool,
    /// The id of the cluster that it joins; else empty.
    pub(super) cluster_id: String,
    /// Its former identity.
    pub(super) removes: Option<u64>,
    pub(super) warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum JoinAction {
    /// It keeps its data and its id.
    Keep,
    /// It is one of the first members of a new cluster.
    Found,
    /// It starts empty, and waits to be added.
    Join,
}

impl JoinFacts<'_> {
    pub(super) fn decide(&self, may_replace: bool) -> Result<JoinDecision, Refusal> {
        let mut decision = JoinDecision {
            id: self.line,
            access: None,
            role: None,
            action: JoinAction::Found,
            sets_data_aside: false,
            cluster_id: String::new(),
            removes: None,
            warnings: Vec::new(),
        };
        let cluster = self.newest.as_ref();
        let is_own = self.own.exists
            && cluster.is_some_and(|it| self.own.cluster_id.as_ref() == Some(&it.id));
        let is_wanted = self.has_fitting_id && (!may_replace || self.own.works);
        if self.own.exists && (is_own || cluster.is_none()) && is_wanted {
            if may_replace {
                decision.warnings.push(
                    "This member works, so its data is not replaced. To replace it, stop it first."
                        .to_owned(),
                );
            }
            return Ok(self.keep(decision));
        }
        if self.own.exists && !self.has_fitting_id && (cluster.is_none() || !may_replace) {
            return Err(Refusal::OtherNode {
                found: self.configured_id,
                line: self.line,
            });
        }
        let Some(cluster) = cluster else {
            if self.own.exists || self.is_joining || may_replace {
                return Err(Refusal::NoLeader);
            }
            if self.file.members.len() > MAX_VOTERS {
                return Err(Refusal::TooManyFounders);
            }
            return Ok(decision);
        };
        let members = cluster.members.as_ref().ok_or(Refusal::NoLeader)?;
        if self.own.exists && !may_replace {
            return Err(Refusal::OtherData);
        }
        let peer = &self.file.members[&self.line].peer;
        let known = members
            .iter()
            .find(|it| it.address == *peer && it.last_heard_ms.is_some());
        if let Some(known) = known.filter(|_| !may_replace && !self.own.has_files) {
            return Err(Refusal::DataLost(known.id));
        }
        let others = cluster
            .lines
            .iter()
            .copied()
            .filter(|line| *line != self.line);
        decision.access = Some(ClusterAccess::to_lines(self.file, others.collect()));
        decision.action = JoinAction::Join;
        decision.cluster_id.clone_from(&cluster.id);
        self.choose_identity(&mut decision, members, may_replace, is_own);
        if self.own.exists && !is_own {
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

    fn keep(&self, mut decision: JoinDecision) -> JoinDecision {
        decision.id = self.configured_id;
        decision.action = JoinAction::Keep;
        let Some(cluster) = &self.newest else {
            return decision;
        };
        let known = cluster
            .members
            .iter()
            .flatten()
            .any(|it| it.id == decision.id);
        // The node itself is the only one that answers if it has been alone so far.
        if cluster.members.is_some() || cluster.lines == [self.line] && self.own.is_alone {
            decision.access = Some(ClusterAccess::to_lines(self.file, cluster.lines.clone()));
        }
        if cluster.members.is_some() && !known {
            decision.role = Some(Role::Voter);
        }
        decision
    }

    /// A cluster bars a node that comes back empty under an id which it has known.
    fn choose_identity(
        &self,
        decision: &mut JoinDecision,
        members: &[Member],
        may_replace: bool,
        is_own: bool,
    ) {
        let peer = &self.file.members[&self.line].peer;
        let at_address = members.iter().find(|it| it.address == *peer);
        let has_moved = |it: &&Member| it.id == self.line && it.reachable == Some(false);
        let former = at_address.or(members.iter().find(has_moved));
        let is_member = |id: u64| members.iter().any(|it| it.id == id);
        let highest = members
            .iter()
            .map(|it| it.id)
            .chain(self.file.members.keys().copied())
            .max()
            .unwrap_or(0);
        let is_learner = former.is_some_and(|it| !it.voter);
        decision.role = Some(if is_learner {
            Role::Learner
        } else {
            Role::Voter
        });
        decision.sets_data_aside = may_replace;

        let is_half_done = self.is_joining && !self.own.exists && self.configured_id > highest;
        if is_half_done {
            decision.id = self.configured_id;
            decision.sets_data_aside = true;
            decision.removes = former.map(|it| it.id);
        } else if let Some(former) = former.filter(|_| !may_replace) {
            // It may be a founder that comes late.
            decision.id = former.id;
        } else if former.is_some() || is_own || is_member(self.line) {
            decision.id = highest.max(self.configured_id) + 1;
            decision.removes = former.map(|it| it.id);
        }
    }
}
