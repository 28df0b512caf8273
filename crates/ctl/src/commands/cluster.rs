//! Commands for the cluster's members and leader.

use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::wait_migration::migration_progress;
use crate::connection::client::{Client, HttpRequest};
use crate::connection::discover_members::MemberReports;
use crate::error::CtlError;
use crate::output;
use aspen_base::protocol::api::requests::{Lead, NewMember, Role};
use aspen_base::protocol::api::responses::{Leader, Member, Members};

/// Whether a node reports that it is ready; `false` also if it does not answer.
pub(super) fn is_ready(client: &Client, endpoint: &str) -> bool {
    let ready: Result<IgnoredAny, _> = client.request_from(endpoint, HttpRequest::get("/readyz"));
    ready.is_ok()
}

/// Says that a node is not ready, with the node's own reason if it gives one.
pub(super) fn not_ready(client: &Client, endpoint: &str) -> String {
    let response = client.send(endpoint, HttpRequest::get("/readyz?verbose"));
    let body = response
        .ok()
        .and_then(|response| response.into_body().read_to_vec().ok());
    let body: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    let checks = &body["checks"];
    let mut all = checks.as_object().into_iter().flat_map(Map::values);
    let message = checks["raft"]["message"]
        .as_str()
        .or_else(|| all.find_map(|check| check["message"].as_str()));
    let reason = match (message, checks["storage"]["status"].as_str()) {
        (Some(message), _) => message.to_owned(),
        (None, Some("migrating")) => {
            migration_progress(client, endpoint).unwrap_or_else(|| "it is migrating".to_owned())
        }
        (None, Some(phase @ ("starting" | "stopping"))) => format!("it is {phase}"),
        // It has become ready between the two requests, or has not answered the second.
        (None, _) => "it gives no reason; ask again".to_owned(),
    };
    format!("is not ready: {reason}")
}

pub(super) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// How `members` differ from each other, one sentence for each difference.
pub(super) fn differences(members: &[Member]) -> impl Iterator<Item = String> {
    members.iter().flat_map(|member| {
        let texts = member.differences.iter();
        texts.map(|text| format!("node {} {text}", member.id))
    })
}

fn show_members(members: &Members, json: bool) -> Result<bool, CtlError> {
    if json {
        output::json(members)?;
        return Ok(true);
    }
    let rows = members.members.iter().map(|member| {
        let (id, lag) = (member.id.to_string(), or_dash(member.lag));
        let (membership, address) = (member.membership().to_owned(), member.address.clone());
        [id, membership, lag, address]
    });
    output::table(["ID", "ROLE", "LAG", "ADDRESS"], &rows.collect::<Vec<_>>())?;
    output::line(&format!("leader: {}", or_dash(members.leader)))?;
    Ok(true)
}

pub(crate) fn members(client: &Client, json: bool) -> Result<bool, CtlError> {
    show_members(MemberReports::of(client)?.require_members()?, json)
}

pub(crate) fn add_member(
    client: &Client,
    id: u64,
    peer: &str,
    learner: bool,
    json: bool,
) -> Result<bool, CtlError> {
    let role = if learner { Role::Learner } else { Role::Voter };
    let peer = peer.to_owned();
    let body = json!(NewMember { id, peer, role });
    // The other nodes cannot forward the request if it is the leader's address that is wrong.
    let prefer_leader = || {
        let survey = MemberReports::of(client)?;
        let leader = survey.members.and_then(|members| members.leader);
        if let Some(leader) = leader.and_then(|id| survey.nodes.get(&id)) {
            client.prefer(&leader.endpoint);
        }
        Ok(())
    };
    match prefer_leader() {
        // A node that is starting may serve a moment later.
        Ok(()) | Err(CtlError::Refused { .. }) => {}
        Err(error) => return Err(error),
    }
    // Repeating the request continues where the last attempt stopped.
    let body = body.to_string();
    let request = HttpRequest::post("/admin/members", Some(&body));
    let members: Members = client.request_with_redirect(request, &|| drop(prefer_leader()))?;
    show_members(&members, json)?;
    for difference in differences(&members.members) {
        output::stderr_line(&format!("aspenctl: warning: {difference}"));
    }
    let is_silent = |member: &Member| member.id == id && member.condition.is_none();
    if !json && members.members.iter().any(is_silent) {
        output::line(&format!(
            "(node {id} has not answered yet; a new node must run with cluster.join = true)"
        ))?;
    }
    Ok(true)
}

pub(crate) fn remove_member(client: &Client, id: u64, json: bool) -> Result<bool, CtlError> {
    let target = format!("/admin/members/{id}");
    let request = HttpRequest::new("DELETE", &target, None);
    match client.request(request) {
        // An earlier attempt may have removed the member, and its response may have been lost.
        Err(CtlError::Refused { code, .. }) if code == "no_such_member" => {
            if json {
                output::json(&json!({ "id": id, "removed": false }))?;
            }
            output::stderr_line(&format!("aspenctl: node {id} is not a member"));
            Ok(false)
        }
        members => show_members(&members?, json),
    }
}

pub(crate) fn leader(client: &Client, id: Option<u64>, json: bool) -> Result<bool, CtlError> {
    let leader = match id {
        None => MemberReports::of(client)?.require_members()?.leader,
        Some(_) => {
            let body = json!(Lead { id }).to_string();
            let response: Leader =
                client.request(HttpRequest::post("/admin/leader", Some(&body)))?;
            Some(response.leader)
        }
    };
    match (json, leader) {
        (true, leader) => output::json(&json!({ "leader": leader }))?,
        (_, Some(leader)) => output::line(&leader.to_string())?,
        (_, None) => output::line("no node leads")?,
    }
    Ok(leader.is_some())
}
