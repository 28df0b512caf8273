//! Asks the members that a cluster file names, with its admin token and its CA.
//!
//! They may be starting, or still be legacy nodes, or belong to several clusters. So each request goes to
//! one member, and is repeated for minutes.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::file::http_of;
use crate::config::cluster_file::ClusterFile;
use crate::ctl::ConnectionOptions;
use crate::ctl::connection::client::{Client, HttpRequest, STATUS, ask_in_parallel};
use crate::ctl::connection::endpoints::Endpoints;
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::format::wire::api::answers::{Members, Status};
use crate::format::wire::api::requests::{NewMember, Role};
use crate::os::exit::Exit;

/// How long a member waits for the others: an operator may be going from machine to machine.
const PATIENCE: Duration = Duration::from_secs(10 * 60);
/// From then on, the operator is told why the command waits.
const NOTICE_DELAY: Duration = Duration::from_secs(10);
const ELECTION_TIME: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(300);

/// Some members of a cluster file.
#[derive(Clone, Debug)]
pub(in crate::ctl::machine) struct ClusterAccess {
    file: ClusterFile,
    /// The ids of their lines.
    lines: Vec<u64>,
}

impl ClusterAccess {
    pub(crate) fn to_all(file: &ClusterFile) -> Self {
        Self::to_lines(file, file.members.keys().copied().collect())
    }

    pub(crate) fn to_lines(file: &ClusterFile, lines: Vec<u64>) -> Self {
        let file = file.clone();
        Self { file, lines }
    }

    pub(crate) fn client(&self) -> Result<Client, CtlError> {
        let file = &self.file;
        let scheme = if file.ca.is_some() { "https" } else { "http" };
        let urls = self
            .lines
            .iter()
            .map(|id| format!("{scheme}://{}", http_of(file, *id)));
        let token = file.admin_token.as_ref().or(file.token.as_ref());
        let authority = file.ca.as_ref().map(|ca| ca.certificate.clone().into());
        let endpoints = Endpoints::named(urls.collect(), token, authority);
        Client::for_endpoints(endpoints, &ConnectionOptions::default())
    }

    /// What each line's node says of itself now.
    pub(crate) fn statuses(&self) -> Result<BTreeMap<u64, Result<Status, CtlError>>, CtlError> {
        if self.lines.is_empty() {
            return Ok(BTreeMap::new());
        }
        let client = self.client()?;
        let answers = ask_in_parallel(client.endpoints(), |url| client.ask_briefly(url, STATUS));
        Ok(self.lines.iter().copied().zip(answers).collect())
    }

    /// The members, as the leader knows them now.
    pub(crate) fn members_now(&self) -> Result<Members, CtlError> {
        let members: Members = self.ask_any(HttpRequest::get("/admin/members"))?;
        if members.leader.is_none() {
            return Err(CtlError::Transient("the cluster has no leader".to_owned()));
        }
        Ok(members)
    }

    /// `None` if the cluster has no leader for longer than an election takes.
    pub(crate) fn members_soon(&self) -> Option<Members> {
        let began = Instant::now();
        loop {
            let members = self.members_now().ok();
            if members.is_some() || began.elapsed() > ELECTION_TIME {
                return members;
            }
            sleep(PAUSE);
        }
    }

    /// Waits for a leader.
    pub(crate) fn members(&self) -> Result<Members, CtlError> {
        patiently(|| self.members_now())
    }

    /// Adds a member, or stores its address. A member keeps its role; `role` is for a new one.
    pub(crate) fn add(&self, id: u64, peer: &str, role: Option<Role>) -> Result<(), CtlError> {
        patiently(|| {
            let members = self.members_now()?;
            let known = members.members.iter().find(|member| member.id == id);
            if role.is_none() && known.is_some_and(|member| member.address == peer) {
                return Ok(());
            }
            if role.is_none() {
                require_all_met(&members)?;
            }
            let role = match (known, role) {
                (Some(member), _) if member.voter => Role::Voter,
                (_, Some(role)) => role,
                (Some(_), None) => Role::Learner,
                (None, None) => {
                    let why =
                        format!("the cluster has removed node {id}; aspenctl join adds it again");
                    return Err(CtlError::Data(why));
                }
            };
            let body = json!(NewMember {
                id,
                peer: peer.to_owned(),
                role
            });
            self.ask_any::<IgnoredAny>(HttpRequest::post("/admin/members", Some(&body)))
                .map(drop)
        })
    }

    pub(crate) fn store_addresses(&self) -> Result<(), CtlError> {
        let mut lines = self.file.members.iter();
        lines.try_for_each(|(id, line)| self.add(*id, &line.peer, None))
    }

    /// Waits for a leader, also if `id` is no member any more.
    pub(crate) fn remove(&self, id: u64) -> Result<(), CtlError> {
        let target = format!("/admin/members/{id}");
        patiently(|| {
            if self
                .members_now()?
                .members
                .iter()
                .any(|member| member.id == id)
            {
                let request = HttpRequest {
                    method: "DELETE",
                    target: &target,
                    body: None,
                };
                self.ask_any::<IgnoredAny>(request)?;
            }
            Ok(())
        })
    }

    /// The answer of the first member that knows a leader.
    fn ask_any<T: DeserializeOwned>(&self, request: HttpRequest<'_>) -> Result<T, CtlError> {
        let client = self.client()?;
        let mut why = Vec::new();
        for (url, status) in client
            .endpoints()
            .iter()
            .zip(self.statuses()?.into_values())
        {
            match status {
                Ok(status) if status.leader.is_some() && status.barred.is_none() => {
                    return client.ask_one(url, request);
                }
                Ok(_) => why.push(format!("{url} knows no leader")),
                // It has other tokens, which no wait changes.
                Err(error @ CtlError::Refused { status: 401, .. }) => return Err(error),
                Err(error) => why.push(error.node_message()),
            }
        }
        Err(CtlError::Transient(why.join("; ")))
    }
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

/// Repeats `attempt` until it succeeds, or fails for a reason that will not pass.
pub(in crate::ctl::machine) fn patiently<T>(
    mut attempt: impl FnMut() -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    let began = Instant::now();
    let mut has_told = false;
    loop {
        let error = match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        // Members change one at a time, and an election or a member that starts late refuses a change.
        let is_conflict = matches!(error, CtlError::Refused { status: 409, .. })
            && began.elapsed() < 3 * NOTICE_DELAY;
        let may_pass =
            matches!(error, CtlError::NoAnswer(_)) || error.exit() == Exit::TemporaryFailure.code();
        if !(may_pass || is_conflict) || began.elapsed() > PATIENCE {
            return Err(error);
        }
        if !has_told && may_pass && began.elapsed() > NOTICE_DELAY {
            output::stderr_line(&format!(
                "Waiting for the other members. Run the command there too, if you have not. So far: {error}"
            ));
            has_told = true;
        }
        sleep(PAUSE);
    }
}
