//! Asks the members that a cluster file names, with its admin token and its CA.
//!
//! They may be starting, or still be legacy nodes, or belong to several clusters. So each request goes to
//! one member, and is repeated for minutes.

use std::time::Duration;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::http_of;
use crate::ConnectionOptions;
use crate::commands::compare_members::compare;
use crate::connection::client::{Client, HttpRequest, STATUS, request_in_parallel};
use crate::connection::discover_members::MemberReports;
use crate::connection::endpoints::Endpoints;
use crate::connection::explore::Responses;
use crate::error::CtlError;
use crate::host::wait::{for_members, wait_for};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::protocol::api::requests::{NewMember, Role};
use aspen_base::protocol::api::responses::{Members, Status};

const ELECTION_TIME: Duration = Duration::from_secs(5);

/// Some members of a cluster file.
#[derive(Clone, Debug)]
pub(in crate::host) struct ClusterAccess {
    file: Box<ClusterFile>,
    /// Of their APIs.
    addresses: Vec<String>,
    /// The address of this machine's line, and the settings of its node.
    local: Option<(String, Box<Settings>)>,
}

impl ClusterAccess {
    pub(crate) fn to_all(file: &ClusterFile) -> Self {
        Self::to_lines(file, file.members.keys().copied())
    }

    pub(crate) fn to_lines(file: &ClusterFile, lines: impl IntoIterator<Item = u64>) -> Self {
        Self {
            file: Box::new(file.clone()),
            addresses: lines.into_iter().map(|line| http_of(file, line)).collect(),
            local: None,
        }
    }

    /// Also asks the node on this machine, with its own token and certificate. They need not be the file's.
    pub(crate) fn with_local(mut self, line: u64, settings: &Settings) -> Self {
        let address = http_of(&self.file, line);
        if !self.addresses.contains(&address) {
            self.addresses.push(address.clone());
        }
        self.local = Some((address, Box::new(settings.clone())));
        self
    }

    /// The same access to other nodes, which need no line in the file.
    pub(crate) fn at(&self, addresses: &[String]) -> Self {
        Self {
            addresses: addresses.to_vec(),
            ..self.clone()
        }
    }

    /// A client for these members that sends `token`.
    pub(crate) fn client_with(&self, token: Option<&Secret>) -> Result<Client, CtlError> {
        let file = &self.file;
        let scheme = if file.ca.is_some() { "https" } else { "http" };
        let urls = self
            .addresses
            .iter()
            .map(|address| format!("{scheme}://{address}"));
        let authority = file.ca.as_ref().map(|ca| ca.certificate.clone().into());
        let endpoints = Endpoints::named(urls.collect(), token, authority);
        Client::for_endpoints(endpoints, &ConnectionOptions::default())
    }

    fn token(&self) -> Option<&Secret> {
        self.file.admin_token.as_ref().or(self.file.token.as_ref())
    }

    fn client_of(&self, address: &str) -> Result<Client, CtlError> {
        match &self.local {
            Some((own, settings)) if own == address => Client::of_node(settings),
            _ => self.at(&[address.to_owned()]).client_with(self.token()),
        }
    }

    pub(crate) fn statuses(&self) -> Responses {
        let responses = request_in_parallel(&self.addresses, |address| {
            let client = self.client_of(address)?;
            client.request_with_short_timeout(&client.endpoints()[0], STATUS)
        });
        self.addresses.iter().cloned().zip(responses).collect()
    }

    /// Waits until all members answer, and fails unless they hold the same data.
    pub(crate) fn compare_data(&self) -> Result<(), CtlError> {
        let compared = for_members(|| {
            self.members_now()?;
            let client = self.client_with(self.token())?;
            let endpoints = MemberReports::of(&client)?.all_members(&client);
            compare(
                &client,
                &endpoints.map_err(|error| CtlError::Transient(error.to_string()))?,
            )
        })?;
        if !compared.same() {
            let reason = "the members hold different data; aspenctl digest says more";
            return Err(CtlError::Data(reason.to_owned()));
        }
        Ok(())
    }

    /// The members, as the leader knows them now.
    pub(crate) fn members_now(&self) -> Result<Members, CtlError> {
        let members: Members = self.request_from_any(HttpRequest::get("/admin/members"))?;
        if members.leader.is_none() {
            return Err(CtlError::Transient("the cluster has no leader".to_owned()));
        }
        Ok(members)
    }

