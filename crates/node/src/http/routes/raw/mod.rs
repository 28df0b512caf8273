//! `/api/raw/KEY`: a value as a plain HTTP resource.
//!
//! A value is sent only as plain text or as JSON, so a stored page never runs in a browser. There is
//! no POST, because a foreign web page can send one without a preflight.

mod lock;
mod upload;
mod write;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

use self::write::{NewValue, RawWrite};
use super::kv::{ASPEN_INDEX, idempotency_header, mark_if_replayed, offload, read};
use super::openapi::{
    ConsistencyParams, DeleteRawErrors, IdempotencyKeyHeader, RawParams, ReadRawErrors,
    WriteRawErrors,
};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::messages::build_response::{self, Share};
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::input::{self, RawPut};
use crate::http::messages::limits::ReceivedBody;
use crate::http::messages::preconditions::{EntityTag, Preconditions};
use crate::raft::{Consistency, KeyAt};
use aspen_base::model::entry::{Outcome, UnmetCondition};

/// The value of a key, byte for byte.
#[utoipa::path(get, path = "/api/raw/{*key}", operation_id = "get_raw", tag = "raw",
    params(
        RawParams,
        ConsistencyParams,
        ("type" = Option<String>, Query, description = "`json`: the same bytes are sent as `application/json`, whether or not they are valid JSON", pattern = "^json$"),
    ),
    responses(
        (status = 200, description = "The value", content((String = "text/plain"), (String = "application/json")),
            headers(
                ("ETag" = String, description = "The SHA-256 of the value, in hexadecimal and in quotes"),
                ("Aspen-Index" = u64, description = "The last entry of the Raft log that the read saw: the `after` of a watch. A 304 and a 404 have it too"))),
        (status = 304, description = "The value matches If-None-Match"),
        ReadRawErrors,
    ))]
pub(super) async fn get(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let key = input::raw_key(request.uri().path())?;
    let (consistency, content_type) = input::raw_get(request.uri().query())?;
    let conditions = Preconditions::parse(request.headers())?;
    drop(request);
    let KeyAt { index, value, .. } = read(&node, &caller, &key, consistency).await?;
    let mut response = match value {
        None => ApiError::no_key().into_response(),
        Some(value) => {
            let TaggedValue { value, tag, share } = TaggedValue::of(&app, value).await?;
            let mut response = if conditions.hold(Some(&tag)) {
                build_response::text(StatusCode::OK, value, share)
            } else if conditions.if_match_holds(Some(&tag)) {
                let without_length = build_response::without_body(content_type.clone());
                (StatusCode::NOT_MODIFIED, without_length).into_response()
            } else {
                return Err(precondition_failed());
            };
            response
                .headers_mut()
                .insert(header::CONTENT_TYPE, content_type);
            tag.add_to(response.headers_mut());
            response
        }
    };
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    Ok(response)
}

/// Sets a key to the body, whatever its content type.
#[utoipa::path(put, path = "/api/raw/{*key}", operation_id = "put_raw", tag = "raw",
    params(
        RawParams,
        ("ttl" = Option<u32>, Query, description = "Seconds after which the key is removed, unless it is written again", minimum = 1, maximum = 315_360_000),
        ("absent" = Option<bool>, Query, description = "Write only if the key does not exist; not with If-Match or If-None-Match"),
        IdempotencyKeyHeader,
        ("lock" = Option<bool>, Query, description = "Takes the state lock of OpenTofu or Terraform. The body is a JSON object with a unique `ID`, and a request with the same body gets the first result unless that was 409. Not with `ttl` or another condition"),
    ),
    request_body(content = String, content_type = "text/plain", description = "At most 8 MiB of UTF-8"),
    responses(
        (status = 200, description = "The write is durable on a majority",
            headers(
                ("ETag" = String, description = "The tag of the new value"),
                ("Aspen-Index" = u64, description = "The entry of the Raft log that made this change"),
                ("Idempotent-Replayed" = bool, description = "`true` if this answer repeats the first one under this Idempotency-Key"))),
        (status = 409, description = "With `absent` or `lock`: the key exists, and the body is its value; nothing was changed", body = String, content_type = "text/plain"),
        WriteRawErrors,
    ))]
pub(super) async fn put(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let key = input::raw_key(request.uri().path())?;
    let (ttl, absent, lock_id) = match input::raw_put(request.uri().query())? {
        RawPut::Value {
            ttl,
            absent,
            lock_id,
        } => (ttl, absent, lock_id),
        // Boxed, or each plain write would copy this large future.
        RawPut::Lock => return Box::pin(lock::handle(&app, &caller, key, request)).await,
    };
    let mut write = write_of(key, request.headers())?;
    if absent {
        if !write.conditions.is_empty() {
            let message = "absent=true cannot be combined with If-Match or If-None-Match";
            return Err(ApiError::bad_request(message));
        }
        write.conditions = Preconditions::absent();
    }
    input::refuse_content_encoding(request.headers())?;
    if let Some(lock_id) = lock_id
        && request.headers().contains_key("content-md5")
        && write.conditions.is_empty()
        && ttl.is_none()
    {
        let body = request.into_body();
        return Box::pin(upload::handle(&app, &caller, write, lock_id, body)).await;
    }
    let (value, share) = receive_value(&app, request.into_body(), ttl).await?;
    let tag = value.tag;
    let written = write.run(&app, &node, &caller, Some(value)).await?;
    drop(share);
    let result = match written.outcome {
        Outcome::Done { .. } => Ok(stored(written.index, &tag)),
        conflict if absent => present_value(&app, &caller, &write.key, conflict).await,
        _ => Err(precondition_failed()),
    };
    Ok(mark_if_replayed(result, written.replayed))
}

