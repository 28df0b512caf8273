//! `GET /admin/backup`: a consistent SQLite file, streamed while the node serves.
//!
//! Only a few chunks are in memory. A client that reads nothing must not occupy one of the few
//! backup slots and the disk space of the copy for ever. Normally the connection's stall limit
//! disconnects it. [`STALL_TIMEOUT`] is longer, and ends the transfer if the connection stays open.
//!
//! The response declares its length, so that clients notice a stream that breaks off.

use std::fs::File;
use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use http_body::{Frame, SizeHint};
use serde::Serialize;
use tokio::sync::mpsc;
use utoipa::ToSchema;

use super::openapi::{QueryErrors, StorageErrors};
use crate::http::AppState;
use crate::http::messages::build_response::{self, Share};
use crate::http::messages::error::ApiError;
use crate::http::messages::input;
use crate::raft::RequestError;
use aspen_base::os::blocking_pool::{DropInBackground, blocking};
use aspen_base::telemetry::{counters, events, milliseconds};

/// Bytes that are read and sent at a time: few enough system calls, little memory.
const CHUNK_BYTES: u64 = 256 << 10;
/// Chunks that wait for the connection.
const WAITING_CHUNKS: usize = 2;
/// How long a chunk may wait for the connection.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const SQLITE: HeaderValue = HeaderValue::from_static("application/vnd.sqlite3");
/// Index of the last entry that the copy holds.
const LAST_APPLIED: HeaderName = HeaderName::from_static("aspen-last-applied");

/// The bytes of a SQLite database.
// This type exists only for the OpenAPI description. A plain `Vec<u8>` is described as a list of
// numbers, and generated clients would then decode the body as text.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[allow(dead_code)]
pub(crate) struct Database(Vec<u8>);

/// A consistent copy of the state machine as a SQLite database. A node that is not a member of the
/// cluster refuses the request.
#[utoipa::path(get, path = "/admin/backup", tag = "storage",
    responses(
        (status = 200, description = "The database", content_type = "application/vnd.sqlite3", body = inline(Database),
            headers(
                ("Content-Disposition" = String, description = "A file name with the node's id and the last applied index"),
                ("Aspen-Last-Applied" = u64, description = "Index of the last entry in it; absent when there is none"),
            )),
        StorageErrors,
    ))]
pub(crate) async fn backup(
    State(app): State<AppState>,
    method: Method,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    if method == Method::HEAD {
        return Ok(build_response::without_body(SQLITE));
    }
    let slot = app.limits().backup_slot()?;
    let node_id = app.status().await?.node_id;
    let began = Instant::now();
    let room = node.take_room_for_backup();
    let backup = node.make_backup().await.inspect_err(|error| {
        let is_refusal = matches!(error, RequestError::NoMember(_) | RequestError::Corrupt(_));
        if is_refusal || error.waits_for_switch() {
            return;
        }
        counters::BACKUPS_FAILED.inc();
        tracing::error!(
            target: "aspen::http::backup",
            MESSAGE_ID = events::BACKUP_FAILED,
            "A backup could not be made: {error}"
        );
    })?;
    let applied = backup.last_applied.map(|id| id.index);
    let transfer = BackupTransfer {
        began,
        applied,
        _slot: slot,
        _room: room,
    };
    let body = Body::new(Stream::spawn(backup.file, backup.length, transfer));
    let mut response = build_response::with_type(StatusCode::OK, SQLITE, body);
    let headers = response.headers_mut();
    let name = format!(
        "attachment; filename=\"aspen-node-{node_id}-{}.db\"",
        applied.unwrap_or_default()
    );
    if let Ok(name) = HeaderValue::try_from(name) {
        headers.insert(header::CONTENT_DISPOSITION, name);
    }
    if let Some(applied) = applied {
        headers.insert(LAST_APPLIED, applied.into());
    }
    Ok(response)
}

/// The record that a backup was verified and kept.
#[derive(Serialize, ToSchema)]
pub(crate) struct Kept {
    /// When the node recorded it, in seconds since 1970.
    kept_at: u64,
}

/// Records that a backup of this node was verified and kept. A metric shows the time of the newest
/// such backup.
#[utoipa::path(post, path = "/admin/backup", tag = "storage",
    params(("failed" = Option<bool>, Query, description = "The backup is kept, but a later step has failed, such as its copy to another machine. It counts as a failure")),
    responses((status = 200, description = "The backup is recorded", body = Kept), QueryErrors))]
pub(super) async fn kept(State(app): State<AppState>, uri: Uri) -> Result<Response, ApiError> {
    let has_failed = input::failed(uri.query())?;
    let node = app.node()?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let kept_at = now.unwrap_or_default().as_secs();
    if has_failed {
        counters::BACKUPS_FAILED.inc();
        tracing::warn!(
            target: "aspen::http::backup",
            MESSAGE_ID = events::BACKUP_FAILED,
            "A backup was made, but its client reports that a later step has failed, such as its hook"
        );
    }
    node.note_backup((!has_failed).then_some(kept_at)).await;
    Ok(build_response::json(StatusCode::OK, &Kept { kept_at }))
}

/// The chunks of a file, read only as fast as the client receives them.
struct Stream {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    left: u64,
}

