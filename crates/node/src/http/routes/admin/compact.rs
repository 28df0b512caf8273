//! `POST /admin/compact`: gives the space of deleted data back.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use crate::http::AppState;
use crate::http::messages::build_response;
use crate::http::messages::error::ApiError;
use crate::http::routes::openapi::CompactErrors;
use aspen_base::protocol::api::responses::Compacted;

/// Rewrites this node's state machine with its live data only, while the node serves. This needs
/// free space for a copy of that data. The answer comes when it is done; `/status` shows the
/// progress meanwhile. It goes on if the client disconnects. It is refused while another program has
/// the database open.
#[utoipa::path(post, path = "/admin/compact", tag = "storage",
    responses((status = 200, description = "Done", body = Compacted), CompactErrors))]
pub(crate) async fn compact(State(app): State<AppState>) -> Result<Response, ApiError> {
    let done = app.node()?.compact().await?;
    Ok(build_response::json(StatusCode::OK, &done))
}
