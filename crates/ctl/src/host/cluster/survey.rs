//! Finds the running cluster, and corrects the lines of a cluster file by it.
//!
//! A file may lack members. So the survey also asks the nodes that this machine knows, and every member that
//! a response names.
//!
//! After a restore, two clusters answer. The survey lists both, and follows one only if the caller names it.
//! An operator who runs the command on the restored machine has named that machine's cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::access::ClusterAccess;
use super::{HTTP_PORT, http_of, is_same_place, port_of, with_port};
use crate::connection::explore::{Clusters, Responses, explore, statuses};
use crate::error::CtlError;
use crate::host::refusal::Refusal;
use aspen_base::config::cluster_file::{ClusterFile, MemberLine};
use aspen_base::config::known_members::KnownMembers;
use aspen_base::protocol::api::responses::{Member, Status};

/// The nodes, by the addresses of their APIs.
pub(in crate::host) trait Nodes {
    fn statuses_at(&self, addresses: &[String]) -> Responses;
    /// The members of their cluster as its leader knows them, spelt as in `file`.
    fn members_at(&self, addresses: &[String], file: &ClusterFile) -> Option<Vec<Member>>;
}

impl Nodes for ClusterAccess {
    fn statuses_at(&self, addresses: &[String]) -> Responses {
        self.at(addresses).statuses()
    }

    fn members_at(&self, addresses: &[String], file: &ClusterFile) -> Option<Vec<Member>> {
        let mut members = self.at(addresses).members_soon()?.members;
        for member in &mut members {
            use_spelling_of_file(member, file);
        }
        Some(members)
    }
}

/// What answers.
#[derive(Default)]
pub(in crate::host) struct ClusterSurvey {
    pub(crate) responses: Responses,
    pub(crate) cluster: Option<RunningCluster>,
    /// How the lines were corrected.
    pub(crate) corrections: Corrections,
}

/// The intended cluster, or the only one that answers.
#[derive(Clone, Debug, Default)]
pub(in crate::host) struct RunningCluster {
    pub(crate) id: String,
    /// The lines of the file whose nodes are its members, and answer.
    pub(crate) lines: BTreeSet<u64>,
    /// `None` without a leader.
    pub(crate) members: Option<Vec<Member>>,
    /// The ids of the members that it has removed.
    pub(crate) former: BTreeSet<u64>,
    /// The ids that are no members, but for which a member has an address in its configuration. A restore
    /// frees the ids, and leaves the configurations.
    pub(crate) configured: BTreeSet<(u64, String)>,
    /// The lines whose nodes wait to be added.
    pub(crate) waiting: BTreeSet<u64>,
    /// The lines whose member works at another address, and does not answer at the line's.
    pub(crate) elsewhere: BTreeSet<u64>,
    /// The peer addresses of the nodes that serve another cluster.
    pub(crate) left_behind: BTreeSet<String>,
}

/// The differences between the lines of a file and the members.
#[derive(Clone, Debug, Default)]
pub(in crate::host) struct Corrections {
    /// The lines of removed members, by id, with their peer addresses.
    pub(crate) removed: BTreeMap<u64, String>,
    /// The members that had no line.
    pub(crate) unlisted: BTreeMap<u64, String>,
}

impl Corrections {
    pub(crate) fn lines(&self) -> Vec<String> {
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
    pub(crate) fn member_of_line(&self, file: &ClusterFile, line: u64) -> Option<&Member> {
        let mut members = self.members.iter().flatten();
        let is_listed = |member: &Member| file.members.values().any(|it| it.peer == member.address);
        let at_address = members
            .clone()
            .find(|member| member.address == file.members[&line].peer);
        at_address.or_else(|| members.find(|member| member.id == line && !is_listed(member)))
    }

    /// A line that has the id of one member, but stands for another machine. A restore frees the ids, so an
    /// older file can have one. In a configuration, it would hide that member.
    pub(crate) fn misnumbered_line(&self, file: &ClusterFile) -> Option<u64> {
        let mut ids = self
            .members
            .iter()
            .flatten()
            .map(|member| member.id)
            .filter(|id| file.members.contains_key(id));
        // Members that swap their addresses both have a line under their own id.
        ids.find(|id| {
            self.member_of_line(file, *id)
                .is_none_or(|member| !file.members.contains_key(&member.id))
        })
    }

    /// `file` with the addresses that the members have now, except in `own_line`.
    pub(crate) fn with_present_addresses(&self, file: &ClusterFile, own_line: u64) -> ClusterFile {
        let mut present = file.clone();
        for (id, line) in present
            .members
            .iter_mut()
            .filter(|(id, _)| **id != own_line)
        {
            if let Some(member) = self.member_of_line(file, *id)
                && member.address != line.peer
            {
                *line = line_of(member);
            }
        }
        present
    }

    /// Takes the lines of removed members out of `file`, except `own_line`, and adds those that it lacks.
    fn correct(&self, file: &mut ClusterFile, own_line: Option<u64>) -> Corrections {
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
                file.members.insert(member.id, line_of(member));
            }
        }
        corrections
    }
}

