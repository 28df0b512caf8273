//! Keeps SQLite's write-ahead log short, with little waiting for the writer. In this module, "the
//! log" is that file, not the Raft log.
//!
//! SQLite's automatic checkpoint runs in the writer. Under constant load it never resets the log,
//! because a reader is always using the log. So a thread checkpoints, with its own connection:
//!
//! 1. `PASSIVE` passes copy pages into the database, and sync it, while the writer continues. They
//!    repeat until few pages remain, or until a pass no longer halves the remaining pages.
//! 2. The last step: while the writer waits, copy and sync the few remaining pages, and reset the
//!    log. The wait is bounded by the number of these pages, and by [`READER_WAIT`] for readers
//!    that still use the log.
//!
//! Between checkpoints, the log is written to the disk as it grows, so that the sync at the
//! beginning of a checkpoint has little left to do.
//!
//! The pages that a pass has copied are written piece by piece: thousands of scattered pages, sent
//! to the disk at once, would delay every sync of the Raft log by 50 ms. A manual checkpoint is not
//! urgent, so its first pass also pauses between the pieces.
//!
//! A reader of an old state (a snapshot, a `sqlite3` shell) *pins* the log: it keeps step 1 from
//! finishing. Then step 2 is skipped, and the log grows until that reader is done. A manual
//! checkpoint retries for about [`MANUAL_WAIT`], and then fails.
//!
//! A crash is safe at any point: SQLite syncs the log before it copies a page out of it, and syncs
//! the database before it resets the log. Until then, the database is useless without the log: see
//! `applied_file`.
//!
//! The last step delays writes by three syncs. If a sync takes over 2 s, some of those writes fail with
//! `disk_stalled` or `unconfirmed`.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::FairMutexGuard;
use rusqlite::Connection;

use super::SharedDatabase;
use super::detect_overwrite::ExpectedContents;
use super::write::SqliteWriter;
use crate::store::{Checkpoint, Sizes, StorageError};
use aspen_base::fs::{durable, names, shell_quote};
use aspen_base::os::panics::assert_invariant;
use aspen_base::telemetry::rate_limit::RateLimit;
use aspen_base::telemetry::{counters, events, milliseconds};
use aspen_migration::sqlite::{self, Access, OpenError, schema};

/// The passes end when at most this much of the log remains to be copied. The last step copies and
/// syncs that amount in a few milliseconds.
const REST_BYTES: u64 = 1 << 20;
/// A pass writes the database to the disk in this many pieces. If a log of 32 MiB changed pages all
/// over the database, a piece has 256 KiB to write, which takes about a millisecond.
const PIECES: u64 = 128;
/// A piece that took no longer than this had nothing to write, and needs no pause.
const EMPTY_PIECE_TIME: Duration = Duration::from_micros(50);
/// How long the last step waits for readers. The writer is blocked during this time.
const READER_WAIT: Duration = Duration::from_millis(20);
/// How long a manual checkpoint retries, including the time that it waits for other checkpoints.
const MANUAL_WAIT: Duration = Duration::from_secs(5);
/// A manual checkpoint retries for at least this long, even if [`MANUAL_WAIT`] has passed. This
/// node's own reads end within this time.
const MIN_MANUAL_WAIT: Duration = Duration::from_millis(500);
/// The pause between two tries of a manual checkpoint.
const MANUAL_PAUSE: Duration = Duration::from_millis(50);
/// After this time without a commit, the log is emptied.
const IDLE: Duration = Duration::from_secs(5);
/// How often the thread checks whether the node is idle, while the log is not empty.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// First and longest pause between two tries while a reader pins the log; the pause doubles each
/// time. A reader that was only preempted is soon done.
const PINNED_PAUSES: (Duration, Duration) = (READER_WAIT, Duration::from_millis(640));
/// A warning is logged if the log cannot be reset and is longer than this.
const PINNED_BYTES: u64 = 100_000_000;
/// The shortest time between two logged reports of routine checkpoints. A report sums up all checkpoints
/// since the previous one.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The connection that checkpoints, and the file to sync.
pub(super) struct Checkpointer {
    connection: Connection,
    database: Arc<File>,
    expected: Arc<ExpectedContents>,
}

