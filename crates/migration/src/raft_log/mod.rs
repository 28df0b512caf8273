//! The Raft log: its entries, the vote, and the committed and purged positions, stored in a redb file.
//!
//! A change, such as an append, is an *operation*. It is queued together with a `done` callback, and
//! readers see it at once; only [`Log::meta`] reads what is durable. One writer takes the queued
//! operations as a group, makes them durable with one fdatasync, and calls their callbacks. Small appends
//! go into a write-ahead log (WAL), which is faster to sync, and are *flushed* into redb later.
//! Everything else goes into redb directly. The bounds, the vote and the newest entries are also kept in
//! memory.
//!
//! - `queue`: the operations that wait for the writer.
//! - `group_commit`: the writer, which has its own thread. In a simulation, the [`Disk`] calls it
//!   instead.
//! - `wal`: the WAL's format, and its recovery after a crash.
//! - `wal_flusher`: creates the WAL and flushes it in the background, and purges entries.
//! - `file`, `tables`: the redb file and its tables.
//! - `redb_backend`: the I/O below redb, which waits for space on a full disk.
//! - `recent_entries`: the bounds and the newest entries, in memory.
//! - `entry_sizes`: estimates how many bytes the newest entries take.
//! - `inspect`: the quick checks when the file is opened.
//! - `scrub`: checks the whole file while it is in use.
//! - `disk_interface`: lets tests replace the disk.
//! - `work`: the counters that reveal a stalled disk.
//! - `error`: the log's errors.
//!
//! Invariants:
//!
//! - `done` is called once for every operation, with `Ok` only when the operation is durable. The
//!   calls come in the order of the operations, except for purges, for operations that are refused
//!   at once, and after the log has failed.
//! - An operation becomes durable as a whole, and never before an earlier one. The exception is a
//!   purge: later operations may overtake it, and a long one becomes durable in pieces. Each piece
//!   also saves the purged position, so the file always has every entry after that position.
//! - A read returns consecutive entries, as they were at one moment between the call and its
//!   return.
//!
//! What may fail, and what then holds:
//!
//! - The process is killed, or power is lost: redb opens at its last commit. That commit and the
//!   complete records of the WAL hold every operation whose `done` got `Ok`.
//! - The disk is full: operations wait until there is space or the log is closed; [`Log::stalled`]
//!   says why. New writes are refused long before that (`store::disk_reserve`).
//! - Any other error is final: all waiting and all later operations fail with it, because the state
//!   of the disk after a failed fsync is unknown. Reads continue where possible.
//! - The file is corrupt, is not a Raft log, or has an older format: opening fails with an error
//!   that names the file. The file is never treated as an empty log.

mod disk_interface;
mod entry_sizes;
mod error;
mod file;
mod group_commit;
mod inspect;
mod queue;
mod recent_entries;
mod redb_backend;
mod scrub;
mod tables;
#[cfg(test)]
mod tests;
mod wal;
mod wal_flusher;
pub mod work;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

use self::disk_interface::FileSystem;
pub use self::disk_interface::{Disk, DiskFile, ManualWriter};
use self::entry_sizes::EntrySizes;
pub use self::error::LogError;
use self::file::LogFile;
use self::group_commit::QueueWriter;
pub use self::inspect::entries_in_wal;
use self::queue::{LogChange, QueuedLog, WriteQueue};
use self::recent_entries::{Encoded, Purge, RECENT_BYTES, RecentEntries, size_in_file};
use crate::raft_log::work::Work;
use aspen_base::model::entry::{Entry, VOTE, Vote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::assert_may_wait;
use aspen_base::os::threads;

/// While a caller waits for a metadata record to become durable, it checks at this interval whether
/// the disk is full.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Called once, when an operation is durable or has failed for good. It must be quick: it runs on
/// the thread that writes, or on the caller's if the operation is refused at once.
pub type Done = Box<dyn FnOnce(std::io::Result<()>) + Send>;

/// Where the log begins and ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The last entry that was purged.
    pub last_purged: Option<LogId>,
    /// The last entry in the log, or else `last_purged`.
    pub last: Option<LogId>,
}