impl Stream {
    /// Starts the task that reads the file.
    fn spawn(file: DropInBackground<File>, length: u64, transfer: BackupTransfer) -> Self {
        let (sender, chunks) = mpsc::channel(WAITING_CHUNKS);
        tokio::spawn(send(file, length, sender, transfer));
        let left = length;
        Self { chunks, left }
    }
}

/// Reads `length` bytes of `file`, sends them in chunks, and logs the result. Gives up if a read
/// fails, or if the client disconnects or stops reading.
async fn send(
    mut file: DropInBackground<File>,
    length: u64,
    sender: mpsc::Sender<io::Result<Bytes>>,
    transfer: BackupTransfer,
) {
    let mut left = length;
    while left > 0 {
        let chunk = usize::try_from(left.min(CHUNK_BYTES)).unwrap_or_default();
        let read = blocking(move || {
            let mut bytes = vec![0; chunk];
            let read = (&*file).read_exact(&mut bytes).map(|()| Bytes::from(bytes));
            (file, read)
        });
        let Ok((returned_file, read)) = read.await else {
            return transfer.record_failure("the node stops, or a thread failed");
        };
        file = returned_file;
        left -= chunk as u64;
        let read_error = read.as_ref().err().map(ToString::to_string);
        if sender.send_timeout(read, STALL_TIMEOUT).await.is_err() {
            let reason = "the client disconnected, or read nothing for too long";
            return transfer.record_failure(reason);
        }
        if let Some(error) = read_error {
            return transfer.record_failure(&format!("its file cannot be read: {error}"));
        }
    }
    transfer.record_success(length);
}

/// The values that are logged when a backup ends, and the slot that the backup holds until then.
struct BackupTransfer {
    began: Instant,
    applied: Option<u64>,
    _slot: Share,
    _room: Arc<()>,
}

impl BackupTransfer {
    fn record_success(self, bytes: u64) {
        let took = self.began.elapsed();
        counters::BACKUPS.observe(took);
        let milliseconds = milliseconds(took);
        tracing::info!(
            target: "aspen::http::backup",
            MESSAGE_ID = events::BACKUP_SENT,
            ASPEN_BYTES = bytes,
            ASPEN_LAST_APPLIED = self.applied,
            ASPEN_DURATION_MS = milliseconds,
            "Sent a backup of {bytes} bytes in {milliseconds} ms"
        );
    }

    fn record_failure(self, reason: &str) {
        counters::BACKUPS_FAILED.inc();
        tracing::warn!(
            target: "aspen::http::backup",
            MESSAGE_ID = events::BACKUP_FAILED,
            "A backup broke off: {reason}"
        );
    }
}

impl HttpBody for Stream {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = std::task::ready!(self.chunks.poll_recv(cx));
        Poll::Ready(match chunk {
            Some(Ok(bytes)) => {
                self.left = self.left.saturating_sub(bytes.len() as u64);
                Some(Ok(Frame::data(bytes)))
            }
            Some(Err(error)) => Some(Err(error)),
            None if self.left == 0 => None,
            // The transfer was aborted: the connection must not be used for another response.
            None => Some(Err(io::Error::other("the backup was given up"))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{Seek as _, Write as _};

    use super::*;
    use crate::http::messages::error::Code;
    use crate::http::messages::limits::Limits;

    fn file(bytes: &[u8]) -> DropInBackground<File> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.rewind().unwrap();
        DropInBackground::new(file)
    }

    fn transfer(slot: Share) -> BackupTransfer {
        BackupTransfer {
            began: Instant::now(),
            applied: None,
            _slot: slot,
            _room: Arc::default(),
        }
    }

    #[tokio::test]
    async fn the_whole_file_is_streamed_and_the_slot_given_back() {
        let limits = Limits::default();
        for length in [0, 1, 262_144, 1_000_000_u32] {
            let bytes: Vec<u8> = (0..length).map(|n| n.to_le_bytes()[1]).collect();
            let transfer = transfer(limits.backup_slot().unwrap());
            let body = Body::new(Stream::spawn(file(&bytes), length.into(), transfer));
            assert_eq!(body.size_hint().exact(), Some(length.into()));
            let sent = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            assert_eq!(sent, bytes);
        }
        while limits.backup_slot().is_err() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_file_that_is_shorter_than_it_was_breaks_the_stream_off() {
        let limits = Limits::default();
        let transfer = transfer(limits.backup_slot().unwrap());
        let body = Body::new(Stream::spawn(file(&[7; 1000]), 2000, transfer));
        assert!(axum::body::to_bytes(body, usize::MAX).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_takes_nothing_is_given_up() {
        let limits = Limits::default();
        let _other = limits.backup_slot().unwrap();
        let bytes = vec![7; 4 << 20];
        let transfer = transfer(limits.backup_slot().unwrap());
        let mut stream = Stream::spawn(file(&bytes), 4 << 20, transfer);
        assert_eq!(limits.backup_slot().unwrap_err().code(), Code::Busy);
        while limits.backup_slot().is_err() {
            tokio::time::sleep(STALL_TIMEOUT).await;
        }
        // The queued chunks arrive first, then an error instead of a normal end.
        let mut last = None;
        for _ in 0..=WAITING_CHUNKS {
            last = std::future::poll_fn(|cx| Pin::new(&mut stream).poll_frame(cx)).await;
        }
        assert!(last.unwrap().is_err());
    }
}