/// The result of one `PRAGMA wal_checkpoint`.
struct Pass {
    /// Whether a lock or a reader kept the checkpoint from finishing.
    blocked: bool,
    /// Pages in the log when the pass began.
    pages: u64,
    /// How many of these pages are now in the database.
    copied: u64,
}

impl Checkpointer {
    pub(super) fn open(path: &Path, writer: &SqliteWriter) -> Result<Self, OpenError> {
        let connection = sqlite::open(path, Access::Write)?;
        connection
            .busy_timeout(READER_WAIT)
            .map_err(|source| OpenError::Sqlite {
                path: path.to_owned(),
                source,
            })?;
        Ok(Self {
            connection,
            database: Arc::clone(&writer.database),
            expected: Arc::clone(&writer.expected),
        })
    }

    /// Whether the log holds any commit; false if SQLite cannot tell. Copies no pages.
    pub(super) fn log_has_commits(&self) -> bool {
        self.pass("PRAGMA wal_checkpoint(NOOP)")
            .is_ok_and(|pass| pass.pages > 0)
    }

    fn pass(&self, mode: &'static str) -> rusqlite::Result<Pass> {
        debug_assert!(
            self.connection.is_autocommit(),
            "a checkpoint does not pin the log itself"
        );
        let number = |n: i64| u64::try_from(n).unwrap_or(0);
        self.connection.prepare_cached(mode)?.query_row([], |row| {
            Ok(Pass {
                blocked: row.get(0)?,
                pages: number(row.get(1)?),
                copied: number(row.get(2)?),
            })
        })
    }
}

const PASSIVE: &str = "PRAGMA wal_checkpoint(PASSIVE)";
/// Resets the log but keeps its blocks, so that writing it again changes no metadata of the file
/// system. Used under load.
pub(super) const RESTART: &str = "PRAGMA wal_checkpoint(RESTART)";
/// Empties the log. Used when idle, and by a manual checkpoint.
pub(super) const TRUNCATE: &str = "PRAGMA wal_checkpoint(TRUNCATE)";

/// How much a checkpoint may get in the way of writes.
#[derive(Clone, Copy, PartialEq)]
enum Priority {
    Normal,
    /// The first pass pauses between the pieces that it writes to the disk. For a manual checkpoint.
    Paced,
    /// For a checkpoint of an idle node, whose count of commits was `commits`. The last step is skipped
    /// if writes have resumed, because on a slow disk they would have to wait for three syncs.
    WhileIdle {
        commits: u64,
    },
}

/// What one checkpoint did.
struct CheckpointOutcome {
    /// Whether the log was reset.
    complete: bool,
    pages: u64,
    copied: u64,
    before: Sizes,
    after: Sizes,
    took: Duration,
    writer_waited: Duration,
}

impl CheckpointOutcome {
    fn record_duration(&self) {
        // A checkpoint of an empty log takes no time, so its duration is not recorded.
        if self.complete && self.pages > 0 {
            counters::CHECKPOINTS.observe(self.took);
        }
    }
}

