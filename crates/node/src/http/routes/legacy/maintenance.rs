//! Snapshots and checkpoints on request.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;
use utoipa::ToSchema;

use super::error::{InLegacyForm, LegacyError};
use super::raft_state::LegacyPosition;
use crate::http::AppState;
use crate::http::messages::build_response;
use crate::http::messages::error::ApiError;
use crate::http::routes::admin::CheckpointDone;
use crate::http::routes::openapi::{CheckpointErrors, StorageErrors};

#[derive(Serialize, ToSchema)]
struct LegacySnapshot {
    snapshot: Option<LegacyPosition>,
}

/// The result of a checkpoint, with three of its figures also under their legacy names.
#[derive(Serialize, ToSchema)]
struct LegacyCheckpoint {
    /// `success`, or `skipped` if the backend is not SQLite.
    status: &'static str,
    pages_checkpointed: Option<u64>,
    wal_size_before_bytes: Option<u64>,
    wal_size_after_bytes: Option<u64>,
    #[serde(flatten)]
    checkpoint: CheckpointDone,
}

/// Makes a Raft snapshot now. Use `/admin/snapshot`.
#[utoipa::path(post, path = "/trigger-snapshot", tag = "legacy",
    responses((status = 200, description = "The last entry in the snapshot", body = LegacySnapshot), InLegacyForm::<StorageErrors>))]
pub(super) async fn trigger_snapshot(State(app): State<AppState>) -> Result<Response, LegacyError> {
    let snapshot = app.node()?.snapshot().await?.last_log_id.map(Into::into);
    let body = LegacySnapshot { snapshot };
    Ok(build_response::json(StatusCode::OK, &body))
}

/// Empties SQLite's write-ahead log. Use `/admin/checkpoint`.
// Aspen's own releases have offered this path, so it keeps their tag, fields and errors.
#[utoipa::path(post, path = "/admin/checkpoint-wal", tag = "storage",
    responses((status = 200, description = "Done", body = LegacyCheckpoint), CheckpointErrors))]
pub(super) async fn checkpoint_wal(State(app): State<AppState>) -> Result<Response, ApiError> {
    let done = app.node()?.checkpoint().await?;
    let body = LegacyCheckpoint {
        status: if done.is_some() { "success" } else { "skipped" },
        pages_checkpointed: done.map(|done| done.checkpointed_pages),
        wal_size_before_bytes: done.map(|done| done.wal_bytes_before),
        wal_size_after_bytes: done.map(|done| done.wal_bytes_after),
        checkpoint: done.map(CheckpointDone::from).unwrap_or_default(),
    };
    Ok(build_response::json(StatusCode::OK, &body))
}