impl ClusterSurvey {
    /// Corrects `file`. `known` are further nodes to ask. The node of `own_line` is asked only if it `counts`.
    pub(crate) fn read<'a>(
        nodes: &impl Nodes,
        file: &mut ClusterFile,
        own_line: Option<u64>,
        counts: bool,
        known: impl IntoIterator<Item = &'a MemberLine>,
        intended: Option<&str>,
    ) -> Self {
        let mut survey = Self::default();
        if let Some(line) = own_line
            && !counts
        {
            survey.responses.insert(
                http_of(file, line),
                Err(CtlError::Transient("not asked".to_owned())),
            );
        }
        let fetch = |addresses: &[String]| nodes.statuses_at(addresses);
        let lines = file.members.keys().map(|line| http_of(file, *line));
        explore(
            &mut survey.responses,
            lines.chain(known.into_iter().map(api_of)),
            fetch,
        );
        let Some(id) = survey.clusters().choose(intended).cloned() else {
            return survey;
        };
        let mut cluster = RunningCluster {
            id: id.clone(),
            ..RunningCluster::default()
        };
        let mut addresses = Vec::new();
        for (address, status) in survey
            .serving()
            .filter(|(_, status)| status.cluster_id.as_ref() == Some(&id))
        {
            addresses.push(address.clone());
            cluster.configured.extend(status.configured_peers.clone());
            cluster.former.extend(&status.former_members);
        }
        cluster.members = nodes.members_at(&addresses, file);
        for member in cluster.members.iter().flatten() {
            cluster.former.remove(&member.id);
        }
        let is_waiting = |line: &u64| matches!(&survey.responses[&http_of(file, *line)], Ok(status) if status.membership == "joining");
        cluster.waiting = file.members.keys().copied().filter(is_waiting).collect();
        survey.corrections = cluster.correct(file, own_line);
        let present = cluster
            .members
            .iter()
            .flatten()
            .filter_map(|member| member.http.clone());
        explore(
            &mut survey.responses,
            file.members
                .keys()
                .map(|line| http_of(file, *line))
                .chain(present),
            fetch,
        );
        survey.match_lines(&mut cluster, file);
        cluster.left_behind = survey.outside_of(&cluster.id, Some(file));
        survey.cluster = Some(cluster);
        survey
    }

    pub(crate) fn clusters(&self) -> Clusters {
        Clusters::among(&self.responses)
    }

    /// Among several clusters, the one that a restore or `new-cluster` has begun on one of `own_lines`, in
    /// place of all the others. Each of those must still count that line as a member, which rules out a
    /// restore on a spare machine. Each must also be older: a recovery skips ahead in the Raft log.
    pub(crate) fn recovered_at(
        &self,
        file: &ClusterFile,
        own_lines: impl IntoIterator<Item = u64>,
    ) -> Option<String> {
        if !self.clusters().are_several() {
            return None;
        }
        own_lines.into_iter().find_map(|line| {
            let own = self.responses.get(&http_of(file, line))?.as_ref().ok()?;
            let id = own.serving_cluster()?;
            let peer = &file.members[&line].peer;
            let is_own_line =
                |member: &Member| member.address == *peer || is_same_place(&member.address, peer);
            let strangers = Clusters::without_member(&self.responses, is_own_line);
            let is_latest = self.serving().all(|(_, other)| {
                other.cluster_id == own.cluster_id || other.last_log_index < own.last_log_index
            });
            let replaces_all = is_latest && strangers.0.keys().all(|other| other == id);
            (own.recovery.is_some() && own.is_member() && replaces_all).then(|| id.clone())
        })
    }

    /// Fails unless it is clear which cluster a machine is to join. `own` is the cluster of its data.
    pub(crate) fn require_clear_choice(
        &self,
        intended: Option<&str>,
        own: Option<&str>,
        known: &KnownMembers,
        file: &ClusterFile,
    ) -> Result<(), Refusal> {
        let mut clusters = self.clusters();
        if let Some(id) = intended {
            if self.cluster.is_none() && own != intended {
                return Err(Refusal::NoSuchCluster(id.to_owned(), clusters.to_string()));
            }
            return Ok(());
        }
        // The machine's own cluster may just be down, while a machine that has left it serves another.
        if let Some(cluster) = &self.cluster
            && !known.members.is_empty()
            && ![own, file.cluster_id.as_deref()].contains(&Some(cluster.id.as_str()))
            && !self
                .serving()
                .any(|(address, _)| known.lines().any(|line| api_of(line) == *address))
        {
            let silent = "this machine was a member, but no node answers".to_owned();
            clusters.0.entry(known.cluster_id.clone()).or_insert(silent);
        }
        if clusters.are_several() {
            return Err(Refusal::SeveralClusters(clusters.to_string()));
        }
        Ok(())
    }

    /// The nodes that are members of any cluster.
    fn serving(&self) -> impl Iterator<Item = (&String, &Status)> {
        statuses(&self.responses)
            .filter(|(_, status)| status.serving_cluster().is_some() && status.is_member())
    }

    /// The peer addresses of the nodes that serve another cluster than this one, spelt as in `file`.
    pub(crate) fn outside_of(
        &self,
        cluster_id: &str,
        file: Option<&ClusterFile>,
    ) -> BTreeSet<String> {
        let mut peers = BTreeMap::new();
        for (address, status) in self
            .serving()
            .filter(|(_, status)| status.cluster_id.as_deref() != Some(cluster_id))
        {
            let node = (&status.cluster_id, status.node_id);
            if let Some((_, line)) = file.and_then(|file| {
                file.members
                    .iter()
                    .find(|(id, _)| http_of(file, **id) == *address)
            }) {
                peers.insert(node, &line.peer);
            } else if let Some(own) = status
                .members
                .iter()
                .find(|member| member.id == status.node_id)
            {
                peers.entry(node).or_insert(&own.address);
            }
        }
        peers.into_values().cloned().collect()
    }

    fn match_lines(&self, cluster: &mut RunningCluster, file: &ClusterFile) {
        for (&id, line) in &file.members {
            let mut address = http_of(file, id);
            if let Some(member) = cluster.member_of_line(file, id).cloned()
                && member.address != line.peer
            {
                let may_be_there = match &self.responses[&address] {
                    Ok(status) => status.node_id == member.id && status.is_member(),
                    // The certificate of a member that moves lacks its new name.
                    Err(error) => matches!(error, CtlError::Protocol { .. }),
                };
                if member.reachable == Some(true) && !may_be_there {
                    cluster.elsewhere.insert(id);
                }
                if self.responses[&address].is_err() {
                    address = api_of(&line_of(&member));
                }
            }
            if self.serving().any(|(at, status)| {
                *at == address && status.cluster_id.as_ref() == Some(&cluster.id)
            }) {
                cluster.lines.insert(id);
            }
        }
    }
}

