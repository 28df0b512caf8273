//! `/api/watch`: the changes of keys, as a long poll or as server-sent events. Also a client's
//! turn at a lock.
//!
//! A node that is cut off from its cluster needs up to 20 s to tell its watchers. If no node serves, the
//! examples for HAProxy and Caddy answer 503 themselves, which closes an `EventSource`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::kv::ASPEN_INDEX;
use super::openapi::WatchErrors;
use super::watcher_slots;
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::access::rights::Permission;
use crate::http::messages::encode_changes::ChangePieces;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::input::WatchQuery;
use crate::http::messages::{build_response, event_stream, input};
use crate::http::middleware::origin_headers::ASPEN_RUN;
use crate::raft::{ChangeBatch, KeyChange, KeyFilter, Node, RequestError, Waiter, Watch};
use aspen_base::model::entry::Plain;
use aspen_base::protocol::api::watch::{ChangedKey, Changes};
use aspen_base::telemetry::counters::CountGuard;

/// How often a watch without changes checks that the node is not cut off, and a stream says so.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// A response to `until` ends with the batch that brings it to this size.
const CATCH_UP_BYTES: usize = 4 << 20;
/// What a change takes in a response beside its key and value.
const CHANGE_JSON_BYTES: usize = 64;

/// The changes of keys after an index; waits until there is one.
///
/// With `Accept: text/event-stream`, the answer is a stream of server-sent events whose data are
/// such answers, and whose ids are their indexes. It resumes by `Last-Event-ID`. An event without
/// changes has the type `progress`. A failure that may pass comes with status 200, as an event `error`.
#[utoipa::path(get, path = "/api/watch", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "Only keys that begin with this prefix", example = "user/"),
        ("key" = Option<String>, Query, description = "Only this key; not with `prefix`", min_length = 1, example = "greeting"),
        ("after" = Option<u64>, Query, description = "The `Aspen-Index` of a read, or the `index` of the last answer; by default, now", example = 1237),
        ("wait" = Option<u16>, Query, description = "Seconds to wait for a change, 10 by default", maximum = 300, example = 0),
        ("until" = Option<u64>, Query, description = "To catch up: answer at once, with only the last change of each key up to this index, and with its `ttl`. Ask again while the `index` of the answer is lower", example = 1240),
        ("waited" = Option<u64>, Query, description = "To wait in the queue of the lock `key`: the milliseconds for which the client has waited so far. The answer comes within 5 s, and has a change only if it is this client's turn to try. Not with `after` or `until`", example = 0),
        ("refused" = Option<bool>, Query, description = "With `waited`: whether the client has had a turn, and got 409"),
        ("Aspen-Run" = Option<String>, Header, description = "That of the response with the index `after`. A single node whose data has gone back since then responds with 410", example = "2-7310"),
    ),
    responses(
        (status = 200, description = "The next changes; none if the time is over or the node stops", body = Changes,
            headers(("Aspen-Run" = String, description = "Differs for each start of a node")),
            example = json!({"index": 1240, "changes": [{"key": "user/18", "value": null, "index": 1238}]})),
        WatchErrors,
    ))]
pub(super) async fn watch(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let begun = begin(app, caller, &uri, &headers).await;
    begun.unwrap_or_else(|error| event_stream::refusal(&uri, &headers, error))
}

async fn begin(
    app: AppState,
    caller: Caller,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let node = app.phase().serving_node()?.clone();
    let WatchQuery {
        filter,
        after,
        wait,
        until,
        waiter,
    } = input::watch(uri.query(), headers)?;
    let (KeyFilter::Key(prefix) | KeyFilter::Prefix(prefix)) = filter.clone();
    caller.require(Permission::Read(&prefix))?;
    let run = headers.get(ASPEN_RUN).and_then(|run| run.to_str().ok());
    if run
        .zip(after)
        .is_some_and(|(run, after)| node.has_gone_back(run, after))
    {
        let message = "this node has gone back to older data; read the keys again";
        return Err(ApiError::new(Code::HistoryGone, message));
    }
    // Catching up is part of a listing, and does not wait.
    let place = until.is_none().then(watcher_slots::take).transpose()?;
    if let Some(waiter) = waiter {
        if event_stream::is_wanted(headers) {
            return Err(ApiError::bad_request("waited cannot be used in a stream"));
        }
        // A turn keeps others waiting, so it is only for those who can take the lock.
        caller.require(Permission::Write(&Plain::Delete {
            key: prefix.clone(),
        }))?;
        return turn(&app, &node, prefix, waiter, wait).await;
    }
    let watch = tokio::select! {
        watch = node.watch(filter, after) => watch?,
        () = app.until_stopping() => return Err(RequestError::Stopping.into()),
    };
    let watcher = Watcher {
        app,
        node,
        caller,
        prefix,
        watch,
        place,
    };
    match until {
        Some(until) => watcher.catch_up(until).await,
        None if event_stream::is_wanted(headers) => watcher.stream().await,
        None => watcher.long_poll(Instant::now() + wait).await,
    }
}

