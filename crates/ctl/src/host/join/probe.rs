//! Tries a cluster file on the running members, for a machine that has no history to judge the file by.
//!
//! A new member must get exactly the credentials that the others have. Otherwise it would take a token that
//! they have revoked, or could not talk to them.

use std::collections::BTreeSet;

use crate::connection::client::request_in_parallel;
use crate::connection::tls::ClientTls;
use crate::error::CtlError;
use crate::host::cluster::access::{ClusterAccess, no_leader_reason};
use crate::host::cluster::certificates::{self, FoundCertificate};
use crate::host::cluster::credentials::{
    self, Credential, CredentialPair, accepts_secret, accepts_token,
};
use crate::host::cluster::survey::ClusterSurvey;
use crate::host::cluster::{host_of, http_of};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::protocol::api::responses::Status;

/// What stands between this machine and the node of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// Nothing answers, or the node has no leader.
    Silent(String),
    /// It runs, but one of its ports is closed.
    Unusable(String),
    /// Its certificate is not accepted, or it does not speak the file's protocol.
    Untrusted(String),
    /// It has other credentials than the file.
    Rejects(String),
}

/// What the other lines have said.
#[derive(Clone, Debug, Default)]
pub(super) struct ProbeResults {
    pub(super) problems: Vec<(u64, Problem)>,
    /// The tokens of which a member has a second one.
    pub(super) rotating: BTreeSet<Credential>,
    /// Whether the members' certificates are from a file with other names.
    pub(super) has_other_names: bool,
}

pub(super) fn run(file: &ClusterFile, own_line: u64, survey: &ClusterSurvey) -> ProbeResults {
    let cluster = survey.cluster.clone().unwrap_or_default();
    let file = &cluster.with_present_addresses(file, own_line);
    let response_of = |line| survey.responses.get(&http_of(file, line));
    let lines = Vec::from_iter(
        file.members
            .keys()
            .copied()
            .filter(|line| *line != own_line),
    );
    let found = request_in_parallel(&lines, |&line| match response_of(line) {
        Some(Ok(status)) if cluster.lines.contains(&line) => try_member(file, line, status),
        Some(Ok(status)) => Ok(Some(Problem::Silent(no_leader_reason(status)))),
        Some(Err(error)) => Ok(Some(problem_of_error(file, line, error))),
        None => Ok(None),
    });
    let members = lines.iter().filter(|line| cluster.lines.contains(line));
    let has_names = Vec::from_iter(members.filter_map(|line| has_names_of_file(file, *line)));
    let mut results = ProbeResults {
        has_other_names: !has_names.is_empty() && !has_names.contains(&true),
        ..ProbeResults::default()
    };
    for (line, problem) in lines.into_iter().zip(found) {
        let problem = problem.unwrap_or_else(|error| Some(Problem::Unusable(error.node_message())));
        results
            .problems
            .extend(problem.map(|problem| (line, problem)));
        if let Some(Ok(status)) = response_of(line) {
            let has_second = |credential: &Credential| has_setting(status, credential.second_key());
            results
                .rotating
                .extend(Credential::ALL.into_iter().filter(has_second));
        }
    }
    results
}

/// `None` unless the member of `line` serves a generated certificate.
fn has_names_of_file(file: &ClusterFile, line: u64) -> Option<bool> {
    let tls = ClientTls::new(
        None,
        None,
        Some(file.ca.as_ref()?.certificate.clone().into()),
    )
    .ok()?;
    let http = http_of(file, line);
    let served = tls.certificate_of(host_of(&http), credentials::connect(&http).ok()?)?;
    let FoundCertificate::Generated(served) = certificates::examine_der(&served) else {
        return None;
    };
    Some(served.is_issued_with(
        &file.names,
        [host_of(&http), host_of(&file.members[&line].peer)],
    ))
}

fn has_setting(status: &Status, key: &str) -> bool {
    status.token_settings.iter().flatten().any(|set| set == key)
}

fn problem_of_error(file: &ClusterFile, line: u64, error: &CtlError) -> Problem {
    let reason = error.node_message();
    let peer = &file.members[&line].peer;
    match error {
        CtlError::Refused { status: 503, .. } => Problem::Silent(reason),
        // The general advice for this status is about --token-file.
        CtlError::Refused {
            endpoint,
            status,
            code,
            message,
            ..
        } => Problem::Rejects(format!("{endpoint} answered {status} {code}: {message}")),
        CtlError::NoResponse(_) => {
            // A node opens its API first. So ask again: it may have started since.
            let is_silent = || {
                let responses = ClusterAccess::to_lines(file, [line]).statuses();
                matches!(
                    responses.values().next(),
                    Some(Err(CtlError::NoResponse(_)))
                )
            };
            if credentials::connect(peer).is_ok() && is_silent() {
                let http = http_of(file, line);
                return Problem::Unusable(format!(
                    "its peer port {peer} answers, but its API does not ({reason}). Open {http} to this machine"
                ));
            }
            Problem::Silent(reason)
        }
        _ => Problem::Untrusted(reason),
    }
}

fn try_member(file: &ClusterFile, line: u64, status: &Status) -> Result<Option<Problem>, CtlError> {
    let rejects = |reason| Ok(Some(Problem::Rejects(reason)));
    let access = ClusterAccess::to_lines(file, [line]);
    let in_file = credentials::by_key(file);
    for credential in [Credential::AdminToken, Credential::Token] {
        for key in [credential.key(), credential.second_key()] {
            let is_second = key == credential.second_key();
            match (in_file.get(key), has_setting(status, key)) {
                (None, true) => {
                    return rejects(format!("it has an {key}, which the file lacks"));
                }
                (Some(_), false) if !is_second => return rejects(format!("it has no {key}")),
                (_, false) => {}
                (token @ Some(_), true) => {
                    if !accepts_token(&access.client_with(token)?)? {
                        return rejects(format!("it answers 401 to the file's {key}"));
                    }
                }
            }
        }
    }
    let secrets = CredentialPair::new(&file.secret, None);
    if !accepts_secret(&file.members[&line].peer, status.node_id, secrets)? {
        return rejects("it has another cluster.secret".to_owned());
    }
    Ok(status
        .leader
        .is_none()
        .then(|| Problem::Silent(no_leader_reason(status))))
}
