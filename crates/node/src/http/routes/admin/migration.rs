//! `/admin/migration`: a dry run while the node serves, and another attempt at a live migration.

use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::AppState;
use crate::http::messages::build_response;
use crate::http::messages::error::ApiError;
use crate::http::routes::openapi::{CommonErrors, StorageErrors};
use aspen_base::protocol::api::responses::MigrationCheck;

/// Checks whether the next start of this node could migrate its data to SQLite. Reads every row,
/// writes nothing, and reports all problems. If the backend is not redb, there is nothing to
/// migrate: the answer then has 0 keys and no problems.
#[utoipa::path(get, path = "/admin/migration", tag = "storage",
    responses((status = 200, description = "The result of the dry run", body = MigrationCheck), StorageErrors))]
pub(crate) async fn check(
    State(app): State<AppState>,
    method: Method,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    if method == Method::HEAD {
        return Ok(build_response::without_body(build_response::JSON));
    }
    let _slot = app.limits().digest_slot()?;
    let backend = node.status().backend.to_owned();
    let (dry_run, warning) = node.dry_run_with_warning(app.backup_kind()).await?.unzip();
    let (keys, problems) = dry_run.map_or((0, Vec::new()), |run| (run.rows, run.problems));
    let check = MigrationCheck {
        backend,
        keys,
        warnings: Vec::from_iter(warning.flatten()),
        problems: problems.iter().map(ToString::to_string).collect(),
    };
    Ok(build_response::json(StatusCode::OK, &check))
}

/// The result of a request to try again.
#[derive(Serialize, ToSchema)]
pub(crate) struct Retried {
    /// False if no live migration had failed; nothing was done then.
    retried: bool,
}

/// Retries a failed live migration. `/health` shows its progress.
#[utoipa::path(post, path = "/admin/migration", tag = "storage",
    responses((status = 200, description = "Whether it tries again", body = Retried), CommonErrors))]
pub(crate) async fn retry(State(app): State<AppState>) -> Result<Response, ApiError> {
    app.node()?;
    let retried = match app.live_handle().get() {
        Some(live) => live.clone().retry().await,
        None => false,
    };
    Ok(build_response::json(StatusCode::OK, &Retried { retried }))
}
