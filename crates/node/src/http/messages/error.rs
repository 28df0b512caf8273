//! Errors as the API reports them: `{"error": {"code": ..., "message": ...}}`.
//!
//! The table below lists each [`Code`] with its HTTP status and its meaning. The responses and
//! `/openapi.json` both use this table, so every error that is sent is documented. A code never
//! changes its meaning, because programs match the code. The message is for people.

use std::borrow::Cow;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;

use super::build_response;
use crate::raft::{CommandError, RequestError, WatchError};
use crate::store::StorageError;
use aspen_base::input::excerpt::excerpt;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::api::corruption::CORRUPT;
use aspen_base::protocol::api::responses::{Failure, NEWCOMER_DETAIL, Reason};
use aspen_base::telemetry::counters::Count;

/// Seconds after which a client is told to try again: about as long as an
/// election or a short queue takes.
pub(crate) const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");
/// The scheme with which clients present a token (RFC 6750).
const BEARER: HeaderValue = HeaderValue::from_static("Bearer");
/// The only accepted content encoding: no encoding.
const IDENTITY: HeaderValue = HeaderValue::from_static("identity");

/// Defines the enum `Code`.
macro_rules! codes {
    ($($name:ident = $status:ident $text:literal $meaning:literal;)*) => {
        /// Why a request failed, in a form that programs can match.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Code {
            $(#[doc = $meaning] $name,)*
        }

        impl Code {
            /// All codes, in the order of the table.
            pub(crate) const ALL: &[Self] = &[$(Self::$name),*];

            /// The HTTP status of an answer with this code.
            pub(crate) fn status(self) -> StatusCode {
                match self { $(Self::$name => StatusCode::$status,)* }
            }

            /// Its name in an answer. Codes share a name if programs need not distinguish them.
            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Counts an answer of this kind.
            pub(crate) fn count(self) {
                COUNTS[self as usize].inc();
            }

            /// How many answers had this code.
            pub(crate) fn total(self) -> u64 {
                COUNTS[self as usize].get()
            }

            /// What it means, for the description of the API.
            pub(crate) fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

codes! {
    BadRequest = BAD_REQUEST "bad_request" "The path, the query or the body is not understood.";
    InvalidKey = BAD_REQUEST "invalid_key" "The key to be written is empty or holds U+0000.";
    InvalidIdempotencyKey = BAD_REQUEST "invalid_idempotency_key" "The Idempotency-Key or Idempotency-After is not valid: see the description of the header.";
    DuplicateKey = BAD_REQUEST "duplicate_key" "A key occurs twice in the batch.";
    Unauthorized = UNAUTHORIZED "unauthorized" "A token is needed, or the one given is not known.";
    Forbidden = FORBIDDEN "forbidden" "The token does not allow this request.";
    HostNotAllowed = FORBIDDEN "host_not_allowed" "The request names a host that is not this machine's own, or comes from a web page of another site.";
    NoSuchRoute = NOT_FOUND "no_such_route" "There is nothing at this path.";
    KeyNotFound = NOT_FOUND "key_not_found" "There is no such key.";
    NoSuchMember = NOT_FOUND "no_such_member" "There is no such member.";
    MethodNotAllowed = METHOD_NOT_ALLOWED "method_not_allowed" "The path does not take this method; Allow says which.";
    BodyTooSlow = REQUEST_TIMEOUT "body_too_slow" "The body did not arrive in time.";
    Conflict = CONFLICT "conflict" "The key does not hold what was expected; nothing was changed.";
    Refused = CONFLICT "refused" "The cluster refuses this change in its current state; nothing was done.";
    NotThere = CONFLICT "not_there" "The node is not at the requested entry: it has already applied later entries, or does not reach the entry soon. Ask about an entry that the node is about to apply.";
    BodyTooLarge = PAYLOAD_TOO_LARGE "body_too_large" "The body is too large.";
    KeyTooLong = PAYLOAD_TOO_LARGE "key_too_long" "A key in the batch is too long.";
    ValueTooLarge = PAYLOAD_TOO_LARGE "value_too_large" "A value is too large.";
    BatchTooLarge = PAYLOAD_TOO_LARGE "batch_too_large" "The batch holds too many keys, or too many bytes.";
    PathTooLong = URI_TOO_LONG "key_too_long" "The key in the path is too long to be written.";
    HeadTooLarge = REQUEST_HEADER_FIELDS_TOO_LARGE "head_too_large" "The request's line and headers are too large.";
    NotJson = UNSUPPORTED_MEDIA_TYPE "unsupported_media_type" "The body is not declared as application/json.";
    Compressed = UNSUPPORTED_MEDIA_TYPE "unsupported_encoding" "The body has a Content-Encoding: send it uncompressed.";
    OtherCluster = MISDIRECTED_REQUEST "other_cluster" "The node is in another cluster than the request's Aspen-Cluster names; nothing was done.";
    IdempotencyKeyReused = UNPROCESSABLE_ENTITY "idempotency_key_reused" "Another request was sent with the same Idempotency-Key; nothing was done.";
    Busy = TOO_MANY_REQUESTS "busy" "The node already runs the maximum number of such operations.";
    Storage = INTERNAL_SERVER_ERROR "storage_failed" "The state machine failed; the reason is in the node's log messages.";
    Unavailable = SERVICE_UNAVAILABLE "unavailable" "The node is starting, migrating or stopping, or it stood still while a write waited; nothing was done.";
    TooManyConnections = SERVICE_UNAVAILABLE "too_many_connections" "The node has reached its connection limit.";
    NoLeader = SERVICE_UNAVAILABLE "no_leader" "The cluster has no leader, or the leader reaches no majority; nothing was done.";
    StorageLocked = SERVICE_UNAVAILABLE "storage_locked" "Another process holds a lock on the leader's database; nothing was done, and reads go on.";
    DiskStalled = SERVICE_UNAVAILABLE "disk_stalled" "The disk of the node that the message names does not answer; nothing was done.";
    CheckpointBusy = SERVICE_UNAVAILABLE "checkpoint_busy" "A reader of an old state, or a writer, keeps the write-ahead log from being emptied; the message names it.";
    NotMember = SERVICE_UNAVAILABLE "not_member" "This node waits to be added to a cluster, was removed, or is barred; nothing was done. Ask another node.";
    NotYet = SERVICE_UNAVAILABLE "not_yet" "The change is not complete, or cannot begin yet; repeat the request.";
    Overloaded = SERVICE_UNAVAILABLE "overloaded" "The node has reached its limit of requests or of memory; nothing was done.";
    Timeout = GATEWAY_TIMEOUT "timeout" "The read did not finish in time.";
    Unconfirmed = GATEWAY_TIMEOUT "unconfirmed" "The write was not confirmed in time: it may still happen. Read before writing again, or use an Idempotency-Key.";
    CommandUnconfirmed = GATEWAY_TIMEOUT "unconfirmed" "The leader did not answer in time: the change may still happen. Look at /status before asking again.";
    DiskFull = INSUFFICIENT_STORAGE "disk_full" "The disk is nearly full; nothing was done, and reads go on.";
    HistoryGone = GONE "history_gone" "The node no longer has the changes after this index. Read the keys again, and watch from their Aspen-Index.";
    UpgradeNeeded = UNPROCESSABLE_ENTITY "upgrade_needed" "A member, which the message names, is not known to run a release with ttls and conditions on batches; nothing was done.";
    TooManyWatchers = TOO_MANY_REQUESTS "too_many_watchers" "Watchers hold half of the node's connections.";
    PreconditionFailed = PRECONDITION_FAILED "precondition_failed" "The key does not meet If-Match or If-None-Match; nothing was changed.";
    Forgotten = GONE "unconfirmed" "The cluster may have forgotten the writes after Idempotency-After. This request did nothing, but an earlier attempt may have been applied.";
    DataCorrupt = INTERNAL_SERVER_ERROR "data_corrupt" "The request needs data that is corrupt on this node, and no other member can answer it; nothing was done.";
    CopyCorrupt = INTERNAL_SERVER_ERROR "copy_corrupt" "The copy that the node has made fails its verification, and is not used; the node's own data is unchanged.";
    CorruptNode = SERVICE_UNAVAILABLE "data_corrupt" "This node does not serve its own data, which is corrupt; nothing was done. Ask another node.";
    CorruptLeader = SERVICE_UNAVAILABLE "data_corrupt" "The leader takes no such write until its corrupt data is repaired; nothing was done.";
}

/// The number of responses with each code, in the order of [`Code::ALL`]. Includes responses to
/// requests and connections that were not admitted.
static COUNTS: [Count; Code::ALL.len()] = [const { Count::new() }; Code::ALL.len()];

/// The error with which a request is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    code: Code,
    message: Cow<'static, str>,
    detail: Option<&'static str>,
    is_counted: bool,
}

/// The answer to a conditional write whose key did not hold the expected value.
#[derive(Serialize, ToSchema)]
pub(crate) struct Conflict {
    pub(crate) error: Reason,
    /// The key; of a batch, the first one in `expect` that differs.
    pub(crate) key: String,
    /// The key's value; null if the key does not exist. If the compared value was long, the key is
    /// read again after the comparison, so this value may be newer.
    #[schema(required)]
    pub(crate) current: Option<String>,
}

impl ApiError {
    /// Shortens a long `message`: errors do not count towards the memory that responses share.
    pub(crate) fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        let message = match message.into() {
            Cow::Owned(text) => excerpt(text).into(),
            constant => constant,
        };
        Self {
            code,
            message,
            detail: None,
            is_counted: true,
        }
    }

    /// Keeps a response that its client expects out of the metrics, and so out of the alerts.
    pub(crate) fn uncounted(mut self) -> Self {
        self.is_counted = false;
        self
    }

    pub(crate) fn no_key() -> Self {
        Self::new(Code::KeyNotFound, "there is no such key")
    }

    pub(crate) fn bad_request(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::BadRequest, message)
    }

    pub(crate) fn unavailable(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::Unavailable, message)
    }

    pub(crate) fn overloaded() -> Self {
        Self::new(Code::Overloaded, "the node is busy; try again shortly")
    }

    /// Whether a response with this status has a `Retry-After` header. A 504 has none: a write may
    /// still be applied, so the client must decide whether to repeat it.
    pub(crate) fn has_retry_after(status: StatusCode) -> bool {
        matches!(
            status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
        )
    }

    pub(crate) fn into_counted_body(self) -> Failure {
        if self.is_counted {
            self.code.count();
        }
        let error = Reason {
            code: self.code.name().into(),
            message: self.message,
            detail: self.detail.map(Cow::Borrowed),
        };
        Failure { error }
    }

    /// The error code.
    pub(crate) fn code(&self) -> Code {
        self.code
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::NoLeader => Code::NoLeader,
            RequestError::Corrupt(_) => Code::CorruptNode,
            RequestError::CorruptLeader(_) => Code::CorruptLeader,
            RequestError::NoMember(_) => Code::NotMember,
            RequestError::DiskFull(_) => Code::DiskFull,
            RequestError::Locked(_) => Code::StorageLocked,
            RequestError::Stalled(_) => Code::DiskStalled,
            RequestError::CheckpointBusy(_) => Code::CheckpointBusy,
            RequestError::Unconfirmed => Code::Unconfirmed,
            RequestError::KeyReused => Code::IdempotencyKeyReused,
            RequestError::Timeout => Code::Timeout,
            RequestError::Forgotten => Code::Forgotten,
            RequestError::Stopping | RequestError::Stale => Code::Unavailable,
            RequestError::Storage(ref reason) if error.waits_for_switch() => {
                return Self::unavailable(reason.to_string());
            }
            RequestError::Storage(ref reason) if reason.is_refused_copy() => {
                return Self::new(Code::CopyCorrupt, reason.to_string());
            }
            RequestError::Storage(ref reason) => match corruption_message(reason) {
                Some(message) => return Self::new(Code::DataCorrupt, message),
                None => Code::Storage,
            },
            RequestError::UpgradeNeeded(_) => Code::UpgradeNeeded,
        };
        Self::new(code, error.to_string())
    }
}

