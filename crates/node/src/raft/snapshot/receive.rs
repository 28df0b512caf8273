//! The transfer of a snapshot from the leader's state machine to another node's.
//!
//! 1. The leader copies its state machine into an unnamed file, and hashes the file's bytes. The offer
//!    calls this hash `digest`; it is not the digest of the rows that members compare.
//! 2. The leader offers this snapshot. The other node answers with the offset of the first byte it
//!    needs. The transfer ends at this step if the node has a higher vote than the leader, or has
//!    already committed the snapshot's last entry. A node without room for the snapshot refuses it, and
//!    the leader repeats the offer.
//! 3. The leader sends the bytes, and the node writes them as they arrive.
//! 4. When all bytes have arrived, the node checks the hash and syncs the file. Unless every page has
//!    an intact page checksum, the node also checks all rows, because a failure during the installation
//!    would stop the node. It compares the last entry and the membership in the file with the offer,
//!    and then installs the file.
//!
//! Invariants:
//!
//! - Only one snapshot is received at a time, because the file always has the same path. The file
//!   belongs to the task that holds the lock of [`Receiver`]. A partial file is kept so that the
//!   transfer can resume. It is removed when a chunk is invalid or cannot be written, when another
//!   snapshot is offered, or when the node restarts.
//! - After a broken connection the transfer of the same snapshot resumes where it stopped. Another
//!   snapshot starts from the first byte.
//! - A snapshot that was not received completely and correctly is never installed.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use openraft::Snapshot;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::time::Instant;
use tonic::{Status, Streaming};
use xxhash_rust::xxh3::Xxh3;

use super::incoming::{IncomingFile, internal_error, next_message};
use crate::raft::disk::health::RefusedSnapshot;
use crate::raft::network::local_node::LocalNode;
use crate::raft::network::message_checks::implausible;
use crate::raft::shared_state::SharedState;
use crate::raft::storage::state_machine::{Raft, SnapshotData, meta};
use crate::raft::types::{from_vote, to_log_id, to_vote};
use crate::store::{self, Applied, StateMachine, StorageError};
use aspen_base::model::entry::Vote;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::peer::{SnapshotHead, SnapshotResponse, decode, encode};
use aspen_base::telemetry::storage_failure::{self, Operation};
use aspen_base::telemetry::{Chain, counters, events, milliseconds};
use aspen_migration::sqlite::vfs::arriving_pages::ArrivingPages;

/// Receives snapshots.
pub(crate) struct Receiver {
    raft: Raft,
    local: Arc<LocalNode>,
    state_machine: Arc<StateMachine>,
    shared: Arc<SharedState>,
    path: PathBuf,
    /// What has arrived of the latest snapshot. The task that receives a snapshot holds the lock.
    partial: Arc<Mutex<Option<Partial>>>,
}

/// The part of a snapshot that has arrived.
struct Partial {
    /// The hash of the whole file, from the offer.
    digest: u128,
    /// The hash of the bytes received so far.
    hash: Xxh3,
    /// Verifies the page checksums as the bytes arrive.
    pages: ArrivingPages,
    file: IncomingFile,
}

type PartialGuard = OwnedMutexGuard<Option<Partial>>;

impl Receiver {
    /// `path` is where the file is kept until it is installed.
    pub(crate) fn new(
        raft: Raft,
        local: Arc<LocalNode>,
        state_machine: Arc<StateMachine>,
        shared: Arc<SharedState>,
        path: PathBuf,
    ) -> Self {
        Self {
            raft,
            local,
            state_machine,
            shared,
            path,
            partial: Arc::default(),
        }
    }

