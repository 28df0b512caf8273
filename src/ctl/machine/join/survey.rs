//! Asks the nodes at the addresses in a cluster file, and corrects the file's lines by their cluster.
//!
//! After a restore, two clusters answer. A restore skips ahead in the Raft log, so the one with the higher
//! index is the newer, and counts.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::cluster_file::{ClusterFile, MemberLine};
use crate::config::sections::Sections;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::is_same_place;
use crate::format::wire::api::answers::{Member, Status};

/// What answers at the lines of a file.
pub(super) struct ClusterSurvey {
    pub(super) answers: BTreeMap<u64, Result<Status, CtlError>>,
    pub(super) cluster: Option<RunningCluster>,
    /// How the lines were corrected.
    pub(super) corrections: Corrections,
}

/// The newest cluster that answers.
#[derive(Clone, Debug, Default)]
pub(super) struct RunningCluster {
    pub(super) id: String,
    /// The lines of the file whose nodes are its members, and answer.
    pub(super) lines: BTreeSet<u64>,
    /// `None` without a leader.
    pub(super) members: Option<Vec<Member>>,
    /// The ids of the members that it has removed.
    pub(super) former: BTreeSet<u64>,
    /// The ids that are no members, but for which a member has an address in its configuration. A restore
    /// frees the ids, and leaves the configurations.
    pub(super) configured: BTreeSet<(u64, String)>,
    /// The lines whose nodes wait to be added.
    pub(super) waiting: BTreeSet<u64>,
}

/// The differences between the lines of a file and the members.
#[derive(Clone, Debug, Default)]
pub(super) struct Corrections {
    /// The lines of removed members, by id, with their peer addresses.
    pub(super) removed: BTreeMap<u64, String>,
    /// The members that had no line.
    pub(super) unlisted: BTreeMap<u64, String>,
}

impl Corrections {
    pub(super) fn lines(&self) -> Vec<String> {
        let removed = self.removed.iter().map(|(id, peer)| {
            format!("the file lists node {id} at {peer}, which the cluster has removed; it stays removed")
        });
        let unlisted = self
            .unlisted
            .iter()
            .map(|(id, peer)| format!("the file lacks node {id} at {peer}, which stays a member"));
        removed.chain(unlisted).collect()
    }
}

impl RunningCluster {
    /// The member that `line` of `file` stands for. One that has replaced another has a new id at the same
    /// address, and one that moves has its id at a new address.
    pub(super) fn member_of_line(&self, file: &ClusterFile, line: u64) -> Option<&Member> {
        let mut members = self.members.iter().flatten();
        let is_listed = |member: &Member| file.members.values().any(|it| it.peer == member.address);
        let at_address = members
            .clone()
            .find(|member| member.address == file.members[&line].peer);
        at_address.or_else(|| members.find(|member| member.id == line && !is_listed(member)))
    }

    /// Takes the lines of removed members out of `file`, except `own_line`, and adds those that it lacks.
    pub(super) fn correct(&self, file: &mut ClusterFile, own_line: Option<u64>) -> Corrections {
        let mut corrections = Corrections::default();
        let Some(members) = &self.members else {
            return corrections;
        };
        let mut listed = BTreeSet::new();
        for (id, line) in &file.members {
            if let Some(member) = self.member_of_line(file, *id) {
                listed.insert(member.id);
            // A node that waits is the successor of that member, whose `join` was interrupted.
            } else if self.former.contains(id)
                && !self.waiting.contains(id)
                && own_line != Some(*id)
            {
                corrections.removed.insert(*id, line.peer.clone());
            }
        }
        file.members
            .retain(|id, _| !corrections.removed.contains_key(id));
        for member in members {
            if !listed.contains(&member.id) && !file.members.contains_key(&member.id) {
                corrections
                    .unlisted
                    .insert(member.id, member.address.clone());
                let line = MemberLine {
                    peer: member.address.clone(),
                    http: member.http.clone(),
                };
                file.members.insert(member.id, line);
            }
        }
        corrections
    }
}

impl ClusterSurvey {
    /// Corrects `file`. The node of `own_line` is asked only with its `own_settings`.
    pub(super) fn read(
        file: &mut ClusterFile,
        own_line: Option<u64>,
        own_settings: Option<&Sections>,
    ) -> Self {
        let mut survey = Self::ask(file, own_line, own_settings);
        let Some(cluster) = &survey.cluster else {
            return survey;
        };
        let corrections = cluster.correct(file, own_line);
        // They may know of former members that the others have never met.
        if !corrections.unlisted.is_empty() {
            survey = Self::ask(file, own_line, own_settings);
        }
        survey
            .answers
            .retain(|line, _| file.members.contains_key(line));
        if let Some(cluster) = &mut survey.cluster {
            cluster.lines.retain(|line| file.members.contains_key(line));
        }
        Self {
            corrections,
            ..survey
        }
    }

    fn ask(file: &ClusterFile, own_line: Option<u64>, own_settings: Option<&Sections>) -> Self {
        let access_to = |lines: BTreeSet<u64>| {
            let access = ClusterAccess::to_lines(
                file,
                lines.iter().copied().filter(|line| Some(*line) != own_line),
            );
            match own_line.zip(own_settings) {
                Some((line, settings)) if lines.contains(&line) => {
                    access.with_local(line, settings)
                }
                _ => access,
            }
        };
        let answers = access_to(file.members.keys().copied().collect()).statuses();
        let mut cluster = newest_cluster(&answers);
        if let Some(cluster) = &mut cluster {
            cluster.members = access_to(cluster.lines.clone())
                .members_soon()
                .map(|found| found.members);
            for member in cluster.members.iter_mut().flatten() {
                use_spelling_of_file(member, file);
                cluster.former.remove(&member.id);
            }
        }
        Self {
            answers,
            cluster,
            corrections: Corrections::default(),
        }
    }
}

fn newest_cluster(answers: &BTreeMap<u64, Result<Status, CtlError>>) -> Option<RunningCluster> {
    let statuses = answers
        .iter()
        .filter_map(|(line, answer)| Some((*line, answer.as_ref().ok()?)));
    let serving = statuses
        .clone()
        .filter(|(_, status)| status.serving_cluster().is_some() && status.is_member());
    let (_, newest) = serving
        .clone()
        .max_by_key(|(_, status)| status.last_log_index)?;
    let of_newest = serving.filter(|(_, status)| status.cluster_id == newest.cluster_id);
    let waiting = statuses.filter(|(_, status)| status.membership == "joining");
    Some(RunningCluster {
        id: newest.cluster_id.clone()?,
        lines: of_newest.clone().map(|(line, _)| line).collect(),
        members: None,
        configured: of_newest
            .clone()
            .flat_map(|(_, status)| status.configured_peers.clone())
            .collect(),
        former: of_newest
            .flat_map(|(_, status)| status.former_members.clone())
            .collect(),
        waiting: waiting.map(|(line, _)| line).collect(),
    })
}

/// The cluster may have stored an IP address where the file has that host's name.
fn use_spelling_of_file(member: &mut Member, file: &ClusterFile) {
    let mut peers = file.members.values().map(|line| &line.peer);
    if !peers.clone().any(|peer| *peer == member.address)
        && let Some(peer) = peers.find(|peer| is_same_place(peer, &member.address))
    {
        member.address.clone_from(peer);
    }
}
