//! Writes changes of the cluster ID and of the peers' identities to the Raft log.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use tokio::sync::Mutex;

use crate::raft::start_error::StartError;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::telemetry::Chain;
use aspen_migration::raft_log::Log;

/// Writes identity records to the Raft log on a blocking thread. Until `log_and_path` is set, a write
/// does nothing and succeeds.
pub(crate) struct Recorder {
    id: u64,
    /// The Raft log, which stores the cluster ID and the peers' identities, and its path.
    pub(crate) log_and_path: OnceLock<(Log, PathBuf)>,
    /// Held while the cluster ID or a peer's identity is changed and written to the Raft log.
    pub(super) recording: Mutex<()>,
}

impl Recorder {
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            log_and_path: OnceLock::new(),
            recording: Mutex::new(()),
        }
    }

    pub(crate) async fn record(
        &self,
        write: impl FnOnce(&Log, &Path) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), String> {
        let Some((log, path)) = self.log_and_path.get().cloned() else {
            return Ok(());
        };
        match blocking(move || write(&log, &path)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Chain(&error).to_string()),
            Err(_) => Err(format!("node {} is stopping", self.id)),
        }
    }
}
