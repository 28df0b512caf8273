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

use crate::config::cluster_file::ClusterFile;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::data;
use crate::format::limits::MAX_VOTERS;
use crate::format::wire::api::answers::{Member, Status};
use crate::format::wire::api::requests::Role;
use crate::fs::durable;
use crate::migration::summary::DataSummary;

/// What the decision depends on.
pub(super) struct JoinFacts<'a> {
    file: &'a ClusterFile,
    line: u64,
    /// The id in the service's configuration, and whether that has `cluster.join`.
    configured_id: u64,
    is_joining: bool,
    has_fitting_id: bool,
    own: OwnData,
    newest: Option<AnsweringCluster>,
}

/// The data on this machine.
#[derive(Default)]
struct OwnData {
    /// Whether it has applied an entry, or cannot be read.
    exists: bool,
    /// Whether a node has run here, even if it has applied nothing.
    has_files: bool,
    cluster_id: Option<String>,
    applied: Option<u64>,
    /// Whether its node runs, and is neither barred nor damaged.
    works: bool,
    /// Whether its node runs, and is the only member of its cluster.
    is_alone: bool,
}

struct AnsweringCluster {
    id: String,
    /// The lines of the file whose nodes belong to it.
    lines: Vec<u64>,
    /// `None` without a leader.
    members: Option<Vec<Member>>,
}

/// How the machine becomes a member.
pub(super) struct JoinDecision {
    pub(super) id: u64,
    /// The cluster that is to add it, or to store its address. `None` if none answers.
    pub(super) access: Option<ClusterAccess>,
    /// `None` keeps the role that the cluster knows.
    pub(super) role: Option<Role>,
    pub(super) keeps_data: bool,
    /// Whether it starts empty, and waits to be added.
    pub(super) joins: bool,
    pub(super) sets_data_aside: bool,
    /// The id of the cluster that it joins; else empty.
    pub(super) cluster_id: String,
    /// Its former identity.
    pub(super) removes: Option<u64>,
    pub(super) warnings: Vec<String>,
}

impl JoinDecision {
    /// A word for programs.
    pub(super) fn action(&self) -> &'static str {
        match (self.keeps_data, self.joins) {
            (true, _) => "keep",
            (false, true) => "join",
            (false, false) => "found",
        }
    }

    pub(super) fn headline(&self, unit: &str) -> String {
        match (self.action(), self.removes) {
            ("keep", _) => format!("{unit} keeps its data, and gets the settings of the file."),
            ("found", _) => format!("No cluster answers, so {unit} is a founder of a new one."),
            (_, Some(former)) => {
                format!("The cluster has a leader. {unit} replaces node {former}.")
            }
            (_, None) => format!("The cluster has a leader. {unit} joins it."),
        }
    }
}

impl<'a> JoinFacts<'a> {
    pub(super) fn read(
        file: &'a ClusterFile,
        line: u64,
        service: &OwnService,
    ) -> Result<Self, CtlError> {
        let own_status = service.status();
        let own = OwnData::read(service, own_status.as_ref());
        let others = file.members.keys().copied().filter(|id| *id != line);
        let settings = service.loaded.as_ref().map(|it| &it.settings);
        let configured_id = settings.map_or(line, |it| it.node.id);
        let is_joining = settings.is_some_and(|it| it.cluster.join);
        // A node that was started alone by mistake is node 1 of a cluster that does not count.
        let has_fitting_id = configured_id == line || is_joining;
        let own_status = own_status.filter(|_| has_fitting_id);
        let mut statuses = Vec::from_iter(own_status.map(|status| (line, status)));
        for (id, answer) in ClusterAccess::to_lines(file, others.collect()).statuses()? {
            match answer {
                Ok(status) => statuses.push((id, status)),
                Err(CtlError::NoAnswer(_) | CtlError::Refused { status: 503, .. }) => {}
                // A member with data founds nothing, and may be the first to get new tokens or TLS.
                Err(_) if own.exists => {}
                Err(error) => {
                    return Err(Refusal::Stranger {
                        id,
                        why: error.to_string(),
                    }
                    .into());
                }
            }
        }
        statuses.retain(|(_, status)| status.serving_cluster().is_some());
        let newest = statuses
            .iter()
            .max_by_key(|(_, status)| status.last_log_index);
        let newest = newest
            .and_then(|(_, status)| status.cluster_id.clone())
            .map(|id| {
                let of_it = statuses
                    .iter()
                    .filter(|(_, it)| it.cluster_id.as_ref() == Some(&id));
                let lines: Vec<_> = of_it.map(|(line, _)| *line).collect();
                let members = ClusterAccess::to_lines(file, lines.clone()).members_soon();
                AnsweringCluster {
                    id,
                    lines,
                    members: members.map(|it| it.members),
                }
            });
        Ok(Self {
            file,
            line,
            configured_id,
            is_joining,
            has_fitting_id,
            own,
            newest,
        })
    }

    pub(super) fn decide(&self, may_replace: bool) -> Result<JoinDecision, Refusal> {
        let mut decision = JoinDecision {
            id: self.line,
            access: None,
            role: None,
            keeps_data: false,
            joins: false,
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
        decision.joins = true;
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
        decision.keeps_data = true;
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

impl OwnData {
    fn read(service: &OwnService, status: Option<&Status>) -> Self {
        let dir = service.data_dir();
        let has_files = durable::has_node_data(dir.path());
        if let Some(status) = status {
            return Self {
                exists: status.last_applied.is_some_and(|index| index > 0)
                    || status.barred.is_some(),
                has_files,
                cluster_id: status.cluster_id.clone(),
                applied: status.last_applied,
                works: status.barred.is_none()
                    && status.integrity.damage.is_none()
                    && status.leader.is_some(),
                is_alone: status.members.len() == 1,
            };
        }
        match DataSummary::read(&dir) {
            Ok(Some(data)) => Self {
                exists: data.applied.is_some_and(|id| id.index > 0),
                has_files,
                cluster_id: data.cluster_id,
                applied: data.applied.map(|id| id.index),
                ..Self::default()
            },
            _ => Self {
                exists: has_files || data::is_setting_aside(&dir),
                has_files,
                ..Self::default()
            },
        }
    }
}
