//! `/api/kv/KEY`: one key.

use std::time::Instant;

use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;
use tokio::time::timeout;

use super::openapi::{
    ConsistencyParams, DeleteKeyErrors, IdempotencyKeyHeader, ReadKeyErrors, WriteKeyErrors,
};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::access::rights::Permission;
use crate::http::messages::error::{ApiError, Code, Conflict};
use crate::http::messages::limits::{NODE_TIMEOUT, ReceivedBody};
use crate::http::messages::{build_response, input, requester};
use crate::raft::{self, AppliedWrite, Consistency, KeyAt, Node, RequestError};
use aspen_base::model::entry::{Idempotent, Outcome, Plain, Request as Write, UnmetCondition};
use aspen_base::os::blocking_pool::compute;
use aspen_base::protocol::api::requests;
use aspen_base::protocol::api::responses::{self, KeyValue, Reason, Removed};

/// The client's name for a write, so that a retry is not applied twice
/// (<https://datatracker.ietf.org/doc/draft-ietf-httpapi-idempotency-key-header/>).
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Marks a response that repeats the response to an earlier request with the same idempotency key.
const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The last entry that a read saw.
pub(super) const ASPEN_INDEX: HeaderName = HeaderName::from_static("aspen-index");

/// The value of a key.
#[utoipa::path(get, path = "/api/kv/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "The key. Percent-encode it; slashes may stay", example = "greeting"),
        ConsistencyParams,
    ),
    responses(
        (status = 200, description = "The key exists", body = KeyValue,
            headers(("Aspen-Index" = u64, description = "The last entry of the Raft log that the read saw: the `after` of a watch. A 404 has it too")),
            example = json!({"key": "greeting", "value": "hello"})),
        ReadKeyErrors,
    ))]
pub(crate) async fn get(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let key = input::key(uri.path())?;
    let consistency = input::consistency(uri.query())?;
    let KeyAt { index, value, ttl } = read(&node, &caller, &key, consistency).await?;
    let mut response = match value {
        None => ApiError::no_key().into_response(),
        Some(value) => {
            let stored_bytes = key.len() + value.len();
            let (key, value) = (key.into(), value.into());
            budgeted_response(
                &app,
                StatusCode::OK,
                stored_bytes,
                KeyValue { key, value, ttl },
            )
            .await?
        }
    };
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    Ok(response)
}

pub(super) async fn read(
    node: &Node,
    caller: &Caller,
    key: &str,
    consistency: Consistency,
) -> Result<KeyAt, ApiError> {
    caller.require(Permission::Read(key))?;
    let read = timeout(NODE_TIMEOUT, node.read_key(key.to_owned(), consistency)).await;
    Ok(read.unwrap_or(Err(RequestError::Timeout))?)
}

/// Sets a key. With `expect`, only if the key holds that value (compare-and-set).
#[utoipa::path(post, path = "/api/kv/{*key}", operation_id = "post", tag = "keys",
    params(
        ("key" = String, Path, description = "The key: at most 4096 bytes, without U+0000. Percent-encode it; slashes may stay", example = "greeting"),
        IdempotencyKeyHeader,
    ),
    request_body(content = requests::Set, example = json!({"value": "hello"})),
    responses(
        (status = 200, description = "The write is durable on a majority", body = responses::Written,
            headers(("Idempotent-Replayed" = bool, description = "`true` if the write was applied before under this Idempotency-Key, and this answer repeats the first one; absent otherwise")),
            example = json!({"key": "greeting", "value": "hello", "index": 1235})),
        (status = 409, description = "`conflict`: The key does not hold what was expected; nothing was changed.", body = Conflict),
        WriteKeyErrors,
    ))]
pub(crate) async fn post(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let uri = request.uri().clone();
    let key = input::key(uri.path())?;
    let idempotency = idempotency_key(request.headers())?;
    let ReceivedBody { bytes, share } = json_body(&app, request).await?;
    let writer = caller.clone();
    let parsed = offload(bytes.len(), move || {
        let write = input::set(key, &bytes)?;
        drop(bytes);
        let response_body = ResponseBody::of(&write);
        Ok((build_write(&writer, write, idempotency)?, response_body))
    });
    let (write, response_body) = parsed.await?;
    let written = submit(&app, &node, write).await?;
    let unmet = |current, is_large| {
        input::key(uri.path()).map(|key| UnmetCondition {
            key,
            current,
            is_large,
        })
    };
    let result = match written.outcome {
        Outcome::Conflict { current } => conflict(&app, &caller, unmet(current, false)?).await,
        Outcome::LargeConflict => conflict(&app, &caller, unmet(None, true)?).await,
        Outcome::Unmet(condition) => conflict(&app, &caller, condition).await,
        // The response repeats the key and the value, so it takes over the share of the request's
        // body.
        _ => Ok(build_response::with_share(
            StatusCode::OK,
            response_body.with_index(written.index),
            share,
        )),
    };
    Ok(mark_if_replayed(result, written.replayed))
}

