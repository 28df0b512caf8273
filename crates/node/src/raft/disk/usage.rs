//! The sizes of the node's files and the free space, for `/status` and `/health`. While the disk
//! hangs, both endpoints show the last known values.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::store::disk_reserve::{Free, SpaceAccount};
use crate::store::{Sizes, StateMachine};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::blocking_pool::SIZES;
use aspen_migration::raft_log::Log;

/// How long to wait for the disk. It normally answers in microseconds, and health checks time out
/// after one second.
const RESPONSE_TIME: Duration = Duration::from_millis(100);

/// The sizes of the node's files, and the free space.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) state_machine: Sizes,
    /// The bytes that a compaction would give back; `None` if that is not known.
    pub(crate) reclaimable: Option<u64>,
    /// The bytes on disk of the temporary copy of the state machine; zero if there is no such copy.
    pub(crate) copy: u64,
    pub(crate) log: u64,
    pub(crate) free: Option<Free>,
}

/// Reads the disk usage, and keeps the last result.
#[derive(Clone)]
pub(crate) struct DiskUsageReader {
    pub(crate) state_machine: Arc<StateMachine>,
    pub(crate) log: Log,
    pub(crate) space: Arc<SpaceAccount>,
    pub(crate) last: Arc<Mutex<DiskUsage>>,
}

impl DiskUsageReader {
    /// The backend of the state machine.
    pub(crate) fn backend(&self) -> &'static str {
        self.state_machine.backend().name()
    }

    /// The last known values.
    pub(crate) fn last(&self) -> DiskUsage {
        *self.last.lock()
    }

    /// Asks the disk, and waits for [`RESPONSE_TIME`] at most.
    pub(crate) async fn refresh(&self) {
        let (own, last) = (self.clone(), Arc::clone(&self.last));
        let asked = SIZES.run(move || {
            let copy = durable::metadata(&DataDir::new(own.space.dir()).copy_path());
            let usage = DiskUsage {
                state_machine: own.state_machine.sizes(),
                copy: copy.map_or(0, |copy| copy.blocks() * 512),
                log: own.log.file_bytes(),
                free: own.space.free(),
                ..*last.lock()
            };
            *last.lock() = usage;
            // On redb this may take longer than the caller waits, so the other values are stored first.
            let reclaimable = own.state_machine.reclaimable();
            last.lock().reclaimable = reclaimable;
        });
        // A late response is stored for the next caller.
        let _ = timeout(RESPONSE_TIME, asked).await;
    }
}