fn corruption_message(error: &StorageError) -> Option<String> {
    match (error.corruption(), error) {
        (Some(cause), _) => Some(format!(
            "{CORRUPT} ({cause}); `aspenctl status` says what to do"
        )),
        // Only the source of a live migration is read through a `Source`.
        (None, StorageError::Source(error)) if error.exit() == Exit::Data => {
            let range = error
                .corrupt_range()
                .map_or_else(String::new, |range| format!(": {range}"));
            Some(format!(
                "{CORRUPT} (the source of its live migration){range}; see \"If the source is \
                 corrupt\" in migrate/live-migration.md. To keep the new writes and every readable \
                 key, run `aspenctl repair --salvage` on the node's machine"
            ))
        }
        _ => None,
    }
}

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        let code = match error {
            CommandError::Request(error) => return error.into(),
            CommandError::NoMember(_) => Code::NoSuchMember,
            CommandError::Refused(_) => Code::Refused,
            CommandError::NotYet(_) => Code::NotYet,
            CommandError::NewcomerUnreachable(reason) => {
                return Self {
                    detail: Some(NEWCOMER_DETAIL),
                    ..Self::new(Code::NotYet, reason)
                };
            }
            CommandError::Unconfirmed => Code::CommandUnconfirmed,
        };
        Self::new(code, error.to_string())
    }
}

