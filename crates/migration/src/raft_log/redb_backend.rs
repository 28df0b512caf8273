//! The I/O layer between redb and the log's file. It retries a write that finds the disk full
//! (`enospc_retry`), counts syncs, and skips a header write that would look like corruption after a
//! crash.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use redb::{BackendError, StorageBackend};

use crate::redb::header::{Header, HeaderError};
use crate::redb::open::forward_close_and_locks;
use aspen_base::fs::enospc_retry::EnospcRetry;
use aspen_base::os::system_resources::Exhausted;
use aspen_base::telemetry::counters;

#[derive(Debug)]
pub(super) struct Backend {
    pub(super) file: Arc<dyn StorageBackend>,
    pub(super) enospc_retry: Arc<EnospcRetry>,
    /// How often the log's file and its WAL were synced. The WAL shares this counter.
    pub(super) syncs: Arc<AtomicU64>,
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let set_len = || Ok(self.file.set_len(len)?);
        Ok(self.enospc_retry.retry(set_len, exhausted)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let synced = StorageBackend::sync_data(self.file.as_ref());
        counters::LOG_SYNCS.observe(began.elapsed());
        synced
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if offset == 0 && hides_newer_commit(data) {
            return Ok(());
        }
        let write = || Ok(self.file.write(offset, data)?);
        Ok(self.enospc_retry.retry(write, exhausted)?)
    }

    forward_close_and_locks!();
}

/// Whether `data` is the header that redb writes in the first phase of a two-phase commit, when the
/// previous commit had two phases too. That header holds the new commit, but its flag still selects the
/// old commit, exactly as if a bit of the flag had flipped. Skipping the write is safe: the commit does
/// not count until the second phase, which writes the whole header again.
fn hides_newer_commit(data: &[u8]) -> bool {
    let header = data
        .first_chunk()
        .and_then(|bytes| Header::parse(*bytes, 0).ok());
    header.is_some_and(|it| matches!(it.commit(), Err(HeaderError::StalePrimary { .. })))
}

/// The exhausted resource, if a write failed for lack of space.
fn exhausted(error: &io::Error) -> Option<Exhausted> {
    Exhausted::of(error).filter(|resource| resource.is_space())
}
