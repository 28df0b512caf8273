//! Asks the members that a cluster file names, with its admin token and its CA.
//!
//! They may be starting, or still be legacy nodes, or belong to several clusters. So each request goes to
//! one member, and is repeated for minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::http_of;
use crate::config::cluster_file::ClusterFile;
use crate::config::sections::Sections;
use crate::config::settings::Secret;
use crate::ctl::ConnectionOptions;
use crate::ctl::commands::compare_members::compare;
use crate::ctl::connection::client::{Client, HttpRequest, STATUS, ask_in_parallel};
use crate::ctl::connection::discover_members::Survey;
use crate::ctl::connection::endpoints::Endpoints;
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::format::wire::api::answers::{Members, Status};
use crate::format::wire::api::requests::{NewMember, Role};
use crate::os::exit::Exit;

/// How long a member waits for the others: an operator may be going from machine to machine.
pub(in crate::ctl::machine) const PATIENCE: Duration = Duration::from_secs(10 * 60);
/// From then on, the operator is told why the command waits.
pub(in crate::ctl::machine) const NOTICE_DELAY: Duration = Duration::from_secs(10);
const ELECTION_TIME: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(300);

/// Some members of a cluster file.
#[derive(Clone, Debug)]
pub(in crate::ctl::machine) struct ClusterAccess {
    file: Box<ClusterFile>,
    /// The ids of their lines.
    lines: BTreeSet<u64>,
    /// A line that is this machine's, and the settings of its node.
    local: Option<(u64, Box<Sections>)>,
}

impl ClusterAccess {
    pub(crate) fn to_all(file: &ClusterFile) -> Self {
        Self::to_lines(file, file.members.keys().copied())
    }

    pub(crate) fn to_lines(file: &ClusterFile, lines: impl IntoIterator<Item = u64>) -> Self {
        Self {
            file: Box::new(file.clone()),
            lines: lines.into_iter().collect(),
            local: None,
        }
    }

    /// Also asks the node on this machine, with its own token and certificate. They need not be the file's.
    pub(crate) fn with_local(mut self, line: u64, settings: &Sections) -> Self {
        self.lines.insert(line);
        self.local = Some((line, Box::new(settings.clone())));
        self
    }

    /// A client for these `lines` that sends `token`.
    pub(crate) fn client_with(
        &self,
        lines: impl IntoIterator<Item = u64>,
        token: Option<&Secret>,
    ) -> Result<Client, CtlError> {
        let file = &self.file;
        let scheme = if file.ca.is_some() { "https" } else { "http" };
        let urls = lines
            .into_iter()
            .map(|id| format!("{scheme}://{}", http_of(file, id)));
        let authority = file.ca.as_ref().map(|ca| ca.certificate.clone().into());
        let endpoints = Endpoints::named(urls.collect(), token, authority);
        Client::for_endpoints(endpoints, &ConnectionOptions::default())
    }

    fn token(&self) -> Option<&Secret> {
        self.file.admin_token.as_ref().or(self.file.token.as_ref())
    }

    fn client_of(&self, line: u64) -> Result<Client, CtlError> {
        match &self.local {
            Some((own, settings)) if *own == line => Client::of_node(settings),
            _ => self.client_with([line], self.token()),
        }
    }

    /// What each line's node says of itself now.
    pub(crate) fn statuses(&self) -> BTreeMap<u64, Result<Status, CtlError>> {
        let lines = Vec::from_iter(self.lines.iter().copied());
        let answers = in_parallel(&lines, |line| {
            let client = self.client_of(line)?;
            client.ask_briefly(&client.endpoints()[0], STATUS)
        });
        lines.into_iter().zip(answers).collect()
    }

    /// Waits until all members answer, and fails unless they hold the same data.
    pub(crate) fn compare_data(&self) -> Result<(), CtlError> {
        let compared = patiently(|| {
            self.members_now()?;
            let client = self.client_with(self.lines.iter().copied(), self.token())?;
            let endpoints = Survey::of(&client)?.all_members(&client);
            compare(
                &client,
                &endpoints.map_err(|error| CtlError::Transient(error.to_string()))?,
            )
        })?;
        if !compared.same() {
            let why = "the members hold different data; aspenctl digest says more";
            return Err(CtlError::Data(why.to_owned()));
        }
        Ok(())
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
        let mut why = Vec::new();
        let mut refusal = None;
        let mut has_answer = false;
        for (line, status) in self.statuses() {
            has_answer |= status.is_ok();
            match status {
                Ok(status) if status.leader.is_some() && status.is_member() => {
                    let client = self.client_of(line)?;
                    return client.ask_one(&client.endpoints()[0], request);
                }
                Ok(status) => why.push(why_no_leader(&status)),
                Err(error) => {
                    why.push(error.node_message());
                    if matches!(error, CtlError::Refused { status: 401, .. }) {
                        refusal = Some(error);
                    }
                }
            }
        }
        match refusal {
            // The members have other tokens, which no wait changes.
            Some(error) if !has_answer => Err(error),
            _ => Err(CtlError::Transient(why.join("; "))),
        }
    }
}

/// A closed peer port is the usual reason while all members run, so the text names those ports.
pub(in crate::ctl::machine) fn why_no_leader(status: &Status) -> String {
    let id = status.node_id;
    let others = status.members.iter().filter(|member| member.id != id);
    let peers = Vec::from_iter(others.map(|member| member.address.as_str())).join(", ");
    if !status.is_member() || peers.is_empty() {
        return format!("node {id} is {}, and knows no leader", status.membership);
    }
    format!("node {id} knows no leader (it must reach its peers at {peers})")
}

/// Calls `ask` for all `ids` at the same time. Returns the answers in their order.
pub(in crate::ctl::machine) fn in_parallel<T: Send>(
    ids: &[u64],
    ask: impl Fn(u64) -> Result<T, CtlError> + Sync,
) -> Vec<Result<T, CtlError>> {
    ask_in_parallel(&Vec::from_iter(ids.iter().map(u64::to_string)), |id| {
        ask(id.parse().unwrap_or_default())
    })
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