/// An open log; a cheap handle that may be cloned. Operations are executed in the order in which
/// they were queued, many in one transaction.
///
/// The last handle that is dropped closes the log as [`close`](Self::close) does, but reports no
/// error.
#[derive(Clone)]
pub struct Log(Arc<OpenLog>);

struct OpenLog {
    queue: Arc<WriteQueue>,
    mode: WriterMode,
}

/// How the writer is driven.
enum WriterMode {
    /// A thread; `None` once closed.
    Thread(Mutex<Option<JoinHandle<Result<(), LogError>>>>),
    /// No thread: a simulated disk decides when to write, and does so through a `ManualWriter`.
    Manual(Arc<dyn Disk>, Box<Mutex<QueueWriter>>),
}

impl Log {
    /// Opens the log at `path`. If there is none, creates an empty log whose first entry will follow
    /// `begins_after`. A log that was not closed is repaired first, which reads the whole file unless the
    /// log is long (see `file`).
    ///
    /// # Errors
    /// When the file cannot be made or opened, is in an older format, is no log, or shows corruption at
    /// its ends or in a sample; or when a WAL that it needs is missing or corrupt.
    pub fn open(path: &Path, begins_after: Option<LogId>) -> Result<Self, LogError> {
        Self::open_with(path, begins_after, RECENT_BYTES, Arc::new(FileSystem))
    }

    fn open_with(
        path: &Path,
        begins_after: Option<LogId>,
        recent_bytes: u64,
        disk: Arc<dyn Disk>,
    ) -> Result<Self, LogError> {
        let (file, summary) = LogFile::open(path, begins_after, disk.as_ref())?;
        let recent = RecentEntries::new(summary.bounds, summary.begin, summary.bytes, recent_bytes);
        let queue = WriteQueue::new(file, recent, summary.vote, summary.committed);
        let queue = Arc::new(queue);
        let writer = QueueWriter::new(Arc::clone(&queue), disk);
        let thread = threads::start("raft-log", move || writer.run())
            .map_err(std::io::Error::from)
            .map_err(|error| LogError::of("start the writer of", path, error.into()))?;
        Ok(Self(Arc::new(OpenLog {
            queue,
            mode: WriterMode::Thread(Mutex::new(Some(thread))),
        })))
    }