    /// Creates the file for an offered snapshot, or reuses the partial file of the same one.
    /// Returns how many bytes the file has already.
    async fn open_partial(
        &self,
        mut guard: PartialGuard,
        head: &SnapshotHead,
    ) -> Result<(PartialGuard, u64), Status> {
        let digest = head.digest;
        let length = head.bytes;
        if let Some(partial) = guard.as_ref()
            && partial.digest == digest
            && partial.file.length == length
        {
            let received = partial.file.received;
            return Ok((guard, received));
        }
        let path = self.path.clone();
        // On a blocking thread: removing the partial file of another snapshot can take long.
        let created = blocking(move || {
            *guard = None;
            *guard = Some(Partial {
                digest,
                hash: Xxh3::new(),
                pages: ArrivingPages::default(),
                file: IncomingFile::create(&path, length)?,
            });
            Ok(guard)
        });
        match created.await.map_err(internal_error)? {
            Ok(guard) => {
                self.shared.health.update(|it| it.refused_snapshot = None);
                Ok((guard, 0))
            }
            Err(error @ StorageError::NoRoom { .. }) => {
                let reason = format!("the leader's snapshot does not fit: {error}");
                let refused = RefusedSnapshot {
                    reason: reason.clone(),
                    at: Instant::now(),
                };
                self.shared
                    .health
                    .update(|it| it.refused_snapshot = Some(refused));
                // The status `ABORTED` makes the leader offer the same copy again instead of making a
                // new copy.
                Err(Status::aborted(reason))
            }
            Err(error) => Err(internal_error(error)),
        }
    }

    async fn discard_partial(&self, mut guard: PartialGuard) {
        let path = self.path.clone();
        let removed = blocking(move || {
            *guard = None;
            store::discard_snapshot(&path)
        });
        if let Ok(Err(error)) = removed.await {
            storage_failure::report(Operation::SnapshotRemoval, error.path(), &Chain(&error));
        }
    }
}

/// The receiving end: handles the snapshot stream from node `from`, and returns the responses.
pub(crate) fn receive(
    receiver: &Arc<Receiver>,
    from: u64,
    messages: Streaming<Bytes>,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let (responses, mut outgoing) = mpsc::channel(2);
    let receiver = Arc::clone(receiver);
    // In a task of its own, so that a broken connection cannot cancel an installation that has
    // begun.
    tokio::spawn(async move {
        if let Err(status) = receive_and_install(&receiver, from, messages, &responses).await {
            let subject = format!("snapshot of {from}");
            if let Some(reason) = receiver.local.refusals.line_for(&subject, status.message()) {
                tracing::warn!(
                    target: "aspen::raft::snapshot",
                    MESSAGE_ID = events::SNAPSHOT_FAILED,
                    ASPEN_MEMBER = from,
                    "The snapshot from node {from} was not installed: {reason}"
                );
            }
            let _ = responses.send(Err(status)).await;
        }
    });
    Box::pin(stream::poll_fn(move |cx| outgoing.poll_recv(cx)))
}

type ResponseSender = mpsc::Sender<Result<Bytes, Status>>;

async fn receive_and_install(
    receiver: &Receiver,
    from: u64,
    mut messages: Streaming<Bytes>,
    responses: &ResponseSender,
) -> Result<(), Status> {
    let offer = next_message(&mut messages).await?;
    let head: SnapshotHead =
        decode(&offer).map_err(|error| Status::invalid_argument(error.to_string()))?;
    if let Some(vote) = check_offer(receiver, from, &head)? {
        return send_response(responses, SnapshotResponse::Done(vote)).await;
    }
    // No snapshot can be installed during a live migration. Refuse it here, because an error during
    // openraft's installation would stop the node.
    if receiver.state_machine.is_migrating() {
        return Err(Status::aborted(StorageError::Migrating.to_string()));
    }
    let busy = |_| Status::unavailable("another snapshot is being received");
    let guard = Arc::clone(&receiver.partial)
        .try_lock_owned()
        .map_err(busy)?;
    let (mut guard, received) = receiver.open_partial(guard, &head).await?;
    send_response(responses, SnapshotResponse::From(received)).await?;
    let Some(partial) = guard.as_mut() else {
        return Err(Status::internal("the file is gone"));
    };
    while !partial.file.is_complete() {
        let chunk = next_message(&mut messages).await?;
        if let Err(status) = partial.write(chunk).await {
            receiver.discard_partial(guard).await;
            return Err(status);
        }
    }
    let installed = install(receiver, from, head, partial).await;
    // The file is no longer needed, whether the installation succeeded or failed.
    receiver.discard_partial(guard).await;
    send_response(responses, SnapshotResponse::Done(installed?)).await
}

async fn send_response(
    responses: &ResponseSender,
    response: SnapshotResponse,
) -> Result<(), Status> {
    let response = encode(&response).map_err(internal_error)?;
    let gone = |_| Status::cancelled("the sender is gone");
    responses.send(Ok(response.into())).await.map_err(gone)
}

