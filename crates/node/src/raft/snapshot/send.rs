//! The leader's side of a snapshot transfer. `receive` describes the steps.
//!
//! The leader reads its copy three times: to check it, to hash it, and to send it. The check cannot
//! share a pass with the other two, because SQLite checks a file from its end, while hashing and
//! sending go from its start.
//!
//! A leader whose disk is not full, but has no room for the copy, keeps leading and logs the problem. The
//! operator has to transfer leadership.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};
use xxhash_rust::xxh3::Xxh3;

use super::outgoing::SnapshotFile;
use crate::raft::network::grpc;
use crate::raft::network::peer_connections::{Link, Peers};
use crate::raft::network::peer_error::{PeerError, encode_for};
use crate::raft::snapshot::incoming::STALL_TIME;
use crate::raft::timing::SNAPSHOT_PAUSE;
use aspen_base::model::entry::Vote;
use aspen_base::os::blocking_pool::{DropInBackground, blocking};
use aspen_base::protocol::peer::{SnapshotHead, SnapshotResponse, decode};
use aspen_base::telemetry::{Chain, counters, events, milliseconds};

/// The maximum number of bytes of the snapshot in one message.
const CHUNK_BYTES: usize = 256 << 10;

/// How many chunks may wait to be sent. A few are enough: the connection has a buffer of its own.
const MAX_QUEUED_CHUNKS: usize = 2;

/// How long the receiver may take to install: it checks and syncs every page.
const INSTALL_TIME: Duration = Duration::from_secs(600);

/// How far a transfer has come, over all its attempts.
struct TransferProgress {
    /// The highest offset that was sent or that the receiver has asked for. Only bytes beyond this
    /// offset count as progress.
    reached: u64,
    /// Whether `reached` was already set back to 0 once.
    has_restarted: bool,
    /// Whether the current attempt has raised `reached`.
    has_advanced: bool,
    /// When the last attempt with progress ended, or else when the transfer began.
    last_progress: Instant,
}

impl TransferProgress {
    fn new() -> Self {
        Self {
            reached: 0,
            has_restarted: false,
            has_advanced: false,
            last_progress: Instant::now(),
        }
    }

    /// Records the offset that the receiver asks for. A receiver that has lost its partial file
    /// asks for byte 0, and then all bytes count as progress again. This happens only once per
    /// transfer: a receiver also discards a file that it cannot store or install, and such a
    /// transfer must not be retried forever.
    fn resume_at(&mut self, offset: u64) {
        if offset == 0 && self.reached > 0 && !self.has_restarted {
            self.has_restarted = true;
            self.reached = 0;
        }
        self.advance_to(offset);
    }

    fn advance_to(&mut self, offset: u64) {
        if offset > self.reached {
            self.reached = offset;
            self.has_advanced = true;
        }
    }

    /// Records that an attempt has failed. Returns whether to try again.
    fn retry_after_failure(&mut self) -> bool {
        if std::mem::take(&mut self.has_advanced) {
            self.last_progress = Instant::now();
        }
        self.last_progress.elapsed() <= STALL_TIME
    }
}

/// Sends the snapshot `copy` to node `id`, and resumes after failures. Gives up after
/// [`STALL_TIME`] without progress. Returns the receiver's current vote.
pub(crate) async fn send(
    peers: &Peers,
    id: u64,
    address: &str,
    vote: Vote,
    copy: SnapshotFile,
) -> Result<Vote, PeerError> {
    let file = Arc::new(copy.file);
    let file_to_hash = Arc::clone(&file);
    // If the snapshot cannot be read, return the error: openraft then asks for a new snapshot.
    let hashed = blocking(move || length_and_digest(&file_to_hash)).await;
    let hashed = hashed.map_err(|error| unreadable(id, &error))?;
    let (bytes, digest) = hashed.map_err(|error| unreadable(id, &error))?;
    let head = SnapshotHead {
        vote,
        last_applied: copy.applied.last_applied,
        membership: copy.applied.membership,
        cluster: copy.applied.cluster,
        feature_level: copy.applied.feature_level,
        bytes,
        digest,
    };
    tracing::info!(
        target: "aspen::raft::snapshot",
        "Sending a snapshot of {bytes} bytes to node {id}"
    );
    let began = Instant::now();
    let mut progress = TransferProgress::new();
    loop {
        let attempt = async {
            let link = peers.dedicated_link(id, address).await?;
            offer_and_send(&link, &head, &file, &mut progress).await
        };
        match attempt.await {
            Ok(vote) => {
                // `reached` is still 0 if the node did not need the snapshot. Then there is no
                // transfer to report.
                if progress.reached > 0 {
                    report_sent(id, bytes, began.elapsed());
                }
                return Ok(vote);
            }
            // The receiver cannot take the snapshot until its live migration has switched to the new
            // file, or until it has disk space. Keep offering this copy: giving up would only make the
            // leader copy its data again and again.
            Err(PeerError::Interrupted { source, .. }) if source.code() == Code::Aborted => {
                progress = TransferProgress::new()
            }
            Err(error) => {
                let reached = progress.reached;
                tracing::debug!(
                    target: "aspen::raft::snapshot",
                    "The snapshot for node {id} stopped at byte {reached}: {}",
                    Chain(&error)
                );
                if !progress.retry_after_failure() {
                    tracing::warn!(
                        target: "aspen::raft::snapshot",
                        MESSAGE_ID = events::SNAPSHOT_FAILED,
                        ASPEN_MEMBER = id,
                        "Sending a snapshot to node {id} failed at byte {reached} of {bytes}: {}",
                        Chain(&error)
                    );
                    return Err(error);
                }
            }
        }
        tokio::time::sleep(SNAPSHOT_PAUSE).await;
    }
}

