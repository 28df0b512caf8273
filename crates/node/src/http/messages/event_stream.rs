//! Server-sent events, as standard clients need them (WHATWG HTML, section 9.2).
//!
//! - Any status but 200 closes an `EventSource` for good, and hides the reason. So a failure that
//!   may pass is an event `error`, after which the client reconnects.
//! - Some clients ignore an id without data, and others take an id before its data has come. So
//!   every event has data, and its id comes last.

use std::fmt::Write as _;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;

use super::error::{ApiError, Code};
use super::{build_response, input};

const EVENT_STREAM: &str = "text/event-stream";
/// Begins a stream: the client reconnects after so many milliseconds.
pub(crate) const RETRY: &str = "retry: 1000\n";

pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    input::accepts(headers, EVENT_STREAM)
}

pub(crate) fn response(body: Body) -> Response {
    let kind = HeaderValue::from_static(EVENT_STREAM);
    let response = build_response::with_type(StatusCode::OK, kind, body);
    // Or nginx would hold events back.
    ([("x-accel-buffering", "no")], response).into_response()
}

/// By the standard, a first event without an id erases the client's position. `id` repeats it.
pub(crate) fn error_event(error: ApiError, id: Option<u64>) -> String {
    let body = build_response::encode(&error.into_counted_body());
    let mut event = format!("event: error\ndata: {}\n", String::from_utf8_lossy(&body));
    if let Some(id) = id {
        // Writing to a String does not fail.
        let _ = writeln!(event, "id: {id}");
    }
    event + "\n"
}

/// The response to a watch that cannot begin.
pub(crate) fn refusal(uri: &Uri, headers: &HeaderMap, error: ApiError) -> Response {
    // An `EventSource` sends `Cache-Control`. Other clients can read a status.
    let reconnects =
        headers.contains_key("last-event-id") || headers.contains_key(header::CACHE_CONTROL);
    let code = error.code();
    let is_event = match code {
        Code::HistoryGone | Code::TooManyWatchers | Code::BadRequest => reconnects,
        _ => code.status().is_server_error(),
    };
    let mut response = match input::watch(uri.query(), headers) {
        Ok(query) if is_event && is_wanted(headers) => {
            // In chunks, like every other stream.
            let event = format!("{RETRY}{}", error_event(error, query.after));
            response(Body::from_stream(stream::iter([std::io::Result::Ok(
                event,
            )])))
        }
        _ => error.into_response(),
    };
    if code == Code::TooManyWatchers {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

/// The event that refuses this watch, or else the one that sends it `changes`.
#[cfg(feature = "fuzzing")]
pub fn watch_event(
    query: &str,
    last_event_id: &[u8],
    changes: &[crate::raft::KeyChange],
) -> String {
    use std::sync::Arc;

    let mut headers = HeaderMap::new();
    if let Ok(id) = HeaderValue::from_bytes(last_event_id) {
        headers.insert("last-event-id", id);
    }
    let index = match input::watch(Some(query), &headers) {
        Ok(query) => query.after.unwrap_or_default(),
        Err(error) => return error_event(error, None),
    };
    let history = Vec::from_iter(changes.iter().cloned().map(Arc::new));
    let changes = history.iter().map(Arc::downgrade).collect();
    let pieces =
        super::encode_changes::ChangePieces::event(crate::raft::ChangeBatch { index, changes }, "");
    String::from_utf8_lossy(&Vec::from_iter(pieces.map_while(Result::ok)).concat()).into_owned()
}