/// Removes a key. A body is ignored, except with `lock`.
#[utoipa::path(delete, path = "/api/raw/{*key}", operation_id = "delete_raw", tag = "raw",
    params(
        RawParams,
        IdempotencyKeyHeader,
        ("lock" = Option<bool>, Query, description = "Releases the state lock of OpenTofu or Terraform if it has the `ID` of the JSON body, or any lock if there is no body. A missing key gets 200. Not with a condition"),
    ),
    responses(
        (status = 200, description = "The key existed, and its removal is durable on a majority",
            headers(
                ("Aspen-Index" = u64, description = "The entry of the Raft log that made this change"),
                ("Idempotent-Replayed" = bool, description = "`true` if this answer repeats the first one under this Idempotency-Key"))),
        (status = 409, description = "With `lock`: the lock has another ID, and the body is its value; nothing was changed", body = String, content_type = "text/plain"),
        DeleteRawErrors,
    ))]
pub(super) async fn delete(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let key = input::raw_key(request.uri().path())?;
    let is_unlock = input::raw_delete(request.uri().query())?;
    if is_unlock {
        return Box::pin(lock::handle(&app, &caller, key, request)).await;
    }
    let write = write_of(key, request.headers())?;
    drop(request);
    let written = write.run(&app, &node, &caller, None).await?;
    let result = match written.outcome {
        Outcome::Done { deleted: 0 } => Err(ApiError::no_key()),
        Outcome::Done { .. } => Ok(done(written.index)),
        _ => Err(precondition_failed()),
    };
    Ok(mark_if_replayed(result, written.replayed))
}

/// Refuses the headers that would lose data if they were ignored.
fn write_of(key: String, headers: &HeaderMap) -> Result<RawWrite, ApiError> {
    let conditions = Preconditions::parse(headers)?;
    if conditions.if_match.is_none() && headers.contains_key(header::IF_UNMODIFIED_SINCE) {
        let message = "If-Unmodified-Since is not supported, and nothing was done; use If-Match";
        return Err(ApiError::bad_request(message));
    }
    if headers.contains_key(header::CONTENT_RANGE) {
        let message = "Content-Range is not supported, and nothing was done; send the whole value";
        return Err(ApiError::bad_request(message));
    }
    Ok(RawWrite {
        key,
        conditions,
        idempotency_key: idempotency_header(headers)?,
    })
}

/// The body of a PUT, with its share of the memory for requests.
async fn receive_value(
    app: &AppState,
    body: Body,
    ttl: Option<u32>,
) -> Result<(NewValue, Option<Share>), ApiError> {
    let ReceivedBody { bytes, share } = app.limits().receive_body(body).await?;
    let parsed = offload(bytes.len(), move || {
        Ok((input::raw_value(&bytes)?, EntityTag::of(&bytes)))
    });
    let (text, tag) = parsed.await?;
    Ok((NewValue { text, tag, ttl }, share))
}

/// A value that was read, with its share of the memory for responses.
struct TaggedValue {
    value: String,
    tag: EntityTag,
    share: Option<Share>,
}

impl TaggedValue {
    async fn of(app: &AppState, value: String) -> Result<Self, ApiError> {
        let share = app.limits().response_share(value.len())?;
        let hashed = offload(value.len(), move || {
            let tag = EntityTag::of(value.as_bytes());
            Ok(Self { value, tag, share })
        });
        hashed.await
    }
}

fn done(index: u64) -> Response {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    response
}

fn stored(index: u64, tag: &EntityTag) -> Response {
    let mut response = done(index);
    tag.add_to(response.headers_mut());
    response
}

fn precondition_failed() -> ApiError {
    let message = "the key does not meet If-Match or If-None-Match; nothing was changed";
    ApiError::new(Code::PreconditionFailed, message)
}

/// The 409 for `absent=true`. A caller that may write a key may also read it.
async fn present_value(
    app: &AppState,
    caller: &Caller,
    key: &str,
    conflict: Outcome,
) -> Result<Response, ApiError> {
    let compared = match conflict {
        Outcome::Conflict { current } | Outcome::Unmet(UnmetCondition { current, .. }) => current,
        _ => None,
    };
    let value = match compared {
        Some(value) => value,
        // The value was too long for the outcome, so read it now. It may have changed meanwhile.
        None => {
            let found = read(&app.node()?, caller, key, Consistency::Linearizable).await?;
            found.value.unwrap_or_default()
        }
    };
    conflict_with(app, value)
}

/// A 409 whose body is the value of the key.
fn conflict_with(app: &AppState, value: String) -> Result<Response, ApiError> {
    let share = app.limits().response_share(value.len())?;
    Code::Conflict.count();
    Ok(build_response::text(StatusCode::CONFLICT, value, share))
}
