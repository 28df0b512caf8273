//! Consistent copies of the state machine, for backups, for peers and for compactions.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use crate::raft::shared_state::SharedState;
use crate::store::{Applied, StateMachine, StorageError};
use aspen_base::fs::durable;
use aspen_base::os::blocking_pool::{DropInBackground, OPERATORS};
use aspen_migration::sqlite;

/// A copy in an unlinked file: the file is gone when this value is dropped.
pub(crate) struct SnapshotFile {
    /// The SQLite database, positioned at its start.
    pub(crate) file: DropInBackground<File>,
    /// The length of the file in bytes.
    pub(crate) length: u64,
    /// The applied state that the copy contains.
    pub(crate) applied: Applied,
}

/// Makes copies one at a time, because all copies use the same path while they are made.
pub(crate) struct SnapshotFiles {
    state_machine: Arc<StateMachine>,
    shared: Arc<SharedState>,
    /// The path at which copies are made. Whoever makes a copy holds the lock.
    path: Arc<Mutex<PathBuf>>,
    /// A counter: each snapshot that is being sent to a peer holds a clone of this `Arc`.
    transfers: Arc<()>,
    /// Has one permit, which a compaction holds. So a second compaction is refused instead of waiting.
    compactions: Arc<Semaphore>,
    /// Held while the Raft log is purged, and by each [`CompactionTurn`]: a copy that is to replace the
    /// state machine needs the log's entries to catch up.
    pub(crate) purging: Arc<Mutex<()>>,
}

/// The right to replace the state machine with a copy, as a compaction or a repair does. Meanwhile no
/// other copy is made, and the Raft log is not purged.
pub(crate) struct CompactionTurn {
    path: OwnedMutexGuard<PathBuf>,
    _purging: OwnedMutexGuard<()>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl CompactionTurn {
    /// Where the copy is made.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl SnapshotFiles {
    pub(crate) fn new(
        state_machine: &Arc<StateMachine>,
        shared: &Arc<SharedState>,
        path: PathBuf,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            state_machine: Arc::clone(state_machine),
            path: Arc::new(Mutex::new(path)),
            transfers: Arc::default(),
            compactions: Arc::new(Semaphore::new(1)),
            purging: Arc::default(),
        }
    }

    /// Takes the turn for a compaction, once no other copy is being made and no purge runs. `None` if a
    /// compaction is under way already.
    pub(crate) async fn begin_compaction(&self) -> Option<CompactionTurn> {
        let permit = Arc::clone(&self.compactions).try_acquire_owned().ok()?;
        Some(self.turn(Some(permit)).await)
    }

    /// Takes the turn for a repair, once no other copy is being made and no compaction or purge runs.
    pub(crate) async fn begin_repair(&self) -> CompactionTurn {
        self.turn(None).await
    }

    async fn turn(&self, permit: Option<OwnedSemaphorePermit>) -> CompactionTurn {
        CompactionTurn {
            _permit: permit,
            path: Arc::clone(&self.path).lock_owned().await,
            _purging: Arc::clone(&self.purging).lock_owned().await,
        }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.shared.health.data_dir()
    }

    pub(crate) fn is_compacting(&self) -> bool {
        self.compactions.available_permits() == 0
    }

    /// Counts a snapshot as on its way to a peer, until the returned handle is dropped.
    pub(crate) fn count_as_sending(&self) -> Arc<()> {
        Arc::clone(&self.transfers)
    }

    /// Whether a handle from [`Self::count_as_sending`] exists: a peer is receiving a snapshot, or
    /// is catching up after one.
    pub(crate) fn is_sending(&self) -> bool {
        Arc::strong_count(&self.transfers) > 1
    }

    /// Makes a copy for a peer while serving.
    pub(crate) async fn make(&self) -> Result<SnapshotFile, StorageError> {
        self.make_with(|_| Ok(())).await
    }

    /// Makes a copy for an operator while serving. The file is marked as a backup, so that no node
    /// opens it as its own state machine.
    pub(crate) async fn make_backup(&self) -> Result<SnapshotFile, StorageError> {
        self.make_with(sqlite::backup::mark).await
    }

    async fn make_with(
        &self,
        mark: fn(&File) -> io::Result<()>,
    ) -> Result<SnapshotFile, StorageError> {
        if self.state_machine.is_migrating() {
            return Err(StorageError::Migrating);
        }
        let corruption = &self.shared.corruption;
        corruption.ensure_intact()?;
        let path = Arc::clone(&self.path).lock_owned().await;
        let machine = Arc::clone(&self.state_machine);
        // The thread keeps the path locked, even if the caller no longer waits for the result.
        let making = OPERATORS.run(move || copy(machine.as_ref(), &path, mark));
        let made = making.await.unwrap_or(Err(StorageError::Closed));
        made.inspect_err(|error| _ = corruption.note(error))
    }
}

fn copy(
    machine: &StateMachine,
    path: &Path,
    mark: fn(&File) -> io::Result<()>,
) -> Result<SnapshotFile, StorageError> {
    let file = DropInBackground::new(durable::create_new(path)?);
    let copied = machine.write_snapshot(path).and_then(|applied| {
        // Detect write errors now: a page that the disk failed to store may have been evicted from
        // the page cache, and reading it would return wrong data.
        let written = mark(&file).and_then(|()| durable::write_back_and_wait(&file, 0, 0));
        let metadata = written.and_then(|()| file.metadata());
        let metadata = metadata.map_err(|source| StorageError::File {
            path: path.to_owned(),
            source,
        });
        metadata.map(|metadata| (applied, metadata.len()))
    });
    // An unlinked file is gone when its last handle is closed.
    durable::remove(path)?;
    let (applied, length) = copied?;
    Ok(SnapshotFile {
        file,
        length,
        applied,
    })
}
