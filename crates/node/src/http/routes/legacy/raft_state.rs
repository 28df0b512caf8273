//! `/leader` and `/raft-metrics`: consensus as this node sees it.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;
use utoipa::ToSchema;

use super::error::{InLegacyForm, LegacyError};
use crate::http::AppState;
use crate::http::messages::build_response;
use crate::http::routes::openapi::CommonErrors;
use aspen_base::model::raft_metadata::LogId;

/// The position of an entry in the Raft log.
#[derive(Serialize, ToSchema)]
pub(super) struct LegacyPosition {
    term: u64,
    index: u64,
}

impl From<LogId> for LegacyPosition {
    fn from(LogId { term, index, .. }: LogId) -> Self {
        Self { term, index }
    }
}

#[derive(Serialize, ToSchema)]
struct LegacyLeader {
    /// Null if no leader is known.
    leader: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct LegacyRaftState {
    node_id: u64,
    /// `Leader`, `Follower`, `Candidate`, `Learner` or `Shutdown`.
    state: &'static str,
    current_leader: Option<u64>,
    current_term: u64,
    last_log_index: Option<u64>,
    last_applied: Option<LegacyPosition>,
    snapshot: Option<LegacyPosition>,
    /// On the leader: by id, the position of the last entry that each member is known to have, or
    /// null.
    #[schema(value_type = Option<Object>)]
    replication: Option<BTreeMap<u64, Option<LegacyPosition>>>,
    /// On the leader: the time since a majority last answered it.
    millis_since_quorum_ack: Option<u64>,
}

/// The legacy name of a role.
pub(super) fn state_name(role: &str) -> &'static str {
    match role {
        "leader" => "Leader",
        "follower" => "Follower",
        "candidate" => "Candidate",
        "learner" => "Learner",
        _ => "Shutdown",
    }
}

/// The leader's id. Use `/status`.
#[utoipa::path(get, path = "/leader", tag = "legacy",
    responses((status = 200, description = "The leader", body = LegacyLeader), InLegacyForm::<CommonErrors>))]
pub(super) async fn leader(State(app): State<AppState>) -> Result<Response, LegacyError> {
    let leader = app.node()?.status().leader;
    Ok(build_response::json(
        StatusCode::OK,
        &LegacyLeader { leader },
    ))
}

/// The role and the positions of this node. Use `/status`.
#[utoipa::path(get, path = "/raft-metrics", tag = "legacy",
    responses((status = 200, description = "The state of consensus", body = LegacyRaftState), InLegacyForm::<CommonErrors>))]
pub(super) async fn raft_metrics(State(app): State<AppState>) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let status = node.status();
    let replication = (status.leader == Some(status.node_id)).then(|| {
        let ids = status.members.iter().map(|member| member.id);
        ids.map(|id| (id, node.last_replicated(id).map(Into::into)))
            .collect()
    });
    let state = LegacyRaftState {
        node_id: status.node_id,
        state: state_name(status.role),
        current_leader: status.leader,
        current_term: status.term,
        last_log_index: status.last_log_index,
        last_applied: status.last_applied.map(Into::into),
        snapshot: node.last_in_snapshot().map(Into::into),
        replication,
        millis_since_quorum_ack: status.quorum_age_ms,
    };
    Ok(build_response::json(StatusCode::OK, &state))
}