    /// `None` if the cluster has no leader for longer than an election takes.
    pub(crate) fn members_soon(&self) -> Option<Members> {
        wait_for("a leader", ELECTION_TIME, || self.members_now()).ok()
    }

    /// Adds a member, or stores its address. A member keeps its role; `role` is for a new one.
    pub(crate) fn add(&self, id: u64, peer: &str, role: Option<Role>) -> Result<(), CtlError> {
        for_members(|| {
            let members = self.members_now()?;
            let known = members.members.iter().find(|member| member.id == id);
            if role.is_none() && known.is_some_and(|member| member.address == peer) {
                return Ok(());
            }
            // `join` asks its own node too. A member that it moves may be unreachable until this request.
            if role.is_none() && self.local.is_none() {
                require_all_met(&members)?;
            }
            let role = match (known, role) {
                (Some(member), _) if member.voter => Role::Voter,
                (_, Some(role)) => role,
                (Some(_), None) => Role::Learner,
                (None, None) => {
                    let reason =
                        format!("the cluster has removed node {id}; aspenctl join adds it again");
                    return Err(CtlError::Data(reason));
                }
            };
            let body = json!(NewMember {
                id,
                peer: peer.to_owned(),
                role
            });
            self.request_from_any::<IgnoredAny>(HttpRequest::post(
                "/admin/members",
                Some(&body.to_string()),
            ))
            .map(drop)
        })
    }

    /// Whether the cluster has a leader, and a member at the address of each line.
    pub(crate) fn has_stored_addresses(&self) -> bool {
        self.members_now().is_ok_and(|now| {
            let mut lines = self.file.members.values();
            lines.all(|line| now.members.iter().any(|it| it.address == line.peer))
        })
    }

    pub(crate) fn store_addresses(&self) -> Result<(), CtlError> {
        let mut lines = self.file.members.iter();
        lines.try_for_each(|(id, line)| self.add(*id, &line.peer, None))
    }

    /// Waits for a leader, also if `id` is no member any more.
    pub(crate) fn remove(&self, id: u64) -> Result<(), CtlError> {
        let target = format!("/admin/members/{id}");
        for_members(|| {
            if self
                .members_now()?
                .members
                .iter()
                .any(|member| member.id == id)
            {
                let request = HttpRequest::new("DELETE", &target, None);
                self.request_from_any::<IgnoredAny>(request)?;
            }
            Ok(())
        })
    }

    /// The response of the leader, or else of a member that knows one. No member can forward a request to a
    /// leader that has moved.
    fn request_from_any<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let mut reason = Vec::new();
        let mut refusal = None;
        let mut has_response = false;
        let mut responses = Vec::from_iter(self.statuses());
        responses.sort_by_key(|(_, response)| {
            !response
                .as_ref()
                .is_ok_and(|status| status.leader == Some(status.node_id))
        });
        for (address, status) in responses {
            has_response |= status.is_ok();
            match status {
                Ok(status) if status.leader.is_some() && status.is_member() => {
                    let client = self.client_of(&address)?;
                    return client.request_from(&client.endpoints()[0], request);
                }
                Ok(status) => reason.push(no_leader_reason(&status)),
                Err(error) => {
                    reason.push(error.node_message());
                    if matches!(error, CtlError::Refused { status: 401, .. }) {
                        refusal = Some(error);
                    }
                }
            }
        }
        match refusal {
            // The members have other tokens, which no wait changes.
            Some(error) if !has_response => Err(error),
            _ => Err(CtlError::Transient(reason.join("; "))),
        }
    }
}

/// A closed peer port is the usual reason while all members run, so the text names those ports.
pub(in crate::host) fn no_leader_reason(status: &Status) -> String {
    let id = status.node_id;
    let others = status.members.iter().filter(|member| member.id != id);
    let peers = Vec::from_iter(others.map(|member| member.address.as_str())).join(", ");
    if !status.is_member() || peers.is_empty() {
        return format!("node {id} is {}, and knows no leader", status.membership);
    }
    format!("node {id} knows no leader (it must reach its peers at {peers})")
}

/// A legacy member recognises its cluster by the stored addresses, until it has met it once. So these
/// must not change before.
fn require_all_met(members: &Members) -> Result<(), CtlError> {
    match members.members.iter().find(|it| it.reachable != Some(true)) {
        Some(absent) => Err(CtlError::Transient(format!(
            "the cluster serves, but node {0} does not answer yet. If it is gone for good, run \
             aspenctl members remove {0}",
            absent.id
        ))),
        None => Ok(()),
    }
}
