//! `POST /admin/scrub`: checks all data of this node.

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;

use crate::http::AppState;
use crate::http::messages::error::ApiError;
use crate::http::messages::{build_response, input};
use crate::http::routes::openapi::ScrubErrors;
use aspen_base::protocol::api::corruption::Scrubbed;

/// Reads this node's whole state machine while the node serves, and checks its structure and its
/// checksum. Then checks what a repair would need: the Raft log, and a backup in the data directory.
/// `/status` shows the progress. The scrub ends if the client disconnects.
#[utoipa::path(post, path = "/admin/scrub", tag = "storage",
    params(("accept" = Option<bool>, Query, description = "Gives the rows a new checksum as they are. Only on a node without an intact member")),
    responses((status = 200, description = "The scrub has ended; `damage` is its result", body = Scrubbed), ScrubErrors))]
pub(crate) async fn scrub(State(app): State<AppState>, uri: Uri) -> Result<Response, ApiError> {
    let accept = input::accept(uri.query())?;
    let done = app.node()?.scrub(accept).await?;
    Ok(build_response::json(StatusCode::OK, &done))
}