impl SharedDatabase {
    /// One checkpoint, in the two steps that the module describes. `last_step` is the statement of
    /// step 2.
    fn run_checkpoint(
        &self,
        checkpointer: &Checkpointer,
        last_step: &'static str,
        priority: Priority,
    ) -> Result<CheckpointOutcome, StorageError> {
        // A checkpoint first writes to the memory-mapped index of the log. On a disk that hangs,
        // that could block the whole process, so wait for the disk here.
        durable::wait_for_disk(&checkpointer.database);
        self.applied_file.sync();
        let checkpoint = |mode| {
            checkpointer.expected.check_file()?;
            let pass = checkpointer
                .pass(mode)
                .map_err(|source| self.checkpoint_failed(source))?;
            // Check again: the pass may have raised the count of applied entries in the file's
            // header, and the check remembers the new count as its lower bound.
            checkpointer.expected.check_file().map(|()| pass)
        };
        let (began, before) = (Instant::now(), self.sizes());
        let rest_pages = REST_BYTES / self.wal_monitor.page_bytes().max(1);
        // One pass, then a sync of the database. SQLite would leave that sync to the last step,
        // during which the writer waits.
        let round = |paced| {
            let pass = checkpoint(PASSIVE)?;
            self.write_in_pieces(&checkpointer.database, paced);
            Self::sync(&checkpointer.database, &self.path);
            Ok::<_, StorageError>(pass)
        };
        let paced = priority == Priority::Paced;
        let mut pass = round(paced)?;
        let (mut left, mut paused) = (pass.pages, paced);
        while left > rest_pages {
            let next = round(false)?;
            let added = next.pages.saturating_sub(pass.copied);
            pass = next;
            // Give up if a pass does not halve the remaining pages: the writer is too fast. Allow
            // one exception after a paced pass, whose pauses gave the writer extra time.
            if added > left / 2 && !std::mem::take(&mut paused) {
                break;
            }
            left = added;
        }
        let (mut complete, mut writer_waited, mut after) = (false, Duration::ZERO, None);
        // Step 2. Skip it if the last pass left many pages uncopied: a reader of an old state
        // blocks them. Pages that were added after that pass began do not count here, so a fast
        // writer cannot prevent this step.
        if pass.pages.saturating_sub(pass.copied) <= rest_pages {
            // A snapshot or a digest pins the log for a long time, so waiting for it is useless.
            if let Some(_no_snapshot) = self.snapshots.try_write()
                && let Some(writer) = self.block_writer(priority)
            {
                let locked_at = Instant::now();
                let commits = self.wal_monitor.commits();
                let end = checkpoint(last_step)?;
                assert_invariant(
                    commits == self.wal_monitor.commits(),
                    "the writer waits for a checkpoint",
                );
                complete = !end.blocked;
                if complete {
                    self.wal_monitor.record_reset();
                    let applied = self.applied.read().last_applied;
                    self.applied_file.record_complete_database(applied);
                    pass.copied = pass.pages;
                }
                writer_waited = locked_at.elapsed();
                // Read the sizes before the next commit increases them again.
                after = Some(self.sizes());
                drop(writer);
            }
        }
        Ok(CheckpointOutcome {
            complete,
            pages: pass.pages,
            copied: pass.copied,
            before,
            after: after.unwrap_or_else(|| self.sizes()),
            took: began.elapsed(),
            writer_waited,
        })
    }

