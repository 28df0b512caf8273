//! `/admin`: operators' commands for the node and the cluster.

pub(super) mod compact;
pub(crate) mod members;
pub(crate) mod migration;
pub(super) mod scrub;
pub(super) mod transfer_leadership;

use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::response::Response;
use serde::Serialize;
use utoipa::ToSchema;

use super::openapi::{CheckpointErrors, CommonErrors, DigestErrors, StorageErrors};
use crate::http::AppState;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::{build_response, input};
use crate::store::Checkpoint;
use aspen_base::protocol::api::responses::{Digest, NODE_ID_HEADER, Position};

/// The node stops.
#[derive(Serialize, ToSchema)]
pub(crate) struct Stopping {
    /// `stopping`
    status: &'static str,
}

/// The result of a checkpoint. If the backend is not SQLite, `checkpointed` is false and all other
/// fields are null.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = Checkpoint)]
pub(crate) struct CheckpointDone {
    /// Whether SQLite's write-ahead log was emptied.
    checkpointed: bool,
    /// Pages that the write-ahead log held.
    #[schema(required)]
    wal_pages: Option<u64>,
    /// Pages that were copied from the write-ahead log into the database.
    #[schema(required)]
    checkpointed_pages: Option<u64>,
    #[schema(required)]
    wal_bytes_before: Option<u64>,
    #[schema(required)]
    wal_bytes_after: Option<u64>,
    #[schema(required)]
    database_bytes_before: Option<u64>,
    #[schema(required)]
    database_bytes_after: Option<u64>,
}

impl From<Checkpoint> for CheckpointDone {
    fn from(done: Checkpoint) -> Self {
        Self {
            checkpointed: true,
            wal_pages: Some(done.wal_pages),
            checkpointed_pages: Some(done.checkpointed_pages),
            wal_bytes_before: Some(done.wal_bytes_before),
            wal_bytes_after: Some(done.wal_bytes_after),
            database_bytes_before: Some(done.database_bytes_before),
            database_bytes_after: Some(done.database_bytes_after),
        }
    }
}

/// A Raft snapshot.
#[derive(Serialize, ToSchema)]
pub(crate) struct Snapshot {
    /// Index of the last entry that it covers; null when the log is empty.
    #[schema(required)]
    last_log_index: Option<u64>,
    /// Term of that entry.
    #[schema(required)]
    term: Option<u64>,
    /// Index of the last entry that was purged from the Raft log; null if none was purged.
    #[schema(required)]
    last_purged_index: Option<u64>,
}

/// Computes the digests of one consistent view of the data, while the node serves. This reads all
/// data. Compare only digests with the same `last_applied`. With `at`, the view ends at that entry;
/// the node waits if it is about to apply the entry.
#[utoipa::path(get, path = "/admin/digest", tag = "storage",
    params(("at" = Option<u64>, Query, description = "Index of the last entry in the view")),
    responses((status = 200, description = "The digests", body = Digest,
        headers(("Aspen-Node-Id" = u64, description = "The node whose data was read"))), DigestErrors))]
pub(crate) async fn digest(
    State(app): State<AppState>,
    method: Method,
    uri: Uri,
) -> Result<Response, ApiError> {
    let at = input::digest_index(uri.query())?;
    let node = app.node()?;
    if method == Method::HEAD {
        return Ok(build_response::without_body(build_response::JSON));
    }
    let _slot = app.limits().digest_slot()?;
    let digests = match at {
        None => node.digest().await?,
        Some(at) => node.digest_at(at).await?.ok_or_else(|| {
            let message = "this node is not at that entry: it has applied later entries, or does \
                           not reach the entry soon; ask about one that it is about to apply";
            ApiError::new(Code::NotThere, message)
        })?,
    };
    let body = Digest {
        keys: digests.pairs.rows,
        checksum: digests.pairs.to_string(),
        idempotency_keys: digests.idempotency.rows,
        idempotency_checksum: digests.idempotency.to_string(),
        expiry_checksum: digests.expiry.map(|digest| digest.to_string()),
        last_applied: digests.last_applied.map(Position::from),
    };
    let mut response = build_response::json(StatusCode::OK, &body);
    let id = node.status().node_id;
    response.headers_mut().insert(NODE_ID_HEADER, id.into());
    Ok(response)
}

/// Stops the node as SIGTERM does.
#[utoipa::path(post, path = "/admin/shutdown", tag = "node",
    responses((status = 202, description = "The node stops", body = Stopping), CommonErrors))]
pub(crate) async fn shutdown(State(app): State<AppState>) -> Result<Response, ApiError> {
    app.node()?;
    app.request_stop();
    let status = "stopping";
    Ok(build_response::json(
        StatusCode::ACCEPTED,
        &Stopping { status },
    ))
}

/// Copies SQLite's write-ahead log into the database, and truncates the write-ahead log.
#[utoipa::path(post, path = "/admin/checkpoint", tag = "storage",
    responses((status = 200, description = "Done", body = CheckpointDone), CheckpointErrors))]
pub(super) async fn checkpoint(State(app): State<AppState>) -> Result<Response, ApiError> {
    let done = app.node()?.checkpoint().await?;
    let done = done.map(CheckpointDone::from).unwrap_or_default();
    Ok(build_response::json(StatusCode::OK, &done))
}

/// Makes a Raft snapshot now: the applied entries become durable in the state machine, so that the
/// Raft log may be shortened. No copy of the data is made.
#[utoipa::path(post, path = "/admin/snapshot", tag = "storage",
    responses((status = 200, description = "Done", body = Snapshot), StorageErrors))]
pub(crate) async fn snapshot(State(app): State<AppState>) -> Result<Response, ApiError> {
    let done = app.node()?.snapshot().await?;
    let snapshot = Snapshot {
        last_log_index: done.last_log_id.map(|id| id.index),
        term: done.last_log_id.map(|id| id.term),
        last_purged_index: done.last_purged.map(|id| id.index),
    };
    Ok(build_response::json(StatusCode::OK, &snapshot))
}
