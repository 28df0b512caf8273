//! `/admin/leader`: transfers leadership.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;

use crate::http::AppState;
use crate::http::messages::error::ApiError;
use crate::http::messages::{build_response, input};
use crate::http::routes::kv::json_body;
use crate::http::routes::openapi::TransferErrors;
use aspen_base::protocol::api::requests;
use aspen_base::protocol::api::responses::Leader;

/// Transfers leadership to another node, and answers when that node is the leader. Writes wait
/// during the transfer; none is lost.
#[utoipa::path(post, path = "/admin/leader", tag = "members", operation_id = "transfer",
    request_body = requests::Lead,
    responses((status = 200, description = "The new leader", body = Leader), TransferErrors))]
pub(crate) async fn transfer(
    State(app): State<AppState>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let to = input::next_leader(&json_body(&app, request).await?.bytes)?;
    let elected = node.transfer_leadership(to).await?;
    let (leader, term) = (elected.leader, elected.term);
    Ok(build_response::json(
        StatusCode::OK,
        &Leader { leader, term },
    ))
}
