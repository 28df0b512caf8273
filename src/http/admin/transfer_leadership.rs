//! `/admin/leader`: transfers leadership.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;

use crate::format::api::{answers::Leader, requests};
use crate::http::error::ApiError;
use crate::http::kv::json_body;
use crate::http::openapi::Lead;
use crate::http::{AppState, answer, input};

/// Has another node lead, and answers once it does. Writes wait meanwhile, and
/// none is lost.
#[utoipa::path(post, path = "/admin/leader", tag = "members", operation_id = "transfer",
    request_body = requests::Lead,
    responses((status = 200, description = "It leads", body = Leader), Lead))]
pub(crate) async fn transfer(
    State(shared): State<AppState>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = shared.node()?;
    let (parts, body) = request.into_parts();
    let to = input::lead(&json_body(&shared, &parts, body).await?.bytes)?;
    let led = node.transfer_leadership(to).await?;
    let (leader, term) = (led.leader, led.term);
    Ok(answer::json(StatusCode::OK, &Leader { leader, term }))
}