pub(in crate::host) fn line_of(member: &Member) -> MemberLine {
    MemberLine {
        peer: member.address.clone(),
        http: member.http.clone(),
    }
}

pub(in crate::host) fn api_of(line: &MemberLine) -> String {
    line.http
        .clone()
        .unwrap_or_else(|| with_port(&line.peer, HTTP_PORT))
}

/// The cluster may have stored an IP address where the file has that host's name.
fn use_spelling_of_file(member: &mut Member, file: &ClusterFile) {
    let mut peers = file.members.values().map(|line| &line.peer);
    if peers.clone().any(|peer| *peer == member.address) {
        return;
    }
    // A single node stores a loopback address. That means its own machine, and not the one that asks.
    if let Ok(stored) = member.address.parse::<SocketAddr>()
        && (stored.ip().is_loopback() || stored.ip().is_unspecified())
        && let Some(line) = file.members.get(&member.id)
        && port_of(&line.peer) == Some(stored.port())
    {
        member.address.clone_from(&line.peer);
    } else if let Some(peer) = peers.find(|peer| is_same_place(peer, &member.address)) {
        member.address.clone_from(peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::samples;
    use aspen_base::protocol::api::responses::Recovery;

    #[test]
    fn only_the_latest_restore_of_a_member_chooses_between_clusters() {
        let file = samples::cluster_file();
        let node = |cluster: &str, id: u64, members: &[u64], index: u64| {
            let member = |id: &u64| Member {
                id: *id,
                address: file.members[id].peer.clone(),
                ..Member::default()
            };
            Status {
                node_id: id,
                cluster_id: Some(cluster.to_owned()),
                membership: "voter".into(),
                members: members.iter().map(member).collect(),
                last_log_index: Some(index),
                ..Status::default()
            }
        };
        let cases: [(&[u64], u64, u64, Option<&str>); 4] = [
            (&[1, 2, 3], 5, 1, Some("restored")),
            // The command runs on another machine, node 1 is a spare one, or the other cluster is later.
            (&[1, 2, 3], 5, 2, None),
            (&[2, 3], 5, 1, None),
            (&[1, 2, 3], 200, 1, None),
        ];
        for (members, index, own_line, expected) in cases {
            let mut restored = node("restored", 1, &[1], 100);
            restored.recovery = Some(Recovery::default());
            let responses = [(1, restored), (2, node("other", 2, members, index))];
            let responses = responses.map(|(line, status)| (http_of(&file, line), Ok(status)));
            let survey = ClusterSurvey {
                responses: responses.into(),
                ..ClusterSurvey::default()
            };
            assert_eq!(survey.recovered_at(&file, [own_line]).as_deref(), expected);
        }
    }

    #[test]
    fn a_stored_loopback_address_is_not_taken_for_the_machine_that_asks() {
        let mut file = samples::cluster_file();
        let line = |peer: &str| MemberLine {
            peer: peer.to_owned(),
            http: None,
        };
        file.members = [(1, line("192.0.2.1:7000")), (2, line("127.0.0.2:7000"))].into();
        let mut member = Member {
            id: 1,
            address: "127.0.0.1:7000".to_owned(),
            ..Member::default()
        };
        use_spelling_of_file(&mut member, &file);
        assert_eq!(member.address, "192.0.2.1:7000");
    }
}