    /// Locks the writer for the last step. Returns `None` if `priority` is `WhileIdle` and there was a
    /// new commit. The count is read under the lock, so a commit that was in progress counts too.
    fn block_writer(&self, priority: Priority) -> Option<FairMutexGuard<'_, Option<SqliteWriter>>> {
        let writer = self.writer.lock();
        match priority {
            Priority::WhileIdle { commits } if commits != self.wal_monitor.commits() => None,
            _ => Some(writer),
        }
    }

    /// Checkpoints on the caller's thread if the log has reached the threshold, or half of the free
    /// space. This is for writes that `disk_reserve` kept no space for, so the disk may be nearly full.
    pub(super) fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        let free = durable::free_space(durable::parent(&self.path))?.unwrap_or(u64::MAX);
        if self.wal_monitor.bytes() >= self.threshold.min(free / 2)
            && let Some(checkpointer) = &*self.checkpointer.lock()
        {
            self.run_checkpoint(checkpointer, RESTART, Priority::Normal)?;
        }
        Ok(())
    }

    /// A manual checkpoint.
    pub(super) fn checkpoint(&self) -> Result<Checkpoint, StorageError> {
        let (began, checkpointer) = (Instant::now(), self.checkpointer.lock());
        let checkpointer = checkpointer.as_ref().ok_or(StorageError::Closed)?;
        let before = self.sizes();
        let mut outcome = self.run_until_complete(checkpointer, RESTART, Priority::Paced, began)?;
        // Truncate in a second checkpoint. Freeing the log's blocks takes tens of milliseconds, and
        // this way the writer does not also wait for many pages to be copied.
        let emptied = self.run_until_complete(checkpointer, TRUNCATE, Priority::Normal, began)?;
        outcome.after = emptied.after;
        outcome.took += emptied.took;
        outcome.record_duration();
        let totals = Checkpoint {
            wal_bytes_before: before.wal.unwrap_or(0),
            wal_bytes_after: outcome.after.wal.unwrap_or(0),
            wal_pages: outcome.pages,
            checkpointed_pages: outcome.copied,
            database_bytes_before: before.database,
            database_bytes_after: outcome.after.database,
        };
        tracing::info!(
            target: "aspen::store",
            MESSAGE_ID = events::WAL_CHECKPOINT,
            ASPEN_PAGES = totals.checkpointed_pages,
            ASPEN_WAL_BYTES = totals.wal_bytes_after,
            ASPEN_DURATION_MS = milliseconds(began.elapsed()),
            "WAL checkpoint: {} pages in {} ms, write-ahead log {} -> {} bytes, database {} -> {} bytes",
            totals.checkpointed_pages,
            began.elapsed().as_millis(),
            totals.wal_bytes_before,
            totals.wal_bytes_after,
            totals.database_bytes_before,
            totals.database_bytes_after,
        );
        Ok(totals)
    }

    /// Retries until the checkpoint is complete. Fails once [`MANUAL_WAIT`] has passed since
    /// `began`, but tries for at least [`MIN_MANUAL_WAIT`].
    fn run_until_complete(
        &self,
        checkpointer: &Checkpointer,
        last_step: &'static str,
        priority: Priority,
        began: Instant,
    ) -> Result<CheckpointOutcome, StorageError> {
        let earliest_end = Instant::now() + MIN_MANUAL_WAIT;
        loop {
            let outcome = self.run_checkpoint(checkpointer, last_step, priority)?;
            if outcome.complete {
                return Ok(outcome);
            }
            if self.wal_monitor.stopped() {
                return Err(StorageError::Closed);
            }
            if Instant::now() >= earliest_end.max(began + MANUAL_WAIT) {
                return Err(self.pinned_error());
            }
            std::thread::sleep(MANUAL_PAUSE);
        }
    }

    /// Asks the kernel to write the log to the disk from offset `from` on, and returns where
    /// the log ends. Otherwise the sync at the beginning of a checkpoint would write all of it at
    /// once, and every sync of the Raft log would have to wait for that.
    fn start_wal_writeback(&self, from: u64) -> u64 {
        let bytes = self.wal_monitor.bytes();
        // The log was reset if it is now shorter than `from`.
        let from = if from > bytes { 0 } else { from };
        let [log, ..] = names::sqlite_companions(&self.path);
        if bytes > from
            && let Ok(log) = durable::open(&log)
        {
            durable::start_writeback(&log, from, bytes - from);
        }
        bytes
    }

    /// Writes the changed pages of the database to the disk, in pieces. If `paced`, pauses after each
    /// piece for as long as that piece took.
    fn write_in_pieces(&self, database: &File, paced: bool) {
        let length = database.metadata().map_or(0, |metadata| metadata.len());
        let piece = length.div_ceil(PIECES).next_multiple_of(1 << 16);
        for at in (0..PIECES).map(|n| n * piece).take_while(|at| *at < length) {
            let began = Instant::now();
            if let Err(error) = durable::write_back_and_wait(database, at, piece) {
                Self::end_after_failed_sync(&self.path, &error);
            }
            let took = began.elapsed();
            if paced && took > EMPTY_PIECE_TIME && !self.wal_monitor.stopped() {
                std::thread::sleep(took);
            }
        }
    }

    /// The loop of the checkpointing thread; runs until it is stopped.
    pub(super) fn checkpoint_loop(&self) {
        let mut report = Report::default();
        let (mut commits, mut quiet_since) = (self.wal_monitor.commits(), Instant::now());
        let (mut retry_pause, mut written_back) = (None, 0);
        while self
            .wal_monitor
            .wait(retry_pause.unwrap_or(IDLE_POLL), retry_pause.is_some())
        {
            if self.wal_monitor.commits() != commits {
                (commits, quiet_since) = (self.wal_monitor.commits(), Instant::now());
            }
            let idle = quiet_since.elapsed() >= IDLE;
            if self.wal_monitor.bytes() < self.threshold && !idle {
                retry_pause = None;
                written_back = self.start_wal_writeback(written_back);
                continue;
            }
            let checkpointer = self.checkpointer.lock();
            let Some(checkpointer) = checkpointer.as_ref() else {
                // The file is closed. Without a pause, a long write-ahead log would end each wait at once.
                retry_pause = Some(IDLE_POLL);
                continue;
            };
            let outcome = if idle {
                self.run_checkpoint(checkpointer, TRUNCATE, Priority::WhileIdle { commits })
            } else {
                self.run_checkpoint(checkpointer, RESTART, Priority::Normal)
            };
            let (shortest, longest) = PINNED_PAUSES;
            retry_pause = match &outcome {
                Ok(outcome) if outcome.complete => None,
                _ => Some(retry_pause.map_or(shortest, |pause| longest.min(2 * pause))),
            };
            if let Ok(outcome) = &outcome {
                outcome.record_duration();
            }
            report.record(outcome, &self.path);
            report.warn_of_foreign_schema(
                schema::check(&checkpointer.connection, &self.path),
                &self.path,
            );
        }
    }
}

