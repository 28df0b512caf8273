//! Asks nodes for their status, and then the members that they name, until no response names a new one.
//!
//! Every command finds the cluster this way. A node that is behind, or of an older release, knows only some
//! of the addresses, so a single response is not enough.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::CtlError;
use aspen_base::protocol::api::responses::{Member, Status};

/// What the nodes say of themselves, by the addresses or URLs of their APIs.
pub(crate) type Responses = BTreeMap<String, Result<Status, CtlError>>;

/// Adds the responses from `addresses`, and from all members that have not answered. No address is
/// asked twice.
pub(crate) fn explore(
    responses: &mut Responses,
    addresses: impl IntoIterator<Item = String>,
    fetch: impl Fn(&[String]) -> Responses,
) {
    let mut next = BTreeSet::from_iter(addresses);
    loop {
        next.extend(missing_members(responses));
        next.retain(|address| !responses.contains_key(address));
        if next.is_empty() {
            return;
        }
        responses.extend(fetch(&Vec::from_iter(next.iter().cloned())));
    }
}

/// The nodes that have answered, with their addresses.
pub(crate) fn statuses(responses: &Responses) -> impl Iterator<Item = (&String, &Status)> {
    responses
        .iter()
        .filter_map(|(address, response)| Some((address, response.as_ref().ok()?)))
}

/// The clusters that serve, by ID, each with a description of its nodes.
///
/// Nothing in the responses tells which of two clusters is the intended one: a restore on a spare
/// machine looks like one that is to replace the cluster. So only the operator chooses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clusters(pub(crate) BTreeMap<String, String>);

impl Clusters {
    pub(crate) fn among(responses: &Responses) -> Self {
        let mut nodes: BTreeMap<&String, BTreeMap<u64, String>> = BTreeMap::new();
        for (address, status) in statuses(responses).filter(|(_, status)| status.is_member()) {
            let Some(cluster) = status.serving_cluster() else {
                continue;
            };
            let mut text = format!("node {} at {address}", status.node_id);
            if let Some(recovery) = &status.recovery {
                text += &format!(" (ran {} at {})", recovery.command, recovery.at);
            }
            nodes
                .entry(cluster)
                .or_default()
                .entry(status.node_id)
                .or_insert(text);
        }
        let mut clusters = BTreeMap::new();
        for (id, nodes) in nodes {
            clusters.insert(id.clone(), Vec::from_iter(nodes.into_values()).join(", "));
        }
        Self(clusters)
    }

    /// The clusters that have no such member. Within a cluster, the node with the newest log decides: a
    /// removed node, or one that is behind, may not know of the removal.
    pub(crate) fn without_member(responses: &Responses, matches: impl Fn(&Member) -> bool) -> Self {
        let mut clusters = Self::among(responses);
        clusters.0.retain(|id, _| {
            let newest = statuses(responses)
                .map(|(_, status)| status)
                .filter(|status| status.is_member() && status.serving_cluster() == Some(id))
                .max_by_key(|status| status.last_log());
            !newest.is_some_and(|status| status.members.iter().any(&matches))
        });
        clusters
    }

    pub(crate) fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// The `intended` cluster if it serves. If none is intended, the only one.
    pub(crate) fn choose(&self, intended: Option<&str>) -> Option<&String> {
        match intended {
            Some(intended) => self.0.keys().find(|id| *id == intended),
            None if self.are_several() => None,
            None => self.0.keys().next(),
        }
    }
}

/// Each cluster begins a new line.
impl fmt::Display for Clusters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, nodes) in &self.0 {
            write!(f, "\n    cluster {id}: {nodes}")?;
        }
        Ok(())
    }
}

/// Where to ask a `member` that the node at `named_at` has named. If that is a URL, so is the result.
pub(super) fn address_of(member: &Member, named_at: &str) -> Option<String> {
    let http = member.http.as_ref()?;
    Some(match named_at.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://{http}"),
        None => http.clone(),
    })
}

/// After a restore, two clusters use the same ids.
fn missing_members(responses: &Responses) -> Vec<String> {
    let members = statuses(responses).filter(|(_, status)| status.is_member());
    let found =
        BTreeSet::from_iter(members.map(|(_, status)| (&status.cluster_id, status.node_id)));
    let mut missing = Vec::new();
    for (address, status) in statuses(responses) {
        for member in &status.members {
            if member.id != status.node_id && !found.contains(&(&status.cluster_id, member.id)) {
                missing.extend(address_of(member, address));
            }
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 2 of cluster `a` has the address `a2`.
    fn node(cluster: &str, id: u64, members: &[u64]) -> Status {
        let member = |id: &u64| Member {
            id: *id,
            http: Some(format!("{cluster}{id}")),
            ..Member::default()
        };
        Status {
            node_id: id,
            cluster_id: Some(cluster.to_owned()),
            membership: "voter".into(),
            members: members.iter().map(member).collect(),
            ..Status::default()
        }
    }

    fn asked_from(first: &[&str]) -> Vec<String> {
        let response = |address: &String| match address.trim_start_matches("https://") {
            "a1" | "localhost" => Ok(node("a", 1, &[1, 2])),
            "a2" => Ok(node("a", 2, &[1, 2, 3])),
            "b2" => Ok(node("b", 2, &[2])),
            _ => Err(CtlError::Transient("down".to_owned())),
        };
        let mut responses = Responses::new();
        explore(
            &mut responses,
            first.iter().map(ToString::to_string),
            |addresses| {
                addresses
                    .iter()
                    .map(|at| (at.clone(), response(at)))
                    .collect()
            },
        );
        responses.into_keys().collect()
    }

    #[test]
    fn a_node_that_is_behind_leads_to_all_members_and_is_not_asked_again() {
        assert_eq!(
            asked_from(&["https://localhost"]),
            ["https://a2", "https://a3", "https://localhost"]
        );
    }

    #[test]
    fn a_node_that_has_not_heard_of_a_removal_does_not_keep_the_member_in_its_cluster() {
        let up_to_date = Status {
            last_log_index: Some(9),
            ..node("a", 1, &[1, 2])
        };
        let responses = Responses::from([
            ("a1".to_owned(), Ok(up_to_date)),
            ("a2".to_owned(), Ok(node("a", 2, &[1, 2, 3]))),
            ("a3".to_owned(), Ok(node("a", 3, &[1, 2, 3]))),
        ]);
        let without = |id| Clusters::without_member(&responses, |member| member.id == id).0;
        assert!(without(3).contains_key("a"));
        assert!(without(2).is_empty());
    }

    #[test]
    fn a_node_of_another_cluster_does_not_hide_the_member_with_its_id() {
        assert_eq!(asked_from(&["a1", "b2"]), ["a1", "a2", "a3", "b2"]);
    }
}
