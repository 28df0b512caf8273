//! `POST /admin/compact`: gives the space of deleted data back.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use crate::format::api::answers::Compacted;
use crate::http::error::ApiError;
use crate::http::openapi::CompactErrors;
use crate::http::{AppState, build_answer};

/// Rewrites this node's state machine with its live data only, while the node serves. This needs
/// free space for a copy of that data. The answer comes when it is done; `/status` shows the
/// progress meanwhile. It goes on if the client disconnects.
#[utoipa::path(post, path = "/admin/compact", tag = "storage",
    responses((status = 200, description = "Done", body = Compacted), CompactErrors))]
pub(in crate::http) async fn compact(State(app): State<AppState>) -> Result<Response, ApiError> {
    let done = app.node()?.compact().await?;
    Ok(build_answer::json(StatusCode::OK, &done))
}
