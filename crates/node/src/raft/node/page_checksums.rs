//! Adds page checksums to a SQLite database that lacks them, by compacting it. Such a file comes from a
//! legacy node or from a release before 0.7.0, either in the data directory or as a snapshot.
//!
//! 1. A scrub computes the row checksum, if the file has none. The copy is later compared with that
//!    checksum.
//! 2. The compaction makes its copy at `DataDir::exchange_path`, and then exchanges the names of the copy
//!    and the database.
//! 3. The former database becomes a backup. After a kill, the next start does this step.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::compact::compact;
use super::{Node, RunningNode};
use crate::store::StorageError;
use aspen_base::fs::durable;
use aspen_base::os::blocking_pool::{OPERATORS, blocking};
use aspen_base::telemetry::{Chain, events};
use aspen_migration::migration::convert::backup::local;

/// How often the node checks whether the file needs page checksums, and whether the disk has room for a
/// copy.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after an attempt is [`POLL_INTERVAL`], plus this many times the duration of the attempt.
const PAUSE_FACTOR: u32 = 20;
/// The percentage of the reported progress that step 1 accounts for.
const SCRUB_PERCENT: u64 = 50;

impl Node {
    pub(crate) fn lacks_page_checksums(&self) -> bool {
        self.0.context.state_machine.has_page_checksums() == Some(false)
    }

    /// Adds page checksums now, and whenever they are missing later. The result resolves when the first
    /// attempt has ended.
    pub(crate) fn keep_page_checksums(&self) -> oneshot::Receiver<()> {
        let (attempted, first_attempt) = oneshot::channel();
        tokio::spawn(run(Arc::downgrade(&self.0), attempted));
        first_attempt
    }

    /// The progress of the current attempt to add page checksums, from 0 to 99.
    pub(crate) async fn page_checksums_percent(&self) -> u64 {
        let scrubber = &self.0.service.comparison.digests().scrubber;
        if let Some(percent) = scrubber.percent() {
            return u64::from(percent) * SCRUB_PERCENT / 100;
        }
        let node = self.clone();
        let percent = blocking(move || {
            let copied = durable::metadata(&node.data_dir().exchange_path())
                .ok()?
                .len();
            let share = (copied * (100 - SCRUB_PERCENT)).checked_div(node.live_bytes())?;
            Some(SCRUB_PERCENT + share)
        });
        percent.await.ok().flatten().unwrap_or(0).min(99)
    }

    /// An estimate of the size of a compacted copy. Waits for the disk.
    fn live_bytes(&self) -> u64 {
        let machine = &self.0.context.state_machine;
        let sizes = machine.sizes();
        let bytes = sizes.database + sizes.wal.unwrap_or(0);
        bytes.saturating_sub(machine.reclaimable().unwrap_or(0))
    }

    /// Fails unless the disk has room for the copy and for twice the reserve. The former file may stay as a
    /// backup, so the copy must not bring the node close to refusing writes.
    fn require_room_for_checksums(&self) -> Result<(), StorageError> {
        let space = &self.0.context.space;
        let Some(now) = space.free() else {
            return Ok(());
        };
        let needed = self.live_bytes() + 2 * now.reserved;
        if now.free >= needed {
            return Ok(());
        }
        Err(StorageError::NoRoom {
            dir: space.dir().to_owned(),
            needed,
            free: now.free,
        })
    }

    async fn add_page_checksums(&self, keeps_former: bool) -> Result<(), StorageError> {
        let stopped = |_| StorageError::Closed;
        let node = self.clone();
        let room = blocking(move || node.require_room_for_checksums());
        room.await.map_err(stopped)??;
        self.0
            .service
            .comparison
            .digests()
            .scrub_if_unchecked()
            .await?;

        let turn = self.0.snapshot_files.begin_repair().await;
        let node = self.clone();
        let adding = OPERATORS.run(move || {
            let _turn = turn;
            // An operator's compaction, or a snapshot, may have added the page checksums meanwhile.
            if !node.lacks_page_checksums() {
                return Ok(());
            }
            let compacted = compact(&node, &node.data_dir().exchange_path());
            let finished = node.finish_exchange(keeps_former);
            compacted.and(finished)
        });
        adding.await.map_err(stopped)?
    }

    /// Step 3. It waits for the disk.
    fn finish_exchange(&self, keeps_former: bool) -> Result<(), StorageError> {
        let dir = self.data_dir();
        let is_wanted = keeps_former && !self.lacks_page_checksums();
        if let Some(backup) = local::keep_former_database(&dir, is_wanted)? {
            self.0.backup_reach.look_in_data_dir();
            tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::PAGE_CHECKSUMS_ADDED,
                ASPEN_BACKUP = %backup.display(),
                "The state machine now has page checksums. The former file is kept as {}",
                backup.display()
            );
        }
        Ok(())
    }
}

async fn run(running: Weak<RunningNode>, attempted: oneshot::Sender<()>) {
    let Some(node) = running.upgrade().map(Node) else {
        return;
    };
    // Only the file that the node started with is kept as a backup. A file that lacks page checksums later
    // has arrived as a snapshot, and the sender still has that data.
    let mut keeps_former = node.lacks_page_checksums();
    // If this fails, the next start tries again.
    let _ = blocking(move || node.finish_exchange(true)).await;
    let mut attempted = Some(attempted);
    let mut has_warned = false;
    while let Some(node) = running.upgrade().map(Node) {
        let began = Instant::now();
        if !node.lacks_page_checksums() {
            (keeps_former, has_warned) = (false, false);
        } else if !node.is_corrupt()
            && let Err(error) = node.add_page_checksums(keeps_former).await
        {
            if matches!(error, StorageError::Closed) {
                return;
            }
            // Do not retry: another program may keep the database open for months, and some readers are
            // noticed only after the whole copy is made.
            if matches!(error, StorageError::InUse { .. }) {
                return warn(
                    &error,
                    "The next start tries again, and so does `aspenctl compact`",
                );
            }
            let is_corrupt = node.0.context.shared.corruption.note(&error);
            if !is_corrupt && !std::mem::replace(&mut has_warned, true) {
                warn(&error, "The node keeps trying");
            }
        }
        drop((node, attempted.take()));
        sleep(POLL_INTERVAL + PAUSE_FACTOR * began.elapsed()).await;
    }
}

fn warn(error: &StorageError, next: &str) {
    tracing::warn!(
        target: "aspen::store",
        MESSAGE_ID = events::PAGE_CHECKSUMS_MISSING,
        "The node serves without page checksums, so it could return a corrupt value: {}. {next}",
        Chain(error)
    );
}
