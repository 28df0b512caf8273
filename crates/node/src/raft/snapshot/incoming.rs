//! The file that a snapshot arrives in, whether the leader has offered it or a repair has asked for it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::store::{self, StorageError, disk_reserve};
use aspen_base::fs::durable;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::telemetry::Chain;

/// How long a transfer may make no progress before it is given up. On a leader, openraft then begins a
/// new transfer.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(30);

/// Writeback is started each time this many bytes have been written, so that the last sync is short.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// The file of a snapshot that is being received. Dropping this value does not remove the file; the
/// owner has to do that.
pub(super) struct IncomingFile {
    file: Arc<File>,
    path: PathBuf,
    /// The size of the whole snapshot, as its sender has announced it.
    pub(super) length: u64,
    /// How many bytes have been written to the file.
    pub(super) received: u64,
}

impl IncomingFile {
    /// Replaces whatever is at `path` with an empty file. Fails with [`StorageError::NoRoom`] unless the
    /// disk has room for `length` bytes. Call it on a thread that may block.
    pub(super) fn create(path: &Path, length: u64) -> Result<Self, StorageError> {
        store::discard_snapshot(path)?;
        disk_reserve::require_room(path, length)?;
        Ok(Self {
            file: Arc::new(durable::create_new(path)?),
            path: path.to_owned(),
            length,
            received: 0,
        })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.received == self.length
    }

    /// Appends the next `chunk` of the snapshot.
    pub(super) async fn write(&mut self, chunk: Bytes) -> Result<(), Status> {
        let length = chunk.len() as u64;
        if length == 0 {
            return Err(Status::invalid_argument("a chunk of the snapshot is empty"));
        }
        if length > self.length - self.received {
            return Err(Status::invalid_argument(
                "the snapshot is longer than its announced size",
            ));
        }
        let file = Arc::clone(&self.file);
        let at = self.received;
        let written = blocking(move || {
            file.write_all_at(&chunk, at)?;
            if at / WRITEBACK_BYTES != (at + length) / WRITEBACK_BYTES {
                durable::start_writeback(&file, 0, 0);
            }
            Ok::<_, std::io::Error>(())
        });
        written
            .await
            .map_err(internal_error)?
            .map_err(internal_error)?;
        self.received += length;
        Ok(())
    }

    /// Makes the file durable. This uses the descriptor that wrote the file, because a descriptor that
    /// is opened later would not report a failed writeback.
    pub(super) async fn sync(&self) -> Result<(), Status> {
        let file = Arc::clone(&self.file);
        let path = self.path.clone();
        let synced = blocking(move || durable::fsync(&file, &path)).await;
        synced.map_err(internal_error)?.map_err(internal_error)
    }
}

pub(crate) fn internal_error(error: impl std::error::Error + 'static) -> Status {
    Status::internal(Chain(&error).to_string())
}

pub(crate) async fn next_message(messages: &mut Streaming<Bytes>) -> Result<Bytes, Status> {
    let message = timeout(STALL_TIME, messages.message()).await;
    let message =
        message.map_err(|_| Status::deadline_exceeded("the snapshot transfer has stalled"))??;
    message.ok_or_else(|| Status::invalid_argument("the snapshot ends early"))
}
