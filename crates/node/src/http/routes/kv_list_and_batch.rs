//! `/api/kv`: many keys, a page at a time or in one batch.

use axum::extract::{Extension, Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use tokio::time::timeout;

use super::kv::{
    ASPEN_INDEX, budgeted_response, build_write, conflict, idempotency_key, json_body_after_query,
    mark_if_replayed, offload, submit,
};
use super::openapi::{BatchErrors, ConsistencyParams, IdempotencyKeyHeader, ListErrors};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::access::rights::Permission;
use crate::http::messages::error::{ApiError, Conflict};
use crate::http::messages::limits::{NODE_TIMEOUT, ReceivedBody};
use crate::http::messages::{build_response, input};
use crate::raft::RequestError;
use crate::store::QueryResult;
use aspen_base::model::entry::{Outcome, Plain};
use aspen_base::protocol::api::requests;
use aspen_base::protocol::api::responses::{BatchDone, KeyValue, Page};
use aspen_base::telemetry::events;

/// A page of keys and values.
#[utoipa::path(get, path = "/api/kv", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Only keys that begin with this prefix", example = "user/"),
        ("after" = Option<String>, Query, description = "The key after which the page begins; it need not exist", example = "user/17"),
        ("limit" = Option<u16>, Query, description = "The maximum number of pairs, 100 by default; a page also ends at 1 MiB", minimum = 1, maximum = 1000, example = 100),
        ConsistencyParams,
    ),
    responses(
        (status = 200, description = "The page; all its pairs are read at the same moment", body = Page,
            headers(("Aspen-Index" = u64, description = "The last entry of the Raft log that the read saw: the `after` of a watch"),
                ("Aspen-Run" = String, description = "Differs for each start of a node")),
            example = json!({"pairs": [{"key": "user/18", "value": "hello"}], "next": null, "index": 1237})),
        ListErrors,
    ))]
pub(super) async fn list(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let (range, consistency) = input::range(uri.query())?;
    caller.require(Permission::Read(&range.prefix))?;
    let read = timeout(NODE_TIMEOUT, node.read_page(range, consistency)).await;
    let QueryResult {
        index, page, ttls, ..
    } = read.unwrap_or(Err(RequestError::Timeout))?;
    let last = page.pairs.last().filter(|_| page.more);
    let next = last.map(|(key, _)| key.clone().into());
    let pairs = page
        .pairs
        .into_iter()
        .zip(ttls)
        .map(|((key, value), ttl)| KeyValue {
            key: key.into(),
            value: value.into(),
            ttl,
        });
    let pairs: Vec<_> = pairs.collect();
    let bytes = pairs.iter().map(|pair| pair.key.len() + pair.value.len());
    let bytes = bytes.sum();
    let page = Page { pairs, next, index };
    let mut response = budgeted_response(&app, StatusCode::OK, bytes, page).await?;
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    Ok(response)
}

/// Sets and deletes keys, all or none. With `expect`, only if those keys hold those values.
#[utoipa::path(post, path = "/api/kv", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Says that this batch begins to delete all keys with this prefix, which the node then logs. It deletes only the keys in `delete`, and all of them must have the prefix", example = "user/"),
        IdempotencyKeyHeader,
    ),
    request_body(content = requests::Batch,
        example = json!({"set": [{"key": "greeting", "value": "hello"}], "delete": ["user/17"]})),
    responses(
        (status = 200, description = "The batch is durable on a majority", body = BatchDone,
            headers(("Idempotent-Replayed" = bool, description = "`true` if the write was applied before under this Idempotency-Key, and this answer repeats the first one; absent otherwise")),
            example = json!({"index": 1237, "set": 1, "deleted": 1})),
        (status = 409, description = "`conflict`: A key does not hold what was expected; nothing was changed.", body = Conflict),
        BatchErrors,
    ))]
pub(crate) async fn batch(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let idempotency = idempotency_key(request.headers())?;
    let prefix = input::deleted_prefix(request.uri().query())?;
    let ReceivedBody { bytes, share } = json_body_after_query(&app, request).await?;
    let writer = caller.clone();
    let common_prefix = prefix.clone();
    let parsed = offload(bytes.len(), move || {
        let write = input::batch(&bytes)?;
        drop(bytes);
        if let Some(prefix) = common_prefix {
            require_deletes_with(&prefix, &write)?;
        }
        let set_count = match &write {
            Plain::Batch { set, .. } => set.len(),
            Plain::Transaction(transaction) => transaction.set.len(),
            _ => 0,
        };
        Ok((build_write(&writer, write, idempotency)?, set_count))
    });
    let (write, set_count) = parsed.await?;
    let written = submit(&app, &node, write).await?;
    // The write is done, so its body no longer needs a share of the memory budget.
    drop(share);
    let deleted = match written.outcome {
        Outcome::Done { deleted } => deleted,
        Outcome::Unmet(condition) => {
            return Ok(mark_if_replayed(
                conflict(&app, &caller, condition).await,
                written.replayed,
            ));
        }
        _ => 0,
    };
    if let Some(prefix) = prefix.filter(|_| deleted > 0) {
        let client = caller.name();
        let index = written.index;
        tracing::info!(
            target: "aspen::http::keys",
            MESSAGE_ID = events::PREFIX_DELETED,
            ASPEN_CLIENT = client,
            ASPEN_INDEX = index,
            "The client {client} deletes all keys with the prefix {prefix:?}, from index {index} on"
        );
    }
    let done = BatchDone {
        index: written.index,
        set: set_count,
        deleted,
    };
    let result = Ok(build_response::json(StatusCode::OK, &done));
    Ok(mark_if_replayed(result, written.replayed))
}

/// Keeps a client from having a prefix logged that it does not delete.
fn require_deletes_with(prefix: &str, write: &Plain) -> Result<(), ApiError> {
    match write {
        Plain::Batch { delete, .. } if delete.iter().all(|key| key.starts_with(prefix)) => Ok(()),
        _ => Err(ApiError::bad_request(
            "with prefix, each key in \"delete\" must have that prefix, and the batch can have no \
             condition or TTL; nothing was done",
        )),
    }
}
