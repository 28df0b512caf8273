//! `/read` and `/write`.

use std::collections::BTreeMap;

use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::body::receive;
use super::error::{InLegacyForm, LegacyError, LegacyFailure};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::messages::build_response::{self, Share};
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::input;
use crate::http::routes::kv;
use crate::http::routes::openapi::{IdempotencyKeyHeader, ReadByBodyErrors, SetPairsErrors};
use crate::raft::Consistency;
use aspen_base::model::entry::Plain;
use aspen_base::model::limits::{self, InvalidWrite};
use aspen_base::protocol::api::requests::CappedList;

#[derive(Deserialize, ToSchema)]
struct LegacyRead {
    key: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
struct LegacyPair {
    key: String,
    value: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
struct LegacyWrite {
    command: LegacyCommand,
}

/// Exactly one of the two commands.
// An enum would be described with `oneOf`, for which a generated Go client needs a further library.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct LegacyCommand {
    #[serde(skip_serializing_if = "Option::is_none")]
    set: Option<LegacyPair>,
    #[serde(skip_serializing_if = "Option::is_none")]
    set_multi: Option<LegacyPairs>,
}

#[derive(Serialize, Deserialize, ToSchema)]
struct LegacyPairs {
    /// Each is a key and its value. If a key occurs twice, its last value counts.
    #[schema(value_type = Vec<Vec<String>>)]
    pairs: CappedList<(String, String)>,
}

impl LegacyCommand {
    /// Both commands become `SetMulti`, the one change that may set the empty key.
    fn into_change(self) -> Result<Plain, ApiError> {
        let invalid = |reason| input::invalid_write(reason, Code::KeyTooLong);
        let pairs = match (self.set, self.set_multi) {
            (Some(LegacyPair { key, value }), None) => vec![(key, value)],
            (None, Some(LegacyPairs { pairs })) if pairs.excess > 0 => {
                let count = pairs.items.len() + pairs.excess;
                return Err(invalid(InvalidWrite::ManyKeys(count)));
            }
            (None, Some(LegacyPairs { pairs })) => {
                let mut last_values = BTreeMap::new();
                last_values.extend(pairs.items);
                last_values.into_iter().collect()
            }
            _ => return Err(ApiError::bad_request("give either Set or SetMulti")),
        };
        let change = Plain::SetMulti { pairs };
        limits::check_plain(&change).map_err(invalid)?;
        Ok(change)
    }
}

/// A linearizable read of a key. Use `GET /api/kv/{key}`.
#[utoipa::path(post, path = "/read", tag = "legacy", request_body = LegacyRead,
    responses(
        (status = 200, description = "The key exists", body = LegacyPair),
        (status = 422, description = "A field is missing or has the wrong type", body = LegacyFailure),
        InLegacyForm::<ReadByBodyErrors>,
    ))]
pub(super) async fn read(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let (LegacyRead { key }, _share) = receive(&app, request).await?;
    let found = kv::read(&node, &caller, &key, Consistency::Linearizable).await?;
    let value = found.value.ok_or_else(ApiError::no_key)?;
    let bytes = key.len() + value.len();
    Ok(kv::budgeted_response(&app, StatusCode::OK, bytes, LegacyPair { key, value }).await?)
}

/// Sets one key, or several at once. Use `PUT /api/kv/{key}` or `POST /api/kv`.
#[utoipa::path(post, path = "/write", tag = "legacy", request_body = LegacyWrite,
    params(IdempotencyKeyHeader),
    responses(
        (status = 200, description = "The write is durable on a majority", body = LegacyWrite),
        (status = 422, description = "A field is missing or has the wrong type, or another request had this Idempotency-Key", body = LegacyFailure),
        InLegacyForm::<SetPairsErrors>,
    ))]
pub(super) async fn write(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, LegacyError> {
    let node = app.node()?;
    let idempotency = kv::idempotency_key(request.headers())?;
    let (body, share) = receive::<LegacyWrite>(&app, request).await?;
    let bytes = share.as_ref().map_or(0, Share::num_permits);
    let prepared = kv::offload(bytes, move || {
        let echo = build_response::encode(&body);
        let change = body.command.into_change()?;
        Ok((kv::build_write(&caller, change, idempotency)?, echo))
    });
    let (write, echo) = prepared.await?;
    let written = kv::submit(&app, &node, write).await?;
    let response = build_response::with_share(StatusCode::OK, echo, share);
    Ok(kv::mark_if_replayed(Ok(response), written.replayed))
}
