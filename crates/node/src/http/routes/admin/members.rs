//! `/admin/members`: the members of the cluster.

use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;

use crate::http::AppState;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::{build_response, input};
use crate::http::routes::kv::json_body;
use crate::http::routes::openapi::{CommonErrors, RemoveMemberErrors, SetMemberErrors};
use crate::raft::{MemberCondition, MemberReport, Members, MigrationProgress, Node};
use aspen_base::protocol::api::{requests, responses};

/// Asks the members for their state, and answers with `members`, their states and HTTP addresses.
async fn members_response(app: &AppState, node: Node, mut members: Members) -> Response {
    let mut reports = node.reports(&members).await;
    for member in &mut members.members {
        member.http = app.address(&node, member);
        match reports.remove(&member.id) {
            Some(MemberReport::Runs(report)) => member.condition = Some(condition(report)),
            Some(MemberReport::Migrates(progress)) => member.migrating = Some(migrating(progress)),
            None => {}
        }
    }
    build_response::json(StatusCode::OK, &members)
}

fn condition(condition: MemberCondition) -> responses::Condition {
    responses::Condition {
        version: condition.version,
        backend: condition.backend,
        last_applied: condition.applied,
        disk_free_bytes: condition.free_bytes,
        last_backup: condition.last_backup,
    }
}

fn migrating(progress: MigrationProgress) -> responses::Migrating {
    responses::Migrating {
        percent: progress.percent,
        seconds_left: progress.seconds_left,
    }
}

/// Lists the members and their state.
#[utoipa::path(get, path = "/admin/members", tag = "members", operation_id = "members",
    responses((status = 200, description = "The members", body = responses::Members), CommonErrors))]
pub(crate) async fn list(State(app): State<AppState>) -> Result<Response, ApiError> {
    let node = app.node()?;
    let members = node.members().await?;
    Ok(members_response(&app, node, members).await)
}

/// Adds a node, makes a learner a voter, or changes an address. A repeated request
/// continues where the previous one stopped.
#[utoipa::path(post, path = "/admin/members", tag = "members", operation_id = "set_member",
    request_body = requests::NewMember,
    responses((status = 200, description = "The node is a member as requested", body = responses::Members), SetMemberErrors))]
pub(crate) async fn set(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let member = input::member(&json_body(&app, request).await?.bytes)?;
    let is_voter = member.role == requests::Role::Voter;
    let mut members = node.set_member(member.id, member.peer, is_voter).await?;
    node.note_differences(&mut members).await;
    Ok(members_response(&app, node, members).await)
}

/// Removes a member. If that member is the leader, it first transfers leadership.
#[utoipa::path(delete, path = "/admin/members/{id}", tag = "members", operation_id = "remove_member",
    params(("id" = u64, Path, description = "The member's id")),
    responses((status = 200, description = "The member is removed", body = responses::Members), RemoveMemberErrors))]
pub(crate) async fn remove(
    State(app): State<AppState>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    input::no_parameters(uri.query())?;
    let id = id.parse().map_err(|_| {
        ApiError::new(
            Code::NoSuchMember,
            "there is no such member: an id is a number",
        )
    })?;
    let members = node.remove_member(id).await?;
    Ok(members_response(&app, node, members).await)
}
