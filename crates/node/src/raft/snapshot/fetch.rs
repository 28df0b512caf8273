//! A corrupt member fetches a copy of another member's state machine.
//!
//! The request is one message: the index that the copy must have applied. The responses are the length
//! of the copy, and then its bytes. Numbers have 8 bytes, little-endian. The copy contains its row
//! checksum, so the transfer needs no hash of the file's bytes. A member that is corrupt itself answers
//! `DATA_LOSS`, and one that is behind `FAILED_PRECONDITION`.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tonic::{Code, Status, Streaming};

use super::incoming::IncomingFile;
use super::outgoing::SnapshotFiles;
use super::send::read_chunk;
use crate::raft::corruption::state::CorruptionState;
use crate::raft::network::{Link, PeerError, Peers, grpc};
use crate::raft::snapshot::incoming::{internal_error, next_message};
use crate::store::{StateMachine, StorageError};
use aspen_base::os::blocking_pool::blocking;
use aspen_base::telemetry::Chain;

/// How long a member may take to make and check its copy. The limit can be this long, because
/// `network::keep_alive` detects a member that is gone.
const COPY_TIME: Duration = Duration::from_hours(6);

/// A member of protocol 5 reports [`FetchError::Behind`] as `UNAVAILABLE` with this text.
const HAS_APPLIED_LESS: &str = "it has applied less than this node";

/// Why a member has given no copy.
pub(crate) enum FetchError {
    /// The member is corrupt, too.
    Corrupt,
    /// The member has not yet applied the entry that was asked for.
    Behind,
    Failed(String),
}

impl fmt::Display for FetchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Corrupt => "it is corrupt, too",
            Self::Behind => HAS_APPLIED_LESS,
            Self::Failed(reason) => reason,
        })
    }
}

impl From<String> for FetchError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::DataLoss => Self::Corrupt,
            Code::Unavailable if status.message() == HAS_APPLIED_LESS => Self::Behind,
            // The member does not have the entry yet that was asked for, or that made this node a member.
            Code::FailedPrecondition => Self::Behind,
            _ => Self::Failed(status.message().to_owned()),
        }
    }
}

impl From<PeerError> for FetchError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Interrupted { source, .. } => (*source).into(),
            error => Self::Failed(Chain(&error).to_string()),
        }
    }
}

fn number(message: &[u8]) -> Result<u64, Status> {
    let bytes = message.try_into();
    bytes
        .map(u64::from_le_bytes)
        .map_err(|_| Status::invalid_argument("expected a number"))
}

fn message(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_le_bytes())
}

/// The sending end: makes a copy, and returns the stream of its length and its bytes.
pub(crate) async fn respond(
    machine: Arc<StateMachine>,
    corruption: &CorruptionState,
    files: &SnapshotFiles,
    mut messages: Streaming<Bytes>,
) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
    let at_least = number(&next_message(&mut messages).await?)?;
    let refused = |error: StorageError| {
        if corruption.note(&error) {
            Status::data_loss("it is corrupt, too")
        } else {
            internal_error(error)
        }
    };
    corruption.ensure_intact().map_err(refused)?;
    if machine
        .applied()
        .last_applied
        .is_none_or(|last| last.index < at_least)
    {
        return Err(Status::failed_precondition(HAS_APPLIED_LESS));
    }
    let has_checksum = blocking(move || machine.has_checksum()).await;
    if !has_checksum.map_err(internal_error)?.map_err(refused)? {
        return Err(Status::unavailable("its data has no checksum yet"));
    }
    let copy = files.make().await.map_err(refused)?;
    let file = Arc::new(copy.file);
    let chunks = stream::try_unfold(0, move |at| {
        let file = Arc::clone(&file);
        async move {
            let chunk = blocking(move || read_chunk(&file, at)).await;
            let chunk = chunk.map_err(internal_error)?.map_err(internal_error)?;
            let next = at + chunk.len() as u64;
            Ok((next > at).then_some((chunk, next)))
        }
    });
    Ok(stream::iter([Ok(message(copy.length))])
        .chain(chunks)
        .boxed())
}

/// A copy that a member has made and checked, and is ready to send.
pub(crate) struct OfferedCopy {
    pub(crate) length: u64,
    responses: Streaming<Bytes>,
    _link: Link,
}

/// Asks node `id` for a copy that has applied the entry `at_least`.
pub(crate) async fn fetch(
    peers: &Peers,
    id: u64,
    address: &str,
    at_least: u64,
) -> Result<OfferedCopy, FetchError> {
    let link = peers.dedicated_link(id, address).await?;
    let request = stream::iter([message(at_least)]);
    let mut responses = link.stream(grpc::COPY, request, COPY_TIME).await?;
    Ok(OfferedCopy {
        length: number(&next_message(&mut responses).await?)?,
        responses,
        _link: link,
    })
}

/// Downloads `copy` into the file `to`, and syncs the file. The caller removes the file.
pub(crate) async fn receive(mut copy: OfferedCopy, to: &Path) -> Result<(), FetchError> {
    let to = to.to_owned();
    let created = blocking(move || IncomingFile::create(&to, copy.length)).await;
    let mut file = created.map_err(internal_error)?.map_err(internal_error)?;
    while !file.is_complete() {
        file.write(next_message(&mut copy.responses).await?).await?;
    }
    // Sync now, so that applying entries does not have to wait for this sync during the installation.
    Ok(file.sync().await?)
}