impl From<WatchError> for ApiError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Gone(_) => Self::new(Code::HistoryGone, error.to_string()),
            WatchError::Ahead(_) => Self::bad_request(error.to_string()),
            WatchError::Request(error) => error.into(),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (code, status) = (self.code, self.code.status());
        let mut response = build_response::json(status, &self.into_counted_body());
        let headers = response.headers_mut();
        if Self::has_retry_after(status) {
            headers.insert(header::RETRY_AFTER, RETRY_AFTER);
        }
        if matches!(code, Code::NoLeader | Code::NotMember) {
            build_response::end_connection(headers);
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, BEARER);
        }
        if code == Code::Compressed {
            // This header says that the encoding is wrong, not the media type (RFC 9110, 15.5.16).
            headers.insert(header::ACCEPT_ENCODING, IDENTITY);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::store::StorageError;

    async fn rendered(error: ApiError) -> (u16, Option<String>, String) {
        let response = error.into_response();
        let retry = response.headers().get(header::RETRY_AFTER);
        let retry = retry.map(|value| value.to_str().unwrap().to_owned());
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), 4096).await;
        let body = String::from_utf8(body.unwrap().to_vec()).unwrap();
        (status, retry, body)
    }

    #[test]
    fn corruption_has_its_code_whatever_its_message_says() {
        let error = RequestError::Corrupt("any words".into());
        assert_eq!(
            ApiError::from(error),
            ApiError::new(Code::CorruptNode, "any words")
        );
    }

    #[test]
    fn corruption_of_the_leader_has_its_own_code() {
        let error = RequestError::CorruptLeader("any words".into());
        assert_eq!(ApiError::from(error).code(), Code::CorruptLeader);
    }

    #[tokio::test]
    async fn an_unreachable_newcomer_keeps_its_code_and_has_a_detail() {
        let error = CommandError::NewcomerUnreachable("any words".into());
        let (status, _, body) = rendered(error.into()).await;
        assert_eq!(status, 503);
        assert_eq!(
            body,
            r#"{"error":{"code":"not_yet","message":"any words","detail":"newcomer_unreachable"}}"#
        );
    }

    #[tokio::test]
    async fn each_refusal_has_its_status_and_says_whether_to_retry() {
        let storage = RequestError::Storage(Arc::new(StorageError::Closed));
        for (error, status, code, again) in [
            (RequestError::NoLeader, 503, "no_leader", true),
            (
                RequestError::NoMember("removed".into()),
                503,
                "not_member",
                true,
            ),
            (
                RequestError::DiskFull("no space".into()),
                507,
                "disk_full",
                false,
            ),
            (
                RequestError::Locked("by whom".into()),
                503,
                "storage_locked",
                true,
            ),
            (
                RequestError::Stalled("the disk".into()),
                503,
                "disk_stalled",
                true,
            ),
            (
                RequestError::CheckpointBusy("a reader".into()),
                503,
                "checkpoint_busy",
                true,
            ),
            (RequestError::Unconfirmed, 504, "unconfirmed", false),
            (
                RequestError::KeyReused,
                422,
                "idempotency_key_reused",
                false,
            ),
            (RequestError::Timeout, 504, "timeout", false),
            (RequestError::Stopping, 503, "unavailable", true),
            (storage, 500, "storage_failed", false),
        ] {
            let (found, retry, body) = rendered(error.into()).await;
            assert_eq!(found, status, "{body}");
            assert!(
                body.starts_with(&format!(r#"{{"error":{{"code":"{code}","message":""#)),
                "{body}"
            );
            assert_eq!(retry.is_some(), again, "{body}");
        }
    }
}
