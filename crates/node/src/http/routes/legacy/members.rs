//! The routes that form a cluster and change its members.

use std::collections::BTreeSet;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::body::receive;
use super::error::{InLegacyForm, LegacyError, LegacyFailure};
use crate::http::AppState;
use crate::http::messages::error::ApiError;
use crate::http::messages::{build_response, input};
use crate::http::routes::openapi::SetMemberErrors;
use crate::raft::{Member, Members, Node};

#[derive(Serialize, Deserialize, ToSchema)]
struct LegacyMember {
    id: u64,
    /// Ignored in requests. In responses, the address for clients if it is known, or else the
    /// stored address.
    #[serde(default)]
    addr: String,
    /// The address for other nodes: a host and a port.
    raft_addr: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct LegacyMembers {
    /// The voters.
    nodes: Vec<LegacyMember>,
    /// The ids of the voters.
    members: BTreeSet<u64>,
    learners: Vec<LegacyMember>,
}

#[derive(Deserialize, ToSchema)]
struct LegacyInit {
    initial_members: Vec<LegacyMember>,
}

#[derive(Deserialize, ToSchema)]
struct LegacyAddLearner {
    learner: LegacyMember,
}

#[derive(Deserialize, ToSchema)]
struct LegacyVoters {
    /// The ids of all future voters. Each must be a member already.
    #[schema(value_type = Vec<u64>)]
    members: BTreeSet<u64>,
}

/// `force` is ignored: a learner must always catch up first.
#[derive(Deserialize, ToSchema)]
struct LegacyPromotion {
    learner_id: u64,
    /// A voter to remove.
    replace_node: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct LegacyPromoted {
    success: bool,
    learner_id: u64,
    previous_voters: BTreeSet<u64>,
    new_voters: BTreeSet<u64>,
    message: String,
}

fn members_response(app: &AppState, node: &Node, members: &Members) -> Response {
    let describe = |member: &Member| LegacyMember {
        id: member.id,
        addr: app.address(node, member).unwrap_or(member.address.clone()),
        raft_addr: Some(node.peer_address(member)),
    };
    let all = || members.members.iter();
    let body = LegacyMembers {
        nodes: all().filter(|it| it.voter).map(describe).collect(),
        members: members.voters(),
        learners: all().filter(|it| !it.voter).map(describe).collect(),
    };
    build_response::json(StatusCode::OK, &body)
}

/// Confirms that these nodes are the voters, and changes nothing. A cluster forms by itself, from
/// the setting `cluster.initial_members`.
#[utoipa::path(post, path = "/init", tag = "legacy", operation_id = "init_cluster",
    request_body = LegacyInit,
    responses(
        (status = 200, description = "These nodes are the voters", body = LegacyMembers),
        (status = 410, description = "The cluster has other voters", body = LegacyFailure),
        (status = 422, description = "A field is missing or has the wrong type", body = LegacyFailure),
        InLegacyForm::<SetMemberErrors>,
    ))]
pub(super) async fn init(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let (LegacyInit { initial_members }, _share) = receive(&app, request).await?;
    let wanted: BTreeSet<_> = initial_members.iter().map(|member| member.id).collect();
    if wanted.is_empty() {
        return Err(ApiError::bad_request("initial_members names no node").into());
    }
    // Scripts send this right after the start, when the cluster may still be forming.
    let members = match node.confirmed_members().await {
        Ok(members) => members,
        Err(_) => node.members().await?,
    };
    if members.voters() != wanted {
        return Err(LegacyError::gone(format!(
            "the voters are {:?}, and /init does not change them. To form a cluster, start new \
             nodes with the same cluster.initial_members; to change one, use `aspenctl members`",
            Vec::from_iter(members.voters())
        )));
    }
    Ok(members_response(&app, &node, &members))
}

/// Adds a node as a learner; a voter stays as it is. Use `POST /admin/members`.
#[utoipa::path(post, path = "/add-learner", tag = "legacy", request_body = LegacyAddLearner,
    responses(
        (status = 200, description = "The node is a member", body = LegacyMembers),
        (status = 422, description = "A field is missing or has the wrong type", body = LegacyFailure),
        InLegacyForm::<SetMemberErrors>,
    ))]
pub(super) async fn add_learner(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let (LegacyAddLearner { learner }, _share) = receive(&app, request).await?;
    let missing = "raft_addr is missing; give the address of the learner's cluster.peer_listen";
    let peer = learner.raft_addr.ok_or(ApiError::bad_request(missing))?;
    input::check_member(learner.id, "raft_addr", &peer)?;
    let mut members = node.confirmed_members().await?;
    if !members.voters().contains(&learner.id) {
        members = node.set_member(learner.id, peer, false).await?;
    }
    Ok(members_response(&app, &node, &members))
}

/// Makes these members the voters, and removes the other voters. A repeated request continues
/// where the previous one stopped. Use `/admin/members`.
#[utoipa::path(post, path = "/change-membership", tag = "legacy", request_body = LegacyVoters,
    responses(
        (status = 200, description = "These members are the voters", body = LegacyMembers),
        (status = 422, description = "A field is missing or has the wrong type", body = LegacyFailure),
        InLegacyForm::<SetMemberErrors>,
    ))]
pub(super) async fn change_membership(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let (LegacyVoters { members: voters }, _share) = receive(&app, request).await?;
    let before = node.confirmed_members().await?;
    let after = node.set_voters(before, &voters).await?;
    Ok(members_response(&app, &node, &after))
}

/// Makes a learner a voter, optionally in the place of another one. Use `/admin/members`.
#[utoipa::path(post, path = "/admin/promote-learner", tag = "legacy", request_body = LegacyPromotion,
    responses(
        (status = 200, description = "The node is a voter", body = LegacyPromoted),
        (status = 422, description = "A field is missing or has the wrong type", body = LegacyFailure),
        InLegacyForm::<SetMemberErrors>,
    ))]
pub(super) async fn promote_learner(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let (promotion, _share) = receive::<LegacyPromotion>(&app, request).await?;
    let learner_id = promotion.learner_id;
    let members = node.confirmed_members().await?;
    let (previous_voters, mut new_voters) = (members.voters(), members.voters());
    // Else a mistyped id would remove a voter without a replacement.
    if !new_voters.insert(learner_id) {
        let message = format!("node {learner_id} is a voter already");
        return Err(ApiError::bad_request(message).into());
    }
    if let Some(replaced) = promotion.replace_node {
        if !previous_voters.contains(&replaced) {
            let message = format!("replace_node names node {replaced}, which is not a voter");
            return Err(ApiError::bad_request(message).into());
        }
        new_voters.remove(&replaced);
    }
    node.set_voters(members, &new_voters).await?;
    let body = LegacyPromoted {
        success: true,
        learner_id,
        previous_voters,
        new_voters,
        message: format!("node {learner_id} is a voter now"),
    };
    Ok(build_response::json(StatusCode::OK, &body))
}