/// Sets a key; the same as POST.
#[utoipa::path(put, path = "/api/kv/{*key}", operation_id = "put", tag = "keys",
    params(
        ("key" = String, Path, description = "The key: at most 4096 bytes, without U+0000. Percent-encode it; slashes may stay", example = "greeting"),
        IdempotencyKeyHeader,
    ),
    request_body(content = requests::Set, example = json!({"value": "hello"})),
    responses(
        (status = 200, description = "The write is durable on a majority", body = responses::Written,
            headers(("Idempotent-Replayed" = bool, description = "`true` if the write was applied before under this Idempotency-Key, and this answer repeats the first one; absent otherwise")),
            example = json!({"key": "greeting", "value": "hello", "index": 1235})),
        (status = 409, description = "`conflict`: The key does not hold what was expected; nothing was changed.", body = Conflict),
        WriteKeyErrors,
    ))]
pub(crate) async fn put(
    app: State<AppState>,
    caller: Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    post(app, caller, request).await
}

/// Removes a key.
#[utoipa::path(delete, path = "/api/kv/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "The key. Percent-encode it; slashes may stay", example = "greeting"),
        IdempotencyKeyHeader,
    ),
    responses(
        (status = 200, description = "The key existed, and its removal is durable on a majority", body = Removed,
            headers(("Idempotent-Replayed" = bool, description = "`true` if the write was applied before under this Idempotency-Key, and this answer repeats the first one; absent otherwise")),
            example = json!({"key": "greeting", "deleted": true, "index": 1236})),
        DeleteKeyErrors,
    ))]
pub(crate) async fn delete(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let key = input::key(uri.path())?;
    input::no_parameters(uri.query())?;
    let length = headers.get(header::CONTENT_LENGTH);
    if headers.contains_key(header::TRANSFER_ENCODING) || length.is_some_and(|bytes| bytes != "0") {
        let message = "a DELETE takes no body and no condition; nothing was done. A batch (POST /api/kv) takes \
                       \"delete\" with \"expect\"";
        return Err(ApiError::bad_request(message));
    }
    let idempotency = idempotency_key(&headers)?;
    let write = build_write(&caller, Plain::Delete { key: key.clone() }, idempotency)?;
    let written = submit(&app, &node, write).await?;
    let removed = Removed {
        key,
        deleted: true,
        index: written.index,
    };
    let result = match written.outcome {
        Outcome::Done { deleted: 0 } => Err(ApiError::no_key()),
        _ => Ok(build_response::json(StatusCode::OK, &removed)),
    };
    Ok(mark_if_replayed(result, written.replayed))
}

/// The response to a write whose condition does not hold.
pub(super) async fn conflict(
    app: &AppState,
    caller: &Caller,
    condition: UnmetCondition,
) -> Result<Response, ApiError> {
    let UnmetCondition {
        key,
        mut current,
        is_large,
    } = condition;
    if is_large {
        // The value was too long for the outcome, so read it now. It may have changed meanwhile.
        current = read(&app.node()?, caller, &key, Consistency::Linearizable)
            .await?
            .value;
    }
    let (code, status) = (Code::Conflict, Code::Conflict.status());
    let message = "the key does not hold what was expected; nothing was changed";
    let error = Reason {
        code: code.name().into(),
        message: message.into(),
        detail: None,
    };
    let stored_bytes = current.as_ref().map_or(0, String::len);
    let response = budgeted_response(
        app,
        status,
        stored_bytes,
        Conflict {
            error,
            key,
            current,
        },
    )
    .await?;
    code.count();
    Ok(response)
}

/// The idempotency key, if there is one. Also refuses conditional headers such as `If-Match`: the
/// JSON routes do not support them, and must not write as if the condition were true.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let conditions = [
        header::IF_MATCH,
        header::IF_NONE_MATCH,
        header::IF_UNMODIFIED_SINCE,
    ];
    if let Some(condition) = conditions.iter().find(|name| headers.contains_key(*name)) {
        return Err(ApiError::bad_request(format!(
            "{condition} is not supported here, and nothing was done; put \"expect\" or \"absent\" \
             into the body, or use If-Match or If-None-Match on /api/raw/KEY"
        )));
    }
    idempotency_header(headers)
}

pub(super) fn idempotency_header(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let mut fields = headers.get_all(IDEMPOTENCY_KEY).iter();
    match (fields.next(), fields.next()) {
        (None, _) => Ok(None),
        (Some(field), None) => input::idempotency_key(field.as_bytes()).map(Some),
        (Some(_), Some(_)) => {
            let message = "the request has more than one Idempotency-Key";
            Err(ApiError::new(Code::InvalidIdempotencyKey, message))
        }
    }
}

/// Marks a response that repeats the response to an earlier request.
pub(super) fn mark_if_replayed(result: Result<Response, ApiError>, replayed: bool) -> Response {
    let mut response = result.into_response();
    if replayed {
        let flag = HeaderValue::from_static("true");
        response.headers_mut().insert(IDEMPOTENT_REPLAYED, flag);
    }
    response
}

