//! Who the members are and who leads, as the nodes report it.
//!
//! The data comes from `/status`, which needs only the ordinary token. The survey trusts
//! the best informed node that answers: the leader, else one that knows a leader, else any member.
//! Among equals, it takes the highest term, then the most up-to-date Raft log. It never trusts a
//! node that is not a member, because such a node's list of members is out of date.
//!
//! A second cluster, as after a restore, is found only among the nodes that this machine's configuration or
//! record of members names, and that accept its token. A member whose API listens on loopback on another
//! machine cannot be reached.

use std::collections::{BTreeMap, BTreeSet};

use super::client::{Client, HttpRequest, STATUS, request_in_parallel};
use super::explore::{Clusters, Responses, address_of, explore, statuses};
use crate::error::CtlError;
use aspen_base::protocol::api::responses::{Members, Status};

/// The state of a node.
pub(crate) fn status_of(client: &Client, endpoint: &str) -> Result<Status, CtlError> {
    client.request_from(endpoint, STATUS)
}

/// Looks up the metrics of one node that have no labels and a whole number. `None` if the node does not tell.
pub(crate) fn gauges_of(
    client: &Client,
    endpoint: &str,
) -> Option<impl Fn(&str) -> Option<u64> + use<>> {
    let mut response = client.send(endpoint, HttpRequest::get("/metrics")).ok()?;
    let metrics = response.body_mut().read_to_string().ok()?;
    Some(move |name: &str| {
        let mut lines = metrics.lines();
        lines.find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    })
}

fn fetch_statuses(client: &Client, urls: &[String]) -> Responses {
    let responses = request_in_parallel(urls, |url| client.request_with_short_timeout(url, STATUS));
    urls.iter().cloned().zip(responses).collect()
}

fn fetch_members(client: &Client) -> Result<Responses, CtlError> {
    let named = client.endpoints();
    let mut responses = Responses::from_iter(named.iter().cloned().zip(client.probe_endpoints()?));
    // The configuration on this machine counts only if no node answers.
    let none_responds = responses.values().all(Result::is_err);
    let configured = client.others().iter().filter(|_| none_responds);
    explore(&mut responses, configured.cloned(), |urls| {
        fetch_statuses(client, urls)
    });
    Ok(responses)
}

/// A node that answers.
pub(crate) struct ReachableNode {
    pub(crate) endpoint: String,
    pub(crate) status: Status,
}

/// All that the nodes report.
#[derive(Default)]
pub(crate) struct MemberReports {
    /// The nodes that answer, by id.
    pub(crate) nodes: BTreeMap<u64, ReachableNode>,
    /// The nodes that answer with the id of one in `nodes`: the same node under another URL, or a
    /// copy of it.
    pub(crate) doubles: Vec<ReachableNode>,
    /// The errors of the nodes that do not answer, by URL.
    pub(crate) failures: BTreeMap<String, CtlError>,
    /// The members and their leader; `None` if no member answers.
    pub(crate) members: Option<Members>,
}

impl ReachableNode {
    pub(crate) fn is_member(&self) -> bool {
        self.status.is_member()
    }

    /// The members, as this node reports them. Only the leader knows their lag, so a follower is
    /// asked to forward the question to the leader. If that fails, for example because the token
    /// does not permit it, the follower's own list is used.
    fn members(&self, client: &Client) -> Members {
        let status = &self.status;
        let leads = status.leader == Some(status.node_id);
        if !leads && status.leader.is_some() {
            let asked = client
                .request_with_short_timeout(&self.endpoint, HttpRequest::get("/admin/members"));
            if let Ok(members) = asked {
                return members;
            }
        }
        Members {
            leader: status.leader,
            members: status.members.clone(),
        }
    }
}

impl MemberReports {
    /// Asks the nodes at the endpoints, and then the members that these nodes report. Fails if no
    /// node answers, or if the endpoints do not decide between two clusters.
    pub(crate) fn of(client: &Client) -> Result<Self, CtlError> {
        Self::from_responses(client, fetch_members(client)?)
    }

    /// The same, with the clusters that the members and the nodes at the `further` URLs serve.
    pub(crate) fn with_clusters(
        client: &Client,
        further: Vec<String>,
    ) -> (Result<Self, CtlError>, Clusters) {
        let mut responses = match fetch_members(client) {
            Ok(responses) => responses,
            Err(error) => return (Err(error), Clusters::default()),
        };
        let of_members = BTreeSet::from_iter(responses.keys().cloned());
        explore(&mut responses, further, |urls| fetch_statuses(client, urls));
        let clusters = Clusters::among(&responses);
        responses.retain(|url, _| of_members.contains(url));
        (Self::from_responses(client, responses), clusters)
    }