    /// Like [`Self::open`], but without a writer thread: `disk` decides where the log is written, and
    /// when.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        begins_after: Option<LogId>,
    ) -> Result<Self, LogError> {
        let (file, summary) = LogFile::open(path, begins_after, disk.as_ref())?;
        let recent = RecentEntries::new(summary.bounds, summary.begin, summary.bytes, RECENT_BYTES);
        let queue = WriteQueue::new(file, recent, summary.vote, summary.committed);
        let queue = Arc::new(queue);
        let writer = QueueWriter::new(Arc::clone(&queue), Arc::clone(&disk));
        let writer = Box::new(Mutex::new(writer));
        Ok(Self(Arc::new(OpenLog {
            queue,
            mode: WriterMode::Manual(disk, writer),
        })))
    }

    /// See [`WriteQueue::enqueue`].
    fn enqueue(
        &self,
        done: Done,
        change: impl FnOnce(&mut QueuedLog) -> Result<LogChange, LogError>,
    ) {
        self.queue().enqueue(done, change);
        if let WriterMode::Manual(disk, _) = &self.0.mode {
            disk.on_queued(ManualWriter(Arc::downgrade(&self.0)));
        }
    }

    pub fn path(&self) -> &Path {
        &self.queue().file.path
    }

    /// The bounds of the log, with all queued operations included.
    #[must_use]
    pub fn bounds(&self) -> Bounds {
        self.queue().state().recent.bounds
    }

    /// The last vote that was queued for saving.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.queue().state().vote
    }

    /// The last committed position that was queued for saving.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.queue().state().committed
    }

    /// Saves the vote, and calls `done` when it is durable.
    pub fn save_vote(&self, vote: Vote, done: Done) {
        let encoded = vote.encode().map_err(|source| self.record_error(source));
        self.enqueue(done, |state| {
            let value = encoded?;
            state.vote = Some(vote);
            let name = VOTE.to_owned();
            Ok(LogChange::Meta { name, value })
        });
    }

    /// Saves the committed position together with one of the next durable operations, at the latest
    /// when the log is closed.
    pub fn save_committed(&self, committed: Option<LogId>) {
        self.queue().state().committed = committed;
    }

    /// Appends `entries`. They can be read at once; `done` is called when they are durable. They
    /// must continue where the log ends. Otherwise `done` gets an `InvalidInput` error, and nothing
    /// is appended. A log that is empty and was never purged accepts any first index, but it can be
    /// opened again only if that index is 0 or the gap before it was purged.
    pub fn append(&self, entries: Vec<Entry>, done: Done) {
        let encoded = self.encode(&entries);
        self.enqueue(done, |state| {
            let encoded = encoded?;
            let Some(first) = entries.first().map(|entry| entry.log_id.index) else {
                return Ok(LogChange::Nothing);
            };
            let expected = state.recent.next().unwrap_or(first);
            let mut indexed = entries.iter().zip(expected..);
            if let Some((entry, expected)) = indexed.find(|(e, at)| e.log_id.index != *at) {
                let path = self.queue().file.path.clone();
                let found = entry.log_id.index;
                return Err(LogError::Order {
                    path,
                    expected,
                    found,
                });
            }
            let operation = state.next_operation();
            for (entry, bytes) in entries.iter().zip(&encoded) {
                state
                    .recent
                    .push(entry.log_id, Arc::clone(bytes), operation);
            }
            Ok(LogChange::Append {
                first,
                entries: encoded,
            })
        });
    }

    fn encode(&self, entries: &[Entry]) -> Result<Vec<Encoded>, LogError> {
        let encoded = entries.iter().map(|entry| entry.encode().map(Into::into));
        encoded
            .collect::<Result<_, _>>()
            .map_err(|source| self.record_error(source))
    }

    /// Removes the entries after `last`, which must be in the log; `None` removes all.
    pub fn truncate_after(&self, last: Option<LogId>, done: Done) {
        self.enqueue(done, |state| {
            let from = state.recent.truncate(last);
            Ok(from.map_or(LogChange::Nothing, |from| LogChange::Truncate { from }))
        });
    }

    /// Removes the entries up to `upto`, inclusive; they need not exist.
    pub fn purge(&self, upto: LogId, done: Done) {
        self.enqueue(done, |state| {
            Ok(match state.recent.purge(upto) {
                Purge::Nothing => LogChange::Nothing,
                Purge::Oldest => LogChange::Purge { upto },
                Purge::Everything => LogChange::Clear { upto },
            })
        });
    }

    /// Reads the entries in `range` that the log holds, in order and without a gap: up to about
    /// `max_bytes`, but at least one if there is one. Purged entries are skipped. Blocks on the
    /// disk only for entries that are no longer in memory.
    ///
    /// # Errors
    /// When the file cannot be read or an entry is corrupt.
    pub fn read(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let (from, encoded) = self.read_encoded(range, max_bytes)?;
        self.decode(from, &encoded)
    }

    /// Reads all entries in `range` that the log holds. Returns `None` unless they are all in
    /// memory and have no more than `max_bytes` bytes together. Never waits for the disk.
    #[must_use]
    pub fn read_recent(
        &self,
        range: &Range<u64>,
        max_bytes: u64,
    ) -> Option<Result<Vec<Entry>, LogError>> {
        let (from, encoded) = self.queue().state().recent.read_all(range, max_bytes)?;
        Some(self.decode(from, &encoded))
    }

    fn decode(&self, from: u64, encoded: &[Encoded]) -> Result<Vec<Entry>, LogError> {
        let entries = encoded.iter().zip(from..);
        entries
            .map(|(bytes, index)| tables::decode(&self.queue().file.path, index, bytes))
            .collect()
    }

    /// As [`Self::read`], but returns the index of the first entry and the encoded entries.
    fn read_encoded(
        &self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<(u64, Vec<Encoded>), LogError> {
        let file = &self.queue().file;
        'again: loop {
            let (mut entries, mut taken) = (Vec::<Encoded>::new(), 0);
            let mut state = self.queue().state();
            let Range { start, end } = state.recent.within(&range);
            let truncations = state.recent.truncations;
            let mut next = start;
            while next < end && taken < max_bytes.max(1) {
                let (left, at_least_one) = (max_bytes.saturating_sub(taken), entries.is_empty());
                let first_in_memory = state.recent.first_in_memory;
                if next >= first_in_memory {
                    entries.extend(state.recent.collect(next..end, left, at_least_one));
                    break;
                }
                // Release the lock, so that other threads continue during the disk read.
                drop(state);
                let read = file.read(next, end.min(first_in_memory), left, at_least_one);
                state = self.queue().state();
                // A truncation or a purge during the disk read may have removed these entries.
                if state.recent.truncations != truncations || state.recent.begin > start {
                    continue 'again;
                }
                let read = read.inspect_err(|error| {
                    if matches!(error, LogError::Corrupt { .. }) {
                        file.corruption.get_or_init(|| error.clone());
                    }
                })?;
                if read.entries.is_empty() && !read.reached_limit {
                    return Err(error::missing(&file.path, next));
                }
                next += read.entries.len() as u64;
                taken += read.bytes;
                entries.extend(read.entries);
                if read.reached_limit {
                    break;
                }
            }
            return Ok((start, entries));
        }
    }

    /// The corruption that a read of entries has met, if any.
    pub fn corruption(&self) -> Option<LogError> {
        self.queue().file.corruption.get().cloned()
    }

    /// Reads a metadata record other than Raft's own, such as the node's identity. This reads the file,
    /// so it does not see a change that is only queued.
    pub fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, LogError> {
        let file = &self.queue().file;
        file.meta(name)
            .map_err(|error| LogError::of("read", &file.path, error))
    }

    /// Sets a metadata record, and blocks until it is durable.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn set_meta(&self, name: &str, value: &[u8]) -> Result<(), LogError> {
        self.set_meta_unless(name, value, || false).map(drop)
    }

    /// Like [`Self::set_meta`], but returns false instead of waiting on a full disk. The record stays
    /// queued, and is set once there is space.
    pub fn set_meta_if_space(&self, name: &str, value: &[u8]) -> Result<bool, LogError> {
        self.set_meta_unless(name, value, || self.stalled().is_some())
    }

    fn set_meta_unless(
        &self,
        name: &str,
        value: &[u8],
        should_give_up: impl Fn() -> bool,
    ) -> Result<bool, LogError> {
        assert_may_wait();
        let (sender, receiver) = mpsc::channel();
        let done: Done = Box::new(move |result| drop(sender.send(result)));
        self.save_meta(name, value, done);
        self.0.write_all();
        let result = loop {
            match receiver.recv_timeout(SPACE_POLL_INTERVAL) {
                Ok(result) => break result,
                Err(RecvTimeoutError::Disconnected) => break Err(LogError::Closed.into()),
                Err(RecvTimeoutError::Timeout) if should_give_up() => return Ok(false),
                Err(RecvTimeoutError::Timeout) => {}
            }
        };
        let path = &self.queue().file.path;
        match result.map_err(|error| error.downcast::<LogError>()) {
            Ok(()) => Ok(true),
            Err(Ok(error)) => Err(error),
            Err(Err(error)) => Err(LogError::of("write to", path, error.into())),
        }
    }

    /// Queues a metadata record for saving, and calls `done` when it is durable.
    pub fn save_meta(&self, name: &str, value: &[u8], done: Done) {
        let (name, value) = (name.to_owned(), value.to_vec());
        self.enqueue(done, |_| Ok(LogChange::Meta { name, value }));
    }

    /// How many operations were queued, and how many of them are durable. A long purge counts as
    /// durable before it is complete.
    #[must_use]
    pub fn work(&self) -> Work {
        self.queue().work()
    }

    pub fn is_closing(&self) -> bool {
        self.queue().state().closing
    }

    /// How many syncs of the log's file and its WAL have begun.
    pub fn syncs(&self) -> u64 {
        self.queue().file.syncs.load(Ordering::Relaxed)
    }

    /// Why writes are stalled, if they are: the disk is full, and the log retries.
    #[must_use]
    pub fn stalled(&self) -> Option<String> {
        self.queue().file.enospc_retry.reason()
    }

    /// The index at which the last `bytes` bytes of the log begin, approximately.
    #[must_use]
    pub fn index_for_last(&self, bytes: u64) -> u64 {
        self.queue().state().recent.index_for_last(bytes)
    }

    /// Measures the entries that the file had when it was opened, to make [`Self::index_for_last`]
    /// accurate. Until then, those entries are assumed to have equal sizes. Measuring reads them all,
    /// which is why opening does not do it.
    pub fn measure_entries(&self) -> Result<(), LogError> {
        const READ_BYTES: u64 = 1 << 20;
        let mut measured = EntrySizes::new(0..0, 0);
        let mut truncations = self.queue().state().recent.truncations;
        loop {
            let mut state = self.queue().state();
            let recent = &mut state.recent;
            if !recent.has_assumed_sizes() {
                return Ok(());
            }
            if recent.truncations != truncations {
                truncations = recent.truncations;
                measured = EntrySizes::new(0..0, 0);
            }
            measured.purge(recent.begin);
            if measured.next() >= recent.first_in_memory {
                recent.set_sizes(measured);
                return Ok(());
            }
            drop(state);
            let (first, entries) = self.read_encoded(measured.next()..u64::MAX, READ_BYTES)?;
            if first > measured.next() {
                // A concurrent purge has removed the entries that were to be measured next.
                measured.purge(first);
            }
            for entry in entries {
                measured.push(size_in_file(entry.len()));
            }
        }
    }

    /// The disk usage of the log and its WAL, in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.queue().file.bytes()
    }

    /// Tells the log how many bytes of the disk it may take. A purge shrinks a file that is far larger.
    pub fn set_budget(&self, bytes: u64) {
        self.queue().file.budget.store(bytes, Ordering::Relaxed);
    }

    /// Finishes the queued operations, saves the committed position and closes the file. Later
    /// operations fail. Writes no longer wait for space on a full disk. A second call does nothing.
    ///
    /// # Errors
    /// When the file cannot be written; nothing durable is lost by it.
    pub fn close(&self) -> Result<(), LogError> {
        self.0.close()
    }

    fn queue(&self) -> &Arc<WriteQueue> {
        &self.0.queue
    }

    fn record_error(&self, source: aspen_base::model::raft_metadata::RecordError) -> LogError {
        LogError::Record {
            path: self.queue().file.path.clone(),
            source: Arc::new(source),
        }
    }
}

impl OpenLog {
    fn close(&self) -> Result<(), LogError> {
        self.queue.begin_closing();
        match &self.mode {
            WriterMode::Thread(thread) => {
                let thread = thread.lock().take();
                match thread {
                    // A `done` callback may drop the last handle on the writer's own thread, which cannot
                    // join itself.
                    Some(thread) if thread.thread().id() != std::thread::current().id() => {
                        thread.join().unwrap_or(Err(LogError::Closed))
                    }
                    _ => Ok(()),
                }
            }
            WriterMode::Manual(_, writer) => {
                self.write_all();
                writer.lock().close()
            }
        }
    }

    /// Writes all queued operations, unless the log has a writer thread.
    fn write_all(&self) {
        while self.write_group() {}
    }

    /// See [`ManualWriter::write`]. Does nothing and returns false if the log has a writer thread.
    fn write_group(&self) -> bool {
        match &self.mode {
            WriterMode::Thread(_) => false,
            WriterMode::Manual(_, writer) => writer.lock().write_group(),
        }
    }
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        let _ = self.close();
    }
}