/// Reports that `key` is vacant, but only when it is the turn of this `waiter`.
async fn turn(
    app: &AppState,
    node: &Node,
    key: String,
    waiter: Waiter,
    wait: Duration,
) -> Result<Response, ApiError> {
    let has_turn = tokio::select! {
        has_turn = node.wait_for_turn(key.clone(), waiter, wait.min(HEARTBEAT)) => has_turn?,
        () = app.until_stopping() => false,
    };
    if !has_turn {
        require_contact(app, node).await?;
    }
    let index = node.last_applied().map_or(0, |applied| applied.index);
    let changes = Vec::from_iter(has_turn.then_some(ChangedKey {
        key,
        value: None,
        ttl: None,
        index,
    }));
    let mut response = build_response::json(StatusCode::OK, &Changes { index, changes });
    // For the `Idempotency-After` of the client's attempt.
    response.headers_mut().insert(ASPEN_INDEX, index.into());
    Ok(response)
}

async fn give_up(app: &AppState, wait: Duration) {
    tokio::select! {
        () = sleep(wait) => {}
        () = app.until_stopping() => {}
    }
}

async fn require_contact(app: &AppState, node: &Node) -> Result<(), RequestError> {
    tokio::select! {
        contact = node.require_contact() => contact,
        () = app.until_stopping() => Ok(()),
    }
}

fn history_gone() -> ApiError {
    ApiError::new(Code::HistoryGone, Code::HistoryGone.meaning())
}

struct Watcher {
    app: AppState,
    node: Node,
    caller: Caller,
    /// What the caller must be allowed to read, for as long as the watch lasts.
    prefix: String,
    watch: Watch,
    place: Option<CountGuard>,
}

impl Watcher {
    fn is_stopping(&self) -> bool {
        self.app.phase().serving_node().is_err()
    }

    /// At a stop it returns at once, so that the client takes the latest index to the next node.
    async fn next(&mut self, wait: Duration) -> Result<ChangeBatch, ApiError> {
        let batch = tokio::select! {
            biased;
            refusal = self.caller.until_refused(Permission::Read(&self.prefix)) => return Err(refusal),
            batch = self.watch.next(give_up(&self.app, wait)) => batch?,
        };
        // A reload and a write can both come between the two branches above.
        self.caller.require_still(Permission::Read(&self.prefix))?;
        if batch.changes.is_empty() {
            require_contact(&self.app, &self.node).await?;
        }
        Ok(batch)
    }

    async fn long_poll(mut self, deadline: Instant) -> Result<Response, ApiError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let pieces = loop {
            let batch = self.next(left().min(HEARTBEAT)).await?;
            if !batch.changes.is_empty() || left().is_zero() || self.is_stopping() {
                break ChangePieces::json(batch);
            }
        };
        self.respond(pieces)
    }

    /// Leaves out the values that were overwritten, so that a reader keeps up with a faster writer.
    async fn catch_up(mut self, until: u64) -> Result<Response, ApiError> {
        let bytes_of = |change: &KeyChange| {
            CHANGE_JSON_BYTES + change.key.len() + change.value.as_ref().map_or(0, String::len)
        };
        let mut latest = BTreeMap::new();
        let mut bytes = 0;
        let index = loop {
            let batch = self.next(Duration::ZERO).await?;
            for change in &batch.changes {
                let change = change.upgrade().ok_or_else(history_gone)?;
                if change.index <= until {
                    bytes += bytes_of(&change);
                    let overwritten = latest.insert(change.key.clone(), change);
                    bytes -= overwritten.map_or(0, |it| bytes_of(&it));
                }
            }
            if batch.index >= until || batch.changes.is_empty() || bytes >= CATCH_UP_BYTES {
                break batch.index.min(until);
            }
            yield_now().await;
        };
        let mut changes = Vec::from_iter(latest.into_values());
        changes.sort_by_key(|change| change.index);
        let changes = changes.iter().map(Arc::downgrade).collect();
        self.respond(ChangePieces::json(ChangeBatch { index, changes }).with_ttls())
    }

    fn respond(self, mut pieces: ChangePieces) -> Result<Response, ApiError> {
        let first = pieces.next_piece().map_err(|_| history_gone())?;
        if pieces.is_done() {
            return Ok(build_response::encoded(StatusCode::OK, first));
        }
        let place = self.place;
        let pieces = std::iter::once(Ok(first)).chain(pieces).inspect(move |_| {
            let _until_sent = &place;
        });
        let body = Body::from_stream(stream::iter(pieces));
        Ok(build_response::with_type(
            StatusCode::OK,
            build_response::JSON,
            body,
        ))
    }

    async fn stream(mut self) -> Result<Response, ApiError> {
        let first = self.next(Duration::ZERO).await?;
        let first = stream::iter(ChangePieces::event(first, event_stream::RETRY));
        let later = stream::unfold(Some(self), |watcher| async {
            let mut watcher = watcher?;
            Some(match watcher.next(HEARTBEAT).await {
                Ok(batch) => {
                    let event = stream::iter(ChangePieces::event(batch, ""));
                    (
                        event.left_stream(),
                        Some(watcher).filter(|it| !it.is_stopping()),
                    )
                }
                Err(error) => {
                    let event = event_stream::error_event(error, None).into_bytes();
                    (stream::iter([io::Result::Ok(event)]).right_stream(), None)
                }
            })
        });
        let body = Body::from_stream(first.chain(later.flatten()));
        Ok(event_stream::response(body))
    }
}
