//! Errors as legacy clients expect them: `{"error": TEXT}`, with the legacy status where there was
//! one. Only an absent key gets 404, because these clients look no further.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::openapi::{self, RefOr};
use utoipa::{IntoResponses, ToSchema};

use super::paths;
use crate::http::messages::build_response;
use crate::http::messages::error::{ApiError, Code};
use crate::http::routes::openapi::{ErrorSet, error_responses};

/// The error of a legacy route.
#[derive(Serialize, ToSchema)]
pub(super) struct LegacyFailure {
    /// For people; its wording may change.
    error: String,
}

pub(super) struct LegacyError {
    status: StatusCode,
    cause: ApiError,
}

impl LegacyError {
    /// The request has no equivalent; `advice` says what to do instead.
    pub(super) fn gone(advice: impl Into<String>) -> Self {
        Self {
            status: StatusCode::GONE,
            cause: ApiError::new(Code::NoSuchRoute, advice.into()),
        }
    }

    /// The body is JSON, but has the wrong fields or types.
    pub(super) fn unprocessable(message: impl Into<String>) -> Self {
        Self {
            status: StatusCode::UNPROCESSABLE_ENTITY,
            cause: ApiError::bad_request(message.into()),
        }
    }
}

impl<E: Into<ApiError>> From<E> for LegacyError {
    fn from(cause: E) -> Self {
        let cause: ApiError = cause.into();
        let status = legacy_status(cause.code());
        Self { status, cause }
    }
}

fn legacy_status(code: Code) -> StatusCode {
    match code {
        Code::NoSuchMember | Code::Refused => StatusCode::BAD_REQUEST,
        Code::DiskFull => StatusCode::INTERNAL_SERVER_ERROR,
        Code::NoLeader
        | Code::NotMember
        | Code::CorruptNode
        | Code::Timeout
        | Code::Unconfirmed
        | Code::CommandUnconfirmed => StatusCode::BAD_GATEWAY,
        code => code.status(),
    }
}

impl IntoResponse for LegacyError {
    fn into_response(self) -> Response {
        let error = self.cause.message().to_owned();
        // The cause is counted, and sets headers such as `Retry-After`.
        let mut response = self.cause.into_response();
        *response.status_mut() = self.status;
        *response.body_mut() = build_response::encode(&LegacyFailure { error }).into();
        response
    }
}

/// The response to a request that reaches no route, in the form that clients of `path` expect.
pub(crate) fn refusal_for(path: &str, error: ApiError) -> Response {
    if paths::is_legacy(path) {
        LegacyError::from(error).into_response()
    } else {
        error.into_response()
    }
}

/// Describes a set of errors in their legacy form.
pub(super) struct InLegacyForm<S>(PhantomData<S>);

impl<S: ErrorSet> IntoResponses for InLegacyForm<S> {
    fn responses() -> BTreeMap<String, RefOr<openapi::Response>> {
        error_responses::<LegacyFailure>(&S::codes(), legacy_status)
    }
}