/// Totals of the routine checkpoints since the last report that was logged.
struct Report {
    lines: RateLimit,
    failures: RateLimit,
    count: u64,
    pages: u64,
    took: Duration,
    /// The longest wait, not the sum.
    writer_waited: Duration,
    /// Whether the warning that a reader pins the log was logged since the log was last reset.
    warned_of_reader: bool,
    /// Whether the warning about a foreign object in the schema was already logged.
    warned_of_schema: bool,
}

impl Default for Report {
    fn default() -> Self {
        Self {
            lines: RateLimit::new(REPORT_INTERVAL),
            failures: RateLimit::new(REPORT_INTERVAL),
            count: 0,
            pages: 0,
            took: Duration::ZERO,
            writer_waited: Duration::ZERO,
            warned_of_reader: false,
            warned_of_schema: false,
        }
    }
}

impl Report {
    /// Warns once, while the node still serves, that the next start will refuse the database.
    fn warn_of_foreign_schema(&mut self, checked: Result<(), OpenError>, path: &Path) {
        if let Err(error @ OpenError::Foreign { .. }) = checked
            && !std::mem::replace(&mut self.warned_of_schema, true)
        {
            tracing::warn!(
                target: "aspen::store",
                MESSAGE_ID = events::DATABASE_ALTERED,
                ASPEN_PATH = %path.display(),
                "Another program has changed the database, and the next start will fail: {error}"
            );
        }
    }

    fn record(&mut self, outcome: Result<CheckpointOutcome, StorageError>, path: &Path) {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                if self.failures.allow().is_some() {
                    tracing::warn!(
                        target: "aspen::store",
                        MESSAGE_ID = events::WAL_LARGE,
                        ASPEN_PATH = %path.display(),
                        error = &error as &dyn std::error::Error,
                        "The write-ahead log cannot be checkpointed at the moment; it grows until it can"
                    );
                }
                return;
            }
        };
        let bytes = outcome.after.wal.unwrap_or(0);
        if !outcome.complete {
            if bytes > PINNED_BYTES && !self.warned_of_reader {
                self.warned_of_reader = true;
                tracing::warn!(
                    target: "aspen::store",
                    MESSAGE_ID = events::WAL_LARGE,
                    ASPEN_PATH = %path.display(),
                    ASPEN_WAL_BYTES = bytes,
                    "The write-ahead log of {} has grown to {bytes} bytes, because something reads an old state: \
                     a snapshot, a backup, or another process (fuser -v {} names it)",
                    path.display(),
                    shell_quote::path(path)
                );
            }
            return;
        }
        self.warned_of_reader = false;
        if outcome.pages == 0 && outcome.before.wal == Some(0) {
            return;
        }
        self.count += 1;
        self.pages += outcome.copied;
        self.took += outcome.took;
        self.writer_waited = self.writer_waited.max(outcome.writer_waited);
        tracing::debug!(
            target: "aspen::store",
            "WAL checkpoint: {} pages in {} ms, write-ahead log {} -> {bytes} bytes, writers waited {} us",
            outcome.copied,
            outcome.took.as_millis(),
            outcome.before.wal.unwrap_or(0),
            outcome.writer_waited.as_micros(),
        );
        if self.lines.allow().is_some() {
            tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::WAL_CHECKPOINT,
                ASPEN_PAGES = self.pages,
                ASPEN_WAL_BYTES = bytes,
                ASPEN_DURATION_MS = milliseconds(self.took),
                "WAL checkpoint: {} {} since the last line, {} pages in {} ms, writers waited {} ms at most, \
                 write-ahead log now {bytes} bytes, database {} bytes",
                self.count,
                if self.count == 1 { "run" } else { "runs" },
                self.pages,
                self.took.as_millis(),
                self.writer_waited.as_millis(),
                outcome.after.database,
            );
            (self.count, self.pages, self.took, self.writer_waited) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests;
