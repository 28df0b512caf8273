//! Who the members are and who leads, as the nodes report it.
//!
//! The data comes from `/status`, which needs only the ordinary token. `/status` also has the
//! addresses of the other nodes, as far as the node's configuration names them. The survey trusts
//! the best informed node that answers: the leader, else one that knows a leader, else any member.
//! Among equals, it takes the highest term, then the most up-to-date Raft log. It never trusts a
//! node that is not a member, because such a node's list of members is out of date.

use std::collections::{BTreeMap, BTreeSet};

use super::client::{Client, HttpRequest, ask_in_parallel};
use super::error::CtlError;
use crate::format::api::answers::{Member, Members, Status};

/// The state of a node.
pub(super) fn status_of(client: &Client, endpoint: &str) -> Result<Status, CtlError> {
    client.ask_one(endpoint, HttpRequest::get("/status"))
}

/// A node that answers.
pub(super) struct ReachableNode {
    pub(super) endpoint: String,
    pub(super) status: Status,
}

/// All that the nodes report.
#[derive(Default)]
pub(super) struct Survey {
    /// The nodes that answer, by id.
    pub(super) nodes: BTreeMap<u64, ReachableNode>,
    /// The errors of the nodes that do not answer, by URL.
    pub(super) failures: BTreeMap<String, CtlError>,
    /// The members and their leader; `None` if no member answers.
    pub(super) members: Option<Members>,
}

impl ReachableNode {
    pub(super) fn is_member(&self) -> bool {
        matches!(self.status.membership.as_str(), "voter" | "learner")
    }

    /// The URL of another member's API, if this node's configuration has it.
    fn url_of(&self, member: &Member) -> Option<String> {
        let (scheme, _) = self.endpoint.split_once("://")?;
        Some(format!("{scheme}://{}", member.http.as_ref()?))
    }

    /// The members, as this node reports them. Only the leader knows their lag, so a follower is
    /// asked to forward the question to the leader. If that fails, for example because the token
    /// does not permit it, the follower's own list is used.
    fn members(&self, client: &Client) -> Members {
        let status = &self.status;
        let leads = status.leader == Some(status.node_id);
        if !leads && status.leader.is_some() {
            let asked = client.ask_one(&self.endpoint, HttpRequest::get("/admin/members"));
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

/// Whether all nodes that have a cluster id have the same one. A node that has just started, or
/// waits to be added, has none yet.
pub(super) fn are_of_one_cluster<'a>(nodes: impl IntoIterator<Item = &'a Status>) -> bool {
    let ids = nodes
        .into_iter()
        .filter_map(|node| node.cluster_id.as_ref());
    ids.collect::<BTreeSet<_>>().len() <= 1
}

impl Survey {
    /// Asks the nodes at the endpoints, and then the members that these nodes report. Fails if no
    /// node answers.
    pub(super) fn of(client: &Client) -> Result<Self, CtlError> {
        let mut survey = Self::default();
        survey.ask(client, client.endpoints());
        let others = survey.unasked_urls(client);
        survey.ask(client, &others);
        if survey.nodes.is_empty() {
            let named = client.endpoints().iter();
            let failures = named.filter_map(|endpoint| survey.failures.remove(endpoint));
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

    fn ask(&mut self, client: &Client, endpoints: &[String]) {
        let answers = ask_in_parallel(endpoints, |endpoint| status_of(client, endpoint));
        for (endpoint, answer) in endpoints.iter().cloned().zip(answers) {
            match answer {
                Ok(status) => {
                    let node = ReachableNode { endpoint, status };
                    self.nodes.entry(node.status.node_id).or_insert(node);
                }
                Err(error) => {
                    self.failures.insert(endpoint, error);
                }
            }
        }
    }

    /// The possible URLs of members that were not asked yet.
    fn unasked_urls(&self, client: &Client) -> Vec<String> {
        let reported = self.nodes.values().flat_map(|node| {
            let members = node.status.members.iter();
            let missing = members.filter(|member| !self.nodes.contains_key(&member.id));
            missing.filter_map(|member| node.url_of(member))
        });
        // The configuration on this machine counts only if no node answers.
        let configured = client.others().iter().filter(|_| self.nodes.is_empty());
        let all: BTreeSet<_> = reported.chain(configured.cloned()).collect();
        let asked = client.endpoints();
        all.into_iter().filter(|url| !asked.contains(url)).collect()
    }

    /// The members and their leader. Fails if no member answers.
    pub(super) fn require_members(&self) -> Result<&Members, CtlError> {
        self.members.as_ref().ok_or_else(|| {
            let why =
                "none of the nodes that answer is a member of a cluster; name one with --endpoint";
            CtlError::Precondition(why.to_owned())
        })
    }

    /// The endpoint of each member. Fails unless all members answer.
    pub(super) fn all_members(&self) -> Result<Vec<String>, CtlError> {
        let members = self.require_members()?.members.iter();
        let endpoints = members.map(|member| match self.nodes.get(&member.id) {
            Some(node) => Ok(node.endpoint.clone()),
            None => Err(CtlError::Precondition(format!(
                "all members have to answer, and node {} does not: {}",
                member.id,
                self.why_no_answer(member.id)
            ))),
        });
        endpoints.collect()
    }

    pub(super) fn why_no_answer(&self, id: u64) -> String {
        match self.failure_of(id) {
            Some(error) => error.node_message(),
            None => "no endpoint leads to it; name it with --endpoint".to_owned(),
        }
    }

    /// Why a member did not answer. `None` unless a request failed at a URL that another node
    /// reports for this member.
    pub(super) fn failure_of(&self, id: u64) -> Option<&CtlError> {
        let mut urls = self.nodes.values().filter_map(|node| {
            let member = node.status.members.iter().find(|member| member.id == id)?;
            node.url_of(member)
        });
        urls.find_map(|url| self.failures.get(&url))
    }
}
