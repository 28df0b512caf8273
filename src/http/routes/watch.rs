//! `/api/watch`: the changes of keys, as a long poll or as server-sent events.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::openapi::WatchErrors;
use crate::format::wire::api::watch::Changes;
use crate::http::AppState;
use crate::http::messages::encode_changes::ChangePieces;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::{build_answer, input};
use crate::raft::{ChangeBatch, RequestError, Watch};
use crate::telemetry::counters::{self, CountGuard};

const EVENT_STREAM: &str = "text/event-stream";
/// How often a watch without changes checks that the node is not cut off, and a stream says so.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// The changes of keys after an index; waits until there is one.
///
/// With `Accept: text/event-stream`, the answer is a stream of server-sent events whose data are
/// such answers, and whose ids are their indexes. It resumes by `Last-Event-ID`.
#[utoipa::path(get, path = "/api/watch", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Only keys that begin with this prefix", example = "user/"),
        ("key" = Option<String>, Query, description = "Only this key; not with `prefix`", min_length = 1, example = "greeting"),
        ("after" = Option<u64>, Query, description = "The `Aspen-Index` of a read, or the `index` of the last answer; by default, now", example = 1237),
        ("wait" = Option<u16>, Query, description = "Seconds to wait for a change, 10 by default", maximum = 300, example = 0),
    ),
    responses(
        (status = 200, description = "The next changes; none if the time is over or the node stops", body = Changes,
            example = json!({"index": 1240, "changes": [{"key": "user/18", "value": null, "index": 1238}]})),
        WatchErrors,
    ))]
pub(super) async fn watch(
    State(app): State<AppState>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let node = app.phase().serving_node()?.clone();
    let (filter, after, wait) = input::watch(uri.query(), &headers)?;
    let (place, limit) = (
        counters::WATCHERS.inc_guard(),
        counters::CONNECTION_LIMIT.get() / 2,
    );
    if counters::WATCHERS.get() > limit {
        let message = format!(
            "the node has {limit} watchers already; ask another node, or raise http.max_connections"
        );
        let refusal = ApiError::new(Code::TooManyWatchers, message);
        return Ok(([(header::CONNECTION, "close")], refusal).into_response());
    }
    let watch = tokio::select! {
        watch = node.watch(filter, after) => watch?,
        () = app.until_stopping() => return Err(RequestError::Stopping.into()),
    };
    let watcher = Watcher { app, watch, place };
    match input::accepts(&headers, EVENT_STREAM) {
        true => watcher.stream().await,
        false => watcher.long_poll(Instant::now() + wait).await,
    }
}

struct Watcher {
    app: AppState,
    watch: Watch,
    place: CountGuard,
}

impl Watcher {
    fn is_stopping(&self) -> bool {
        self.app.phase().serving_node().is_err()
    }

    /// At a stop it returns at once, so that the client takes the latest index to the next node.
    async fn next(&mut self, wait: Duration) -> Result<ChangeBatch, ApiError> {
        let give_up = async {
            tokio::select! {
                () = sleep(wait) => {}
                () = self.app.until_stopping() => {}
            }
        };
        let batch = self.watch.next(give_up).await?;
        if batch.changes.is_empty() {
            tokio::select! {
                contact = self.watch.require_contact() => contact?,
                () = self.app.until_stopping() => {}
            }
        }
        Ok(batch)
    }

    async fn long_poll(mut self, deadline: Instant) -> Result<Response, ApiError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut pieces = loop {
            let batch = self.next(left().min(HEARTBEAT)).await?;
            if !batch.changes.is_empty() || left().is_zero() || self.is_stopping() {
                break ChangePieces::json(batch);
            }
        };
        let first = pieces.next_piece();
        let first =
            first.map_err(|_| ApiError::new(Code::HistoryGone, Code::HistoryGone.meaning()))?;
        if pieces.is_done() {
            return Ok(build_answer::encoded(StatusCode::OK, first));
        }
        let place = self.place;
        let pieces = std::iter::once(Ok(first)).chain(pieces).inspect(move |_| {
            let _until_sent = &place;
        });
        let body = Body::from_stream(stream::iter(pieces));
        Ok(build_answer::with_type(
            StatusCode::OK,
            build_answer::JSON,
            body,
        ))
    }

    async fn stream(mut self) -> Result<Response, ApiError> {
        let first = stream::iter(ChangePieces::event(self.next(Duration::ZERO).await?));
        let later = stream::unfold(Some(self), |watcher| async {
            let mut watcher = watcher?;
            Some(match watcher.next(HEARTBEAT).await {
                Ok(batch) => {
                    let event = stream::iter(ChangePieces::event(batch));
                    (
                        event.left_stream(),
                        Some(watcher).filter(|it| !it.is_stopping()),
                    )
                }
                Err(error) => {
                    let failure = build_answer::encode(&error.into_counted_body());
                    let event = [b"event: error\ndata: ", &failure[..], b"\n\n"].concat();
                    (stream::iter([io::Result::Ok(event)]).right_stream(), None)
                }
            })
        });
        let body = Body::from_stream(first.chain(later.flatten()));
        let response =
            build_answer::with_type(StatusCode::OK, HeaderValue::from_static(EVENT_STREAM), body);
        // Or nginx would hold events back.
        Ok(([("x-accel-buffering", "no")], response).into_response())
    }
}
