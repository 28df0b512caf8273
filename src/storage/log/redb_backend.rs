//! The log's file as redb sees it: a write that finds no space is repeated (`enospc_retry`), and
//! syncs are counted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use redb::StorageBackend;

use crate::os::system_resources::Exhausted;
use crate::storage::enospc_retry::EnospcRetry;
use crate::storage::redb::check_and_open::forward_close_and_locks;
use crate::telemetry::counters;

#[derive(Debug)]
pub(super) struct Backend {
    pub(super) file: Arc<dyn StorageBackend>,
    pub(super) enospc_retry: Arc<EnospcRetry>,
    /// How often the log's file and its WAL were synced. The WAL shares this counter.
    pub(super) syncs: Arc<AtomicU64>,
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.enospc_retry
            .retry(|| self.file.set_len(len), exhausted)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let synced = StorageBackend::sync_data(self.file.as_ref());
        counters::LOG_SYNCS.observe(began.elapsed());
        synced
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.enospc_retry
            .retry(|| self.file.write(offset, data), exhausted)
    }

    forward_close_and_locks!();
}

/// The exhausted resource, if a write failed for lack of space.
fn exhausted(error: &io::Error) -> Option<Exhausted> {
    Exhausted::of(error).filter(|resource| resource.is_space())
}
