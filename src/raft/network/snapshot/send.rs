//! The leader's side of a snapshot transfer.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};
use xxhash_rust::xxh3::Xxh3;

use super::STALL_TIME;
use crate::blocking_pool::{DropInBackground, blocking};
use crate::format::entry::Vote;
use crate::format::peer::{SnapshotAnswer, SnapshotHead, decode};
use crate::raft::network::peer_error::encode_for;
use crate::raft::network::{Link, PeerError, Peers, grpc};
use crate::raft::snapshot_files::SnapshotFile;
use crate::telemetry::{Chain, counters, events, milliseconds};

/// The maximum number of bytes of the snapshot in one message.
const CHUNK_BYTES: usize = 256 << 10;

/// How many chunks may wait to be sent. A few are enough: the connection has a buffer of its own.
const MAX_QUEUED_CHUNKS: usize = 2;

/// How long the receiver may take to install: it checks and syncs every page.
const INSTALL_TIME: Duration = Duration::from_secs(600);

/// How long to wait before the next attempt.
const PAUSE: Duration = Duration::from_millis(500);

/// Sends the snapshot `copy` to node `id`, and resumes after failures. Gives up after
/// [`STALL_TIME`] without progress. Returns the receiver's current vote.
pub(in crate::raft) async fn send(
    peers: &Peers,
    id: u64,
    address: &str,
    vote: Vote,
    copy: SnapshotFile,
) -> Result<Vote, PeerError> {
    let file = Arc::new(copy.file);
    let file_to_hash = Arc::clone(&file);
    // If the snapshot cannot be read, return the error: openraft then asks for a new snapshot.
    let digest = blocking(move || digest(&file_to_hash)).await;
    let digest = digest.map_err(|error| unreadable(id, &error))?;
    let (bytes, digest) = digest.map_err(|error| unreadable(id, &error))?;
    let head = SnapshotHead {
        vote,
        last_applied: copy.applied.last_applied,
        membership: copy.applied.membership,
        cluster: copy.applied.cluster,
        feature_level: copy.applied.feature_level,
        bytes,
        digest,
    };
    tracing::info!("Sending a snapshot of {bytes} bytes to node {id}");
    let began = Instant::now();
    let (mut reached, mut last_progress) = (0, began);
    loop {
        let before = reached;
        let attempt = async {
            let link = peers.dedicated_link(id, address).await?;
            send_from(&link, &head, &file, &mut reached).await
        };
        match attempt.await {
            Ok(vote) => {
                // `reached` is still 0 if the node did not need the snapshot. Then there is no
                // transfer to report.
                if reached > 0 {
                    report_sent(id, bytes, began.elapsed());
                }
                return Ok(vote);
            }
            Err(error) => {
                if reached > before {
                    last_progress = Instant::now();
                }
                tracing::debug!(
                    "The snapshot for node {id} stopped at {reached}: {}",
                    Chain(&error)
                );
                if last_progress.elapsed() > STALL_TIME {
                    tracing::warn!(
                        MESSAGE_ID = events::SNAPSHOT_FAILED,
                        ASPEN_MEMBER = id,
                        "Sending a snapshot to node {id} failed at byte {reached} of {bytes}: {}",
                        Chain(&error)
                    );
                    return Err(error);
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends `copy` to node `id` with the given `head`, which need not match it.
#[cfg(test)]
pub(in crate::raft) async fn send_as(
    peers: &Peers,
    id: u64,
    head: &SnapshotHead,
    copy: File,
) -> Result<Vote, PeerError> {
    let link = peers.dedicated_link(id, "").await?;
    send_from(&link, head, &Arc::new(DropInBackground::new(copy)), &mut 0).await
}

fn report_sent(id: u64, bytes: u64, took: Duration) {
    counters::SNAPSHOTS_SENT.observe(took);
    let milliseconds = milliseconds(took);
    tracing::info!(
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
    PeerError::Lost { id, source }
}

/// One attempt. Raises `reached` to the highest offset that was sent.
async fn send_from(
    link: &Link,
    head: &SnapshotHead,
    file: &Arc<DropInBackground<File>>,
    reached: &mut u64,
) -> Result<Vote, PeerError> {
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let offer = encode_for(link.id(), head)?;
    let mut answers = link.stream(grpc::SNAPSHOT, messages, STALL_TIME).await?;
    let broken = |_| link.lost(stream_ended());
    sender.send(offer).await.map_err(broken)?;
    let mut next = match answer(link, &mut answers, STALL_TIME).await? {
        SnapshotAnswer::From(next) => next,
        SnapshotAnswer::Done(vote) => return Ok(vote),
    };
    *reached = next.max(*reached);
    while next < head.bytes {
        let file = Arc::clone(file);
        let chunk = blocking(move || read_chunk(&file, next)).await;
        let chunk = chunk.map_err(|error| unreadable(link.id(), &error))?;
        let chunk = chunk.map_err(|error| unreadable(link.id(), &error))?;
        if chunk.is_empty() {
            return Err(unreadable(link.id(), &"the file is shorter than expected"));
        }
        next += chunk.len() as u64;
        let sent = async {
            tokio::select! {
                sent = sender.send(chunk) => sent.map_err(broken),
                // During the transfer, the receiver answers only to refuse the copy.
                refused = answers.message() => {
                    Err(link.lost(refused.err().unwrap_or_else(stream_ended)))
                }
            }
        };
        timeout(STALL_TIME, sent)
            .await
            .map_err(|_| link.timeout())??;
        *reached = next.max(*reached);
    }
    drop(sender);
    match answer(link, &mut answers, INSTALL_TIME).await? {
        SnapshotAnswer::Done(vote) => Ok(vote),
        other => Err(link.invalid_answer(&format!("{other:?}"))),
    }
}

async fn answer(
    link: &Link,
    answers: &mut Streaming<Bytes>,
    time_limit: Duration,
) -> Result<SnapshotAnswer, PeerError> {
    let answer = timeout(time_limit, answers.message()).await;
    let answer = answer.map_err(|_| link.timeout())?;
    let answer = answer.map_err(|status| link.lost(status))?;
    let ended = || link.lost(stream_ended());
    decode(&answer.ok_or_else(ended)?).map_err(|error| link.invalid_answer(&error))
}

/// Length and digest of a file.
fn digest(file: &File) -> std::io::Result<(u64, u128)> {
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
fn read_chunk(file: &File, at: u64) -> std::io::Result<Bytes> {
    let mut chunk = BytesMut::zeroed(CHUNK_BYTES);
    let length = file.read_at(&mut chunk, at)?;
    chunk.truncate(length);
    Ok(chunk.freeze())
}