/// Receives the body. Refuses a request that has a query, or whose body is compressed or is not
/// declared as JSON.
pub(super) async fn json_body(app: &AppState, request: Request) -> Result<ReceivedBody, ApiError> {
    input::no_parameters(request.uri().query())?;
    json_body_after_query(app, request).await
}

/// Like [`json_body`], for a route that has read its query.
pub(super) async fn json_body_after_query(
    app: &AppState,
    request: Request,
) -> Result<ReceivedBody, ApiError> {
    input::require_json(request.headers())?;
    input::refuse_content_encoding(request.headers())?;
    app.limits().receive_body(request.into_body()).await
}

/// Runs `work`, which processes `bytes` bytes. Large work runs on another thread, so that it does
/// not block the event loop.
pub(super) async fn offload<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let done = compute(bytes, work).await;
    done.map_err(|_| RequestError::Stopping)?
}

/// Builds the write, if the caller may make it. It is idempotent if there is an idempotency key.
pub(super) fn build_write(
    caller: &Caller,
    write: Plain,
    key: Option<String>,
) -> Result<Write, ApiError> {
    let key = key.map(|key| caller.scoped(key));
    caller.require(Permission::Write(&write))?;
    let Some(key) = key else {
        return Ok(write.into());
    };
    let write = Idempotent::new(key, write);
    let write = write.map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(Write::Idempotent(Box::new(write)))
}

/// Submits a write to the node, waits for its outcome, and records the duration in the metrics.
pub(super) async fn submit(
    app: &AppState,
    node: &Node,
    write: Write,
) -> Result<AppliedWrite, ApiError> {
    let began = Instant::now();
    let requester = requester::current()?;
    let limit = NODE_TIMEOUT + raft::longest_transfer(write.bytes());
    let written = timeout(limit, node.write_for(requester, write)).await;
    app.metrics().record_write(began.elapsed());
    Ok(written.unwrap_or(Err(RequestError::Unconfirmed))?)
}

/// Encodes a response that holds `stored_bytes` of keys and values, within the budget for responses.
pub(super) async fn budgeted_response<T: Serialize + Send + 'static>(
    app: &AppState,
    status: StatusCode,
    stored_bytes: usize,
    value: T,
) -> Result<Response, ApiError> {
    // Reserve a share before encoding, because the encoded text is a second copy of the data.
    let share = app.limits().response_share(stored_bytes)?;
    let encoded = offload(stored_bytes, move || {
        let bytes = build_response::encode(&value);
        drop(share);
        Ok(bytes)
    });
    let bytes = encoded.await?;
    // Reserve a new share for the real length: JSON escapes can make the text up to six times as
    // long as the data.
    let share = app.limits().response_share(bytes.len())?;
    Ok(build_response::with_share(status, bytes, share))
}

/// The encoded response to a write, still without the field `index`. It is encoded before the write,
/// because the write consumes the key and the value. The index is known only afterwards. Clients
/// read the complete response as [`responses::Written`].
struct ResponseBody(Vec<u8>);

impl ResponseBody {
    fn of(write: &Plain) -> Self {
        let (key, value) = match write {
            Plain::Set { key, value } | Plain::CompareAndSet { key, value, .. } => (key, value),
            Plain::Transaction(put) if put.set.len() == 1 => (&put.set[0].0, &put.set[0].1),
            _ => return Self(Vec::new()),
        };
        let (key, value) = (key.into(), value.into());
        Self(build_response::encode(&KeyValue {
            key,
            value,
            ttl: None,
        }))
    }

    fn with_index(self, index: u64) -> Vec<u8> {
        let Self(mut bytes) = self;
        // Removes the closing brace.
        bytes.pop();
        bytes.extend_from_slice(b",\"index\":");
        bytes.extend_from_slice(index.to_string().as_bytes());
        bytes.push(b'}');
        bytes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_write_is_answered_with_key_value_and_index() {
        let (key, value) = ("k\"".to_owned(), "v\n".to_owned());
        let body = ResponseBody::of(&Plain::Set { key, value });
        let response = String::from_utf8(body.with_index(u64::MAX)).unwrap();
        let expected = r#"{"key":"k\"","value":"v\n","index":18446744073709551615}"#;
        assert_eq!(response, expected);
    }

    #[test]
    fn a_body_must_be_declared_as_json() {
        let declared = |value: Option<&'static str>| {
            let value = value.map(HeaderValue::from_static);
            let headers = value.map(|value| (header::CONTENT_TYPE, value));
            input::require_json(&headers.into_iter().collect())
        };
        for good in [
            "application/json",
            "Application/JSON",
            "application/json; charset=utf-8",
            "application/json ;x=y",
        ] {
            assert!(declared(Some(good)).is_ok(), "{good}");
        }
        for bad in [
            None,
            Some(""),
            Some("text/plain"),
            Some("application/x-www-form-urlencoded"),
            Some("application/json5"),
            Some("text/plain; application/json"),
        ] {
            assert_eq!(declared(bad).unwrap_err().code(), Code::NotJson, "{bad:?}");
        }
    }
}