    fn from_responses(client: &Client, mut responses: Responses) -> Result<Self, CtlError> {
        let named = client.endpoints();
        let clusters = Clusters::among(&responses);
        let is_decided = statuses(&responses)
            .any(|(url, status)| named.contains(url) && status.serving_cluster().is_some());
        if clusters.are_several() && !is_decided {
            let nodes = clusters
                .0
                .iter()
                .map(|(id, nodes)| format!("{nodes} of {id}"));
            return Err(CtlError::Clusters(Vec::from_iter(nodes).join("; ")));
        }
        // The endpoints come first, because they decide which cluster is meant.
        let mut survey = Self::default();
        for (url, response) in named.iter().filter_map(|url| responses.remove_entry(url)) {
            survey.add(url, response);
        }
        for (url, response) in responses {
            // A node that does not take part is asked again at the address of its member.
            let is_repeated =
                |status: &Status| !status.is_member() && survey.nodes.contains_key(&status.node_id);
            if !response.as_ref().is_ok_and(is_repeated) {
                survey.add(url, response);
            }
        }
        if survey.nodes.is_empty() {
            let failures = named
                .iter()
                .filter_map(|endpoint| survey.failures.remove(endpoint));
            return Err(CtlError::most_informative(failures.collect()));
        }
        let members = survey.nodes.values().filter(|node| node.is_member());
        let best = members.max_by_key(|ReachableNode { status, .. }| {
            let leads = status.leader == Some(status.node_id);
            let last = status.last_log();
            (leads, status.leader.is_some(), status.term, last)
        });
        survey.members = best.map(|node| node.members(client));
        Ok(survey)
    }

    fn add(&mut self, endpoint: String, response: Result<Status, CtlError>) {
        let known = self.nodes.values();
        let known = known
            .filter_map(|node| node.status.serving_cluster())
            .next();
        let response = response.and_then(|status| match (known, status.serving_cluster()) {
            (Some(known), Some(id)) if known != id => Err(CtlError::Protocol {
                endpoint: endpoint.clone(),
                reason: format!("is node {} of another cluster, {id}", status.node_id),
                is_validity_problem: false,
            }),
            _ => Ok(status),
        });
        let node = match response {
            Ok(status) => ReachableNode { endpoint, status },
            Err(error) => return drop(self.failures.insert(endpoint, error)),
        };
        match self.nodes.get(&node.status.node_id) {
            Some(first) if first.is_member() || !node.is_member() => self.doubles.push(node),
            _ => self
                .doubles
                .extend(self.nodes.insert(node.status.node_id, node)),
        }
    }

    /// The members and their leader. Fails if no member answers.
    pub(crate) fn require_members(&self) -> Result<&Members, CtlError> {
        self.members.as_ref().ok_or_else(|| {
            let reason =
                "none of the nodes that answer is a member of a cluster; name one with --endpoint";
            CtlError::Precondition(reason.to_owned())
        })
    }

    /// The endpoint of each member. Fails unless all members take part and answer, and all
    /// endpoints answer.
    pub(crate) fn all_members(&self, client: &Client) -> Result<Vec<String>, CtlError> {
        let mut endpoints = Vec::new();
        for member in &self.require_members()?.members {
            let id = &member.id;
            let Some(node) = self.nodes.get(id) else {
                let mut reason = self.no_response_reason(*id);
                if let (Some(false), Some(ms)) = (member.reachable, member.last_heard_ms) {
                    reason += &format!("; node {id} was last heard of {} s ago", ms / 1000);
                }
                let reason =
                    format!("all members have to answer, and node {id} does not: {reason}");
                return Err(CtlError::Precondition(reason));
            };
            if let Some(reason) = &node.status.barred {
                let reason =
                    format!("all members have to take part, and node {id} is barred: {reason}");
                return Err(CtlError::Precondition(reason));
            }
            endpoints.push(node.endpoint.clone());
        }
        match self.failed_endpoints(client).next() {
            None => Ok(endpoints),
            Some(reason) => Err(CtlError::Precondition(format!(
                "all endpoints have to answer, and one does not: {reason}"
            ))),
        }
    }

    /// Why each endpoint that did not answer failed.
    pub(crate) fn failed_endpoints(&self, client: &Client) -> impl Iterator<Item = String> {
        let named = client.endpoints().iter();
        let failures = named.filter_map(|endpoint| self.failures.get(endpoint));
        failures.map(CtlError::node_message)
    }

    /// Says so if the certificate of the node on this machine has expired or is not valid yet. The
    /// connection to that node succeeds all the same.
    pub(crate) fn local_certificate_problem(&self, client: &Client) -> Option<String> {
        let problem = client.local_certificate()?.validity_problem()?;
        let mut nodes = self.nodes.values();
        let node = nodes.find(|node| client.endpoints().contains(&node.endpoint))?;
        Some(format!("node {} {problem}", node.status.node_id))
    }

    /// Says so if a member's certificate was refused because it has expired or is not valid yet.
    pub(crate) fn certificate_problem_of(&self, id: u64) -> Option<String> {
        match self.failure_of(id)? {
            CtlError::Protocol {
                reason,
                is_validity_problem: true,
                ..
            } => Some(reason.clone()),
            _ => None,
        }
    }

    pub(crate) fn no_response_reason(&self, id: u64) -> String {
        match self.failure_of(id) {
            Some(error) => error.node_message(),
            None => "no endpoint leads to it; name it with --endpoint".to_owned(),
        }
    }

    /// Why a member did not answer. `None` unless a request failed at a URL that another node
    /// reports for this member.
    pub(crate) fn failure_of(&self, id: u64) -> Option<&CtlError> {
        let mut urls = self.nodes.values().filter_map(|node| {
            let member = node.status.members.iter().find(|member| member.id == id)?;
            address_of(member, &node.endpoint)
        });
        urls.find_map(|url| self.failures.get(&url))
    }
}