/// Sends `copy` to node `id` with the given `head`, which need not match it.
#[cfg(test)]
pub(crate) async fn send_as(
    peers: &Peers,
    id: u64,
    head: &SnapshotHead,
    copy: File,
) -> Result<Vote, PeerError> {
    let link = peers.dedicated_link(id, "").await?;
    let file = Arc::new(DropInBackground::new(copy));
    offer_and_send(&link, head, &file, &mut TransferProgress::new()).await
}

fn report_sent(id: u64, bytes: u64, took: Duration) {
    counters::SNAPSHOTS_SENT.observe(took);
    let milliseconds = milliseconds(took);
    tracing::info!(
        target: "aspen::raft::snapshot",
        MESSAGE_ID = events::SNAPSHOT_SENT,
        ASPEN_MEMBER = id,
        ASPEN_BYTES = bytes,
        ASPEN_DURATION_MS = milliseconds,
        "Node {id} has the snapshot of {bytes} bytes after {milliseconds} ms"
    );
}

fn stream_ended() -> Status {
    Status::unavailable("the stream of the snapshot ended")
}

fn unreadable(id: u64, error: &dyn std::fmt::Display) -> PeerError {
    let message = format!("cannot read the snapshot: {error}");
    let source = Box::new(Status::internal(message));
    PeerError::Interrupted { id, source }
}

/// Makes one attempt: offers the snapshot, and sends it from the offset that the receiver asks for.
/// Records in `progress` what was sent. Returns the receiver's vote.
async fn offer_and_send(
    link: &Link,
    head: &SnapshotHead,
    file: &Arc<DropInBackground<File>>,
    progress: &mut TransferProgress,
) -> Result<Vote, PeerError> {
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let offer = encode_for(link.id(), head)?;
    let mut responses = link.stream(grpc::SNAPSHOT, messages, STALL_TIME).await?;
    let broken = |_| link.lost(stream_ended());
    sender.send(offer).await.map_err(broken)?;
    let mut offset = match next_response(link, &mut responses, STALL_TIME).await? {
        SnapshotResponse::From(offset) => offset,
        SnapshotResponse::Done(vote) => return Ok(vote),
    };
    progress.resume_at(offset);
    while offset < head.bytes {
        let file = Arc::clone(file);
        let chunk = blocking(move || read_chunk(&file, offset)).await;
        let chunk = chunk.map_err(|error| unreadable(link.id(), &error))?;
        let chunk = chunk.map_err(|error| unreadable(link.id(), &error))?;
        if chunk.is_empty() {
            return Err(unreadable(link.id(), &"the file is shorter than expected"));
        }
        offset += chunk.len() as u64;
        let sent = async {
            tokio::select! {
                sent = sender.send(chunk) => sent.map_err(broken),
                // During the transfer, the receiver answers only to refuse the copy.
                refused = responses.message() => {
                    Err(link.lost(refused.err().unwrap_or_else(stream_ended)))
                }
            }
        };
        timeout(STALL_TIME, sent)
            .await
            .map_err(|_| link.timeout())??;
        progress.advance_to(offset);
    }
    drop(sender);
    match next_response(link, &mut responses, INSTALL_TIME).await? {
        SnapshotResponse::Done(vote) => Ok(vote),
        other => Err(link.invalid_response(&format!("{other:?}"))),
    }
}

async fn next_response(
    link: &Link,
    responses: &mut Streaming<Bytes>,
    time_limit: Duration,
) -> Result<SnapshotResponse, PeerError> {
    let response = timeout(time_limit, responses.message()).await;
    let response = response.map_err(|_| link.timeout())?;
    let response = response.map_err(|status| link.lost(status))?;
    let ended = || link.lost(stream_ended());
    decode(&response.ok_or_else(ended)?).map_err(|error| link.invalid_response(&error))
}

fn length_and_digest(file: &File) -> std::io::Result<(u64, u128)> {
    let (mut hash, mut at) = (Xxh3::new(), 0);
    loop {
        let chunk = read_chunk(file, at)?;
        if chunk.is_empty() {
            return Ok((at, hash.digest128()));
        }
        hash.update(&chunk);
        at += chunk.len() as u64;
    }
}

/// The next bytes of `file` from offset `at`; empty at its end.
pub(crate) fn read_chunk(file: &File, at: u64) -> std::io::Result<Bytes> {
    let mut chunk = BytesMut::zeroed(CHUNK_BYTES);
    let length = file.read_at(&mut chunk, at)?;
    chunk.truncate(length);
    Ok(chunk.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An attempt that sends the bytes `from..to`, takes longer than [`STALL_TIME`], and fails.
    /// Returns whether the sender tries again.
    async fn is_retried(progress: &mut TransferProgress, from: u64, to: u64) -> bool {
        progress.resume_at(from);
        progress.advance_to(to);
        tokio::time::advance(STALL_TIME + SNAPSHOT_PAUSE).await;
        progress.retry_after_failure()
    }

    /// Regression test: after the receiver has restarted, the bytes that are sent again count as
    /// progress. Otherwise the next broken connection would end the transfer, and the leader would make
    /// a new copy.
    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_restarts_from_the_first_byte_is_retried_while_it_advances() {
        let mut progress = TransferProgress::new();
        assert!(is_retried(&mut progress, 0, 900).await);
        assert!(is_retried(&mut progress, 0, 300).await);
        assert!(is_retried(&mut progress, 300, 600).await);
        assert!(!is_retried(&mut progress, 600, 600).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_ends_if_the_receiver_discards_the_copy_every_time() {
        let mut progress = TransferProgress::new();
        assert!(is_retried(&mut progress, 0, 1000).await);
        assert!(is_retried(&mut progress, 0, 1000).await);
        assert!(!is_retried(&mut progress, 0, 1000).await);
    }
}
