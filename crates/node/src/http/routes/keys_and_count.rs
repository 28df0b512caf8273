//! `/api/keys` and `/api/count`: keys without their values, and their number.

use axum::extract::{Extension, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use tokio::time::timeout;

use super::kv::{ASPEN_INDEX, budgeted_response};
use super::openapi::{ConsistencyParams, ListErrors};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::access::rights::Permission;
use crate::http::messages::error::ApiError;
use crate::http::messages::limits::NODE_TIMEOUT;
use crate::http::messages::{build_response, input};
use crate::raft::RequestError;
use crate::store::QueryResult;
use aspen_base::protocol::api::responses::{KeyCount, KeyPage};

/// A page of keys, without their values.
#[utoipa::path(get, path = "/api/keys", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Only keys that begin with this prefix", example = "user/"),
        ("after" = Option<String>, Query, description = "The key after which the page begins; it need not exist", example = "user/17"),
        ("limit" = Option<u16>, Query, description = "The maximum number of keys, 100 by default; a page may have fewer", minimum = 1, maximum = 1000, example = 100),
        ConsistencyParams,
    ),
    responses(
        (status = 200, description = "The page; all its keys are read at the same moment", body = KeyPage,
            headers(("Aspen-Index" = u64, description = "The last entry of the Raft log that the read saw: the `after` of a watch")),
            example = json!({"keys": ["user/18"], "next": null, "index": 1237})),
        ListErrors,
    ))]
pub(super) async fn list_keys(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let (range, consistency) = input::range(uri.query())?;
    caller.require(Permission::Read(&range.prefix))?;
    let read = timeout(NODE_TIMEOUT, node.read_keys(range, consistency)).await;
    let QueryResult { index, page, .. } = read.unwrap_or(Err(RequestError::Timeout))?;
    let keys = Vec::from_iter(page.pairs.into_iter().map(|(key, _)| key));
    let next = if page.more {
        keys.last().cloned()
    } else {
        None
    };
    let bytes = keys.iter().map(String::len).sum();
    let page = KeyPage { keys, next, index };
    let mut response = budgeted_response(&app, StatusCode::OK, bytes, page).await?;
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    Ok(response)
}

/// The number of keys.
#[utoipa::path(get, path = "/api/count", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Only keys that begin with this prefix", example = "user/"),
        ConsistencyParams,
    ),
    responses(
        (status = 200, description = "The number. A key that is added or removed during the request may or may not be counted", body = KeyCount,
            example = json!({"count": 18})),
        ListErrors,
    ))]
pub(super) async fn count_keys(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let (prefix, consistency) = input::count(uri.query())?;
    caller.require(Permission::Read(&prefix))?;
    let counted = timeout(NODE_TIMEOUT, node.count_keys(prefix, consistency)).await;
    let count = counted.unwrap_or(Err(RequestError::Timeout))?;
    Ok(build_response::json(StatusCode::OK, &KeyCount { count }))
}