/// Checks an offer. Returns `None` if this node needs the snapshot, and otherwise the vote to
/// answer with. Fails if no correct leader can have sent the offer.
fn check_offer(
    receiver: &Receiver,
    from: u64,
    head: &SnapshotHead,
) -> Result<Option<Vote>, Status> {
    let invalid = |reason: &str| Err(Status::invalid_argument(reason));
    if !head.vote.committed || head.vote.node_id != from {
        return invalid("it is not from the leader that it names");
    }
    let Some(last) = head.last_applied else {
        return invalid("it is empty");
    };
    if (last.term, last.node_id) > (head.vote.term, head.vote.node_id) {
        return invalid("it is of a later term than its leader");
    }
    let cluster = receiver.local.cluster.agreed_id();
    if head.cluster.is_some() && cluster.is_some() && cluster != head.cluster {
        return invalid("it belongs to another cluster");
    }
    if let Some(what) = implausible(&receiver.raft, &head.vote, Some(last)) {
        return invalid(what);
    }
    let metrics = receiver.raft.metrics();
    let metrics = metrics.borrow_watched();
    let vote = to_vote(&metrics.vote);
    let order = |vote: &Vote| (vote.term, vote.node_id, vote.committed);
    if order(&vote) > order(&head.vote) {
        return Ok(Some(vote));
    }
    let committed = metrics.local_committed.as_ref().map(to_log_id);
    match committed {
        Some(committed) if last > committed && last.index <= committed.index => {
            invalid("it contradicts a committed entry")
        }
        // openraft would not install it: this node has these entries already.
        Some(committed) if last <= committed => Ok(Some(head.vote)),
        _ => Ok(None),
    }
}

impl Partial {
    async fn write(&mut self, chunk: Bytes) -> Result<(), Status> {
        self.hash.update(&chunk);
        self.pages.add(&chunk);
        self.file.write(chunk).await
    }
}

/// Verifies and installs the file: step 4 in the module documentation. Returns this node's vote
/// after that. If the vote is not the sender's, nothing was installed.
async fn install(
    receiver: &Receiver,
    from: u64,
    head: SnapshotHead,
    partial: &Partial,
) -> Result<Vote, Status> {
    if partial.hash.digest128() != head.digest {
        return Err(Status::data_loss(
            "the snapshot's bytes do not give its digest",
        ));
    }
    partial.file.sync().await?;
    let path = receiver.path.clone();
    let offered = Applied {
        last_applied: head.last_applied,
        membership: head.membership,
        cluster: head.cluster,
        feature_level: head.feature_level,
    };
    let check = if partial.pages.are_intact() {
        store::inspect_snapshot
    } else {
        store::verify_snapshot
    };
    let checked = {
        let path = path.clone();
        blocking(move || {
            check(&path).map_err(|error| match error.corruption() {
                Some(reason) => Status::data_loss(format!(
                    "it is corrupt ({reason}); run `aspenctl scrub` on node {from}"
                )),
                None => internal_error(error),
            })
        })
    };
    let in_file = checked.await.map_err(internal_error)??;
    if in_file != offered {
        return Err(Status::invalid_argument(
            "the snapshot does not hold the state that was offered",
        ));
    }
    let snapshot = Snapshot {
        meta: meta(&in_file).map_err(internal_error)?,
        snapshot: SnapshotData::Received(path),
    };
    tracing::info!(
        target: "aspen::raft::snapshot",
        "Installing a snapshot of {} bytes", partial.file.length
    );
    let began = Instant::now();
    let installed = receiver
        .raft
        .install_full_snapshot(from_vote(head.vote), snapshot)
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let vote = to_vote(&installed.vote);
    if (vote.term, vote.node_id) != (head.vote.term, head.vote.node_id) {
        // There is a newer leader by now, and nothing was installed.
        return Ok(vote);
    }
    let took = began.elapsed();
    counters::SNAPSHOTS_INSTALLED.observe(took);
    let milliseconds = milliseconds(took);
    tracing::info!(
        target: "aspen::raft::snapshot",
        MESSAGE_ID = events::SNAPSHOT_INSTALLED,
        ASPEN_MEMBER = from,
        ASPEN_BYTES = partial.file.length,
        ASPEN_DURATION_MS = milliseconds,
        "The snapshot of {} bytes from node {from} is installed after {milliseconds} ms",
        partial.file.length
    );
    Ok(vote)
}
