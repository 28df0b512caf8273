//! The routes of Iroh, the legacy release's network. Each gets 410, and names its replacement.

use axum::extract::State;

use super::error::{InLegacyForm, LegacyError, LegacyFailure};
use crate::http::AppState;
use crate::http::routes::openapi::CommonErrors;

/// Gone. Use `POST /admin/members`.
#[utoipa::path(post, path = "/add-peer", tag = "legacy",
    responses((status = 410, description = "Gone", body = LegacyFailure), InLegacyForm::<CommonErrors>))]
pub(super) async fn add_peer(State(app): State<AppState>) -> Result<(), LegacyError> {
    app.node()?;
    Err(LegacyError::gone(
        "nodes reach each other by TCP now; add a node with `aspenctl members add ID HOST:PORT`",
    ))
}

/// Gone. Use `/status`.
#[utoipa::path(get, path = "/node-info", tag = "legacy",
    responses((status = 410, description = "Gone", body = LegacyFailure), InLegacyForm::<CommonErrors>))]
pub(super) async fn node_info(State(app): State<AppState>) -> Result<(), LegacyError> {
    app.node()?;
    Err(LegacyError::gone(
        "a node has no Iroh endpoint now; /status has its id and the members' addresses",
    ))
}

/// Gone. Use the setting `cluster.join`.
#[utoipa::path(get, path = "/cluster-ticket", tag = "legacy",
    responses((status = 410, description = "Gone", body = LegacyFailure), InLegacyForm::<CommonErrors>))]
pub(super) async fn cluster_ticket(State(app): State<AppState>) -> Result<(), LegacyError> {
    app.node()?;
    Err(LegacyError::gone(
        "there are no tickets now; start the new node with cluster.join = true, and add it with \
         `aspenctl members add ID HOST:PORT`",
    ))
}
