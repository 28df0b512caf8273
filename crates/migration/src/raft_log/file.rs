//! The log's file: two tables in redb, format v3.
//!
//! Every transaction is durable when it is committed. Normally a commit has one phase, so one fdatasync,
//! and does not save the state of the page allocator. The price is that redb must read the whole file
//! at a start after a kill, which takes 0.2 to 0.5 s per 300 MB. Once the log is [long](LONG_BYTES),
//! each commit saves that state with a second fdatasync, and such a start reads next to nothing.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{FairMutex, Mutex, RwLock};
use redb::{Builder, Database, ReadableDatabase as _, ReadableTable as _, StorageBackend, Table};

use super::LogError;
use super::disk_interface::{Disk, DiskFile, FileSystem};
use super::error::{cannot_open, corrupt, missing};
use super::inspect::{LogSummary, summarize};
use super::recent_entries::Encoded;
use super::redb_backend::Backend;
use super::tables::{ENTRIES, META, MetaTable};
use super::wal::{self, Unflushed};
use crate::redb::cursor::BytesSink;
use crate::redb::locked_file::LockedFile;
use crate::redb::open::{self, Opened, contained};
use crate::redb::pinned::PinnedCommit;
use crate::redb::tables::{RAFT_LOG, RAFT_META};
use aspen_base::fs::enospc_retry::EnospcRetry;
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::fs::{durable, names};
use aspen_base::model::entry::{COMMITTED, LAST_PURGED, VOTE, Vote};
use aspen_base::model::raft_metadata::{self, LogId};
use aspen_base::os::blocking_pool::assert_may_wait;
use aspen_base::os::threads;

/// Memory for cached pages: enough for the pages that a large transaction changes, and for the
/// inner pages of the B-tree. Recent entries have a cache of their own. redb's default is 1 GiB.
const CACHE_BYTES: usize = 16 << 20;

/// Above this many bytes a log is *long*: its commits save the allocator's state, so that no start has to
/// read the whole file. The default `raft.log_keep` stays below this limit. The limit is lower in unit
/// tests, so that they reach it with little data.
pub(super) const LONG_BYTES: u64 = if cfg!(test) { 2 << 20 } else { 352 << 20 };

/// A file is oversized if it has this many times the size of a long log, or of what the disk has room for.
/// redb would never give that space back, so a purge replaces the file with a copy.
const OVERSIZE: u64 = 3;

/// A deletion in redb rewrites the page of 4 KiB where it ends, and may merge that page with the next.
const REWRITTEN_BYTES: u64 = 16 << 10;

/// The open file.
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    pub(super) enospc_retry: Arc<EnospcRetry>,
    /// `None` once closed.
    database: RwLock<Option<Attached>>,
    /// Held during a write transaction.
    writing: FairMutex<()>,
    /// While a write transaction is open, the last commit before it. Reads use this commit, so that they
    /// never wait for a write.
    before_write: Mutex<Option<Arc<PinnedCommit>>>,
    /// The first corruption that a read has met.
    pub(super) corruption: OnceLock<LogError>,
    /// See [`Log::corrupt_up_to`](super::Log::corrupt_up_to).
    pub(super) corrupt_up_to: Mutex<Option<u64>>,
    /// Whether an attempt to purge by copying has failed. Another attempt would probably fail too.
    has_failed_copy: AtomicBool,
    /// The bytes of entries for which the disk has room.
    pub(super) budget: AtomicU64,
    /// How often the file and its WAL were synced.
    pub(super) syncs: Arc<AtomicU64>,
}

/// An open redb database, and the backend through which reads fetch its pages to verify their checksums.
struct Attached {
    opened: Opened,
    pages: Weak<dyn StorageBackend>,
}

impl Attached {
    fn open(
        file: File,
        disk: &dyn Disk,
        enospc_retry: &Arc<EnospcRetry>,
        syncs: &Arc<AtomicU64>,
    ) -> Result<Self, redb::Error> {
        let file: Arc<dyn StorageBackend> =
            disk.attach(DiskFile::Log, LockedFile::new(file)?).into();
        let pages = Arc::downgrade(&file);
        let backend = Backend {
            file,
            enospc_retry: Arc::clone(enospc_retry),
            syncs: Arc::clone(syncs),
        };
        let opened = open::open(backend, CACHE_BYTES)?;
        Ok(Self { opened, pages })
    }

    /// Pins the last commit for reading. The caller holds `before_write`, and no write transaction is
    /// open.
    fn pin(&self) -> Result<Arc<PinnedCommit>, redb::Error> {
        let file = self.pages.upgrade().ok_or(redb::Error::DatabaseClosed)?;
        let length = file.len()?;
        let pages = Arc::new(move |at, page: &mut [u8]| Ok(file.read(at, page)?));
        PinnedCommit::new(&self.opened, pages, length).map(Arc::new)
    }
}

/// Entries that were read.
#[derive(Default)]
pub(super) struct ReadEntries {
    pub(super) entries: Vec<Encoded>,
    pub(super) bytes: u64,
    /// Whether the read reached the byte limit.
    pub(super) reached_limit: bool,
}

/// The tables of a write transaction.
pub(super) struct Tables<'t> {
    pub(super) entries: Table<'t, u64, &'static [u8]>,
    pub(super) meta: MetaTable<'t>,
}

impl LogFile {
    /// Opens or creates the file at `path` on `disk`, and flushes the records of its WAL.
    /// `begins_after` is used only if the file is created.
    pub(super) fn open(
        path: &Path,
        begins_after: Option<LogId>,
        disk: &dyn Disk,
    ) -> Result<(Self, LogSummary), LogError> {
        // The previous process may have died in a failed sync. The page cache may then hold a flush
        // of the WAL that never reached the disk, and this start would remove a WAL that is still
        // needed. So read the file from the disk.
        if allocated_bytes(path) > LONG_BYTES {
            durable::drop_page_cache(path);
        } else {
            durable::reload_page_cache(path);
        }
        let existing = durable::open_to_write(path);
        let file = match existing {
            Err(error) if error.kind() == io::ErrorKind::NotFound => create(path, begins_after)?,
            other => other.map_err(|error| cannot_open(path, error.into()))?,
        };
        // Refuse an empty file: redb would silently create a new database in it.
        if file.metadata().is_ok_and(|metadata| metadata.len() == 0) {
            return Err(corrupt(path, "it is empty".into()));
        }
        let (enospc_retry, syncs) = (
            Arc::new(EnospcRetry::for_log()),
            Arc::<AtomicU64>::default(),
        );
        let database = Attached::open(file, disk, &enospc_retry, &syncs);
        let database = database.map_err(|error| match error {
            redb::Error::UpgradeRequired(version) => LogError::Old {
                path: path.to_owned(),
                version,
            },
            // Opening writes to the file. A full disk is no sign of corruption.
            redb::Error::Io(reason) if durable::is_full(&reason) => {
                LogError::of("write", path, reason.into())
            }
            error => cannot_open(path, error),
        })?;
        let mut summary = summarize(path, &database.opened)?;
        if let Some(mark) = summary.mark.take() {
            let unflushed = wal::unflushed(path, disk, &mark, summary.bounds.last)?;
            let flushed = contained(|| flush_wal(&database.opened, &unflushed));
            flushed.map_err(|error| LogError::of("write to", path, error))?;
            summary = summarize(path, &database.opened)?;
        } else {
            let flushed_id = summary.last_flushed_wal_id.as_deref();
            wal::require_flushed(path, summary.bounds.last, flushed_id)?;
        }
        // The log's file has no WAL mark now: it holds the whole log, and the WAL is not needed.
        durable::remove_spare(&names::raft_log_wal(path))?;
        durable::watch(path)?;
        let file = Self {
            path: path.to_owned(),
            enospc_retry,
            database: RwLock::new(Some(database)),
            writing: FairMutex::default(),
            before_write: Mutex::default(),
            corruption: OnceLock::new(),
            corrupt_up_to: Mutex::default(),
            has_failed_copy: AtomicBool::new(false),
            budget: AtomicU64::new(u64::MAX),
            syncs,
        };
        Ok((file, summary))
    }

    /// Does `work` in one transaction, durable when this returns. `is_long` says whether the log has more
    /// than [`LONG_BYTES`].
    pub(super) fn write<T>(
        &self,
        is_long: bool,
        work: impl FnOnce(&mut Tables<'_>) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        let _writing = self.writing.lock();
        let written = self.with_database(|database| {
            let mut before_write = self.before_write.lock();
            *before_write = Some(database.pin()?);
            drop(before_write);
            let mut transaction = database.opened.begin_write()?;
            transaction.set_quick_repair(is_long);
            let result = work(&mut Tables {
                entries: transaction.open_table(ENTRIES)?,
                meta: transaction.open_table(META)?,
            })?;
            transaction.commit()?;
            Ok(result)
        });
        // After a failed commit, the file's header may describe pages that were never written. So reads
        // then keep using the commit in `before_write`.
        if written.is_ok() {
            *self.before_write.lock() = None;
        }
        written
    }

    /// Passes the rows of `table` to `sink`, starting at the key `first`. Verifies the checksum of each
    /// page.
    fn scan(&self, table: &str, first: &[u8], sink: BytesSink<'_, ()>) -> Result<(), LogError> {
        let scanned = self.with_database(|database| {
            let before_write = self.before_write.lock();
            let commit = before_write.clone().map_or_else(|| database.pin(), Ok)?;
            drop(before_write);
            commit.scan(table, first, sink)
        });
        scanned.map_err(|error| match error {
            redb::Error::Corrupted(what) => corrupt(&self.path, what),
            error => LogError::of("read", &self.path, error),
        })
    }

    /// Reads the entries from `from` up to `to`, exclusive, or up to the first missing entry. Returns as
    /// many as fit into `max_bytes` bytes, and at least one if `at_least_one`. Verifies the checksum of
    /// each page.
    pub(super) fn read(
        &self,
        from: u64,
        to: u64,
        max_bytes: u64,
        at_least_one: bool,
    ) -> Result<ReadEntries, LogError> {
        let mut read = ReadEntries::default();
        let mut take = |index: &[u8], bytes: &[u8]| {
            let expected = from + read.entries.len() as u64;
            if index != expected.to_le_bytes() {
                return ControlFlow::Break(());
            }
            read.reached_limit = read.bytes + bytes.len() as u64 > max_bytes;
            if read.reached_limit && !(at_least_one && read.entries.is_empty()) {
                return ControlFlow::Break(());
            }
            read.bytes += bytes.len() as u64;
            read.entries.push(bytes.into());
            if expected + 1 < to {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        self.scan(RAFT_LOG, &from.to_le_bytes(), &mut take)?;
        Ok(read)
    }

    /// Reads all metadata records. Verifies the checksum of each page.
    pub(super) fn records(&self) -> Result<Vec<(String, Vec<u8>)>, LogError> {
        let mut records = Vec::new();
        self.scan(RAFT_META, b"", &mut |name, value| {
            records.push((String::from_utf8_lossy(name).into_owned(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        Ok(records)
    }

    /// Whether the pages that a deletion up to `upto` rewrites are intact. redb does not verify them, and
    /// would give a corrupt entry a valid checksum.
    pub(super) fn is_intact_after(&self, upto: LogId) -> bool {
        self.read(upto.index + 1, u64::MAX, REWRITTEN_BYTES, true)
            .is_ok()
    }

    /// A purge should copy the file if at most so many bytes of entries stay. `None` unless the file is
    /// oversized, and no copy has failed before.
    pub(super) fn copy_pays_up_to(&self) -> Option<u64> {
        let allocated = allocated_bytes(&self.path);
        let budget = self.budget.load(Ordering::Relaxed);
        if allocated / OVERSIZE <= LONG_BYTES.min(budget)
            || self.has_failed_copy.load(Ordering::Relaxed)
        {
            return None;
        }
        let free = durable::free_space(durable::parent(&self.path)).ok()??;
        Some(LONG_BYTES.min(allocated.min(free) / OVERSIZE))
    }

    /// Purges the entries up to `upto` by replacing the file with a copy of the later entries. Unlike a
    /// deletion in redb, this reads none of the purged pages, so it works even if they are many or
    /// corrupt. Returns false, and changes nothing, if the copy cannot be made.
    pub(super) fn replace_with_entries_after(&self, upto: LogId) -> Result<bool, LogError> {
        let _writing = self.writing.lock();
        let temporary = names::temporary(&self.path);
        let copy = build(&temporary, |tables| self.copy_after(upto, tables));
        let copy = copy.and_then(|file| {
            Attached::open(file, &FileSystem, &self.enospc_retry, &self.syncs)
                .map_err(|error| cannot_open(&temporary, error))
        });
        let old = durable::open(&self.path).and_then(ExaminedFile::new);
        let (Ok(copy), Ok(old)) = (copy, old) else {
            let _ = durable::remove(&temporary);
            self.has_failed_copy.store(true, Ordering::Relaxed);
            return Ok(false);
        };
        if !old.replace_and_unlink(&self.path, &temporary)? {
            return Ok(false);
        }
        let former = self.database.write().replace(copy);
        durable::fsync_parent(&self.path)?;
        // Freeing the blocks of a large file takes a while, so another thread closes the old file. If
        // that thread cannot be started, the file is closed here.
        let _ = threads::start("raft-log-free", move || drop((former, old)));
        Ok(true)
    }

    fn copy_after(&self, upto: LogId, to: &mut Tables<'_>) -> Result<(), redb::Error> {
        let unreadable = |error| redb::Error::Backend(Box::new(error));
        for (name, value) in self.records().map_err(unreadable)? {
            to.meta.insert(name.as_str(), value.as_slice())?;
        }
        save_position(&mut to.meta, LAST_PURGED, upto)?;
        let last = self.with_database(|database| {
            let entries = database.opened.begin_read()?.open_table(ENTRIES)?;
            Ok(entries.last()?.map_or(0, |(index, _)| index.value()))
        })?;
        let mut next = upto.index + 1;
        while next <= last {
            let read = self.read(next, last + 1, CACHE_BYTES as u64 / 4, true);
            let entries = read.map_err(unreadable)?.entries;
            if entries.is_empty() {
                return Err(unreadable(missing(&self.path, next)));
            }
            for entry in entries {
                to.entries.insert(next, &*entry)?;
                next += 1;
            }
        }
        Ok(())
    }

    /// Reads a metadata record.
    pub(super) fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, redb::Error> {
        self.with_database(|database| {
            // `table` must live until the value is copied: it keeps the read transaction open, and
            // the value does not. Once the transaction ends, the writer may free the value's page.
            let table = database.opened.begin_read()?.open_table(META)?;
            let bytes = table.get(name)?;
            Ok(bytes.map(|bytes| bytes.value().to_vec()))
        })
    }

    /// Runs `work` on the open database. A panic of redb becomes an error.
    fn with_database<T>(
        &self,
        work: impl FnOnce(&Attached) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        assert_may_wait();
        let database = self.database.read();
        let database = database.as_ref().ok_or(redb::Error::DatabaseClosed)?;
        contained(|| work(database))
    }

    /// Closes the file so that the next open has nothing to repair.
    pub(super) fn close(&self) -> Result<(), redb::Error> {
        let database = self.database.write().take();
        *self.before_write.lock() = None;
        database.map_or(Ok(()), |it| it.opened.close())
    }

    /// The disk usage of the file and its WAL, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        allocated_bytes(&self.path) + allocated_bytes(&names::raft_log_wal(&self.path))
    }
}

fn allocated_bytes(path: &Path) -> u64 {
    // If `stat` fails on a file, the next write reports the error.
    durable::metadata(path).map_or(0, |metadata| metadata.blocks() * 512)
}

/// Writes the WAL's content into the file, which then holds the whole log.
fn flush_wal(database: &Database, unflushed: &Unflushed) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    let mut entries = transaction.open_table(ENTRIES)?;
    let mut meta = transaction.open_table(META)?;
    for (index, entry) in &unflushed.entries {
        entries.insert(index, &**entry)?;
    }
    if let Some(committed) = unflushed.committed {
        save_committed(&mut meta, committed)?;
    }
    wal::retire(&mut meta)?;
    drop((entries, meta));
    Ok(transaction.commit()?)
}

pub(super) fn save_committed(
    meta: &mut MetaTable<'_>,
    committed: Option<LogId>,
) -> Result<(), redb::Error> {
    match committed {
        Some(position) => save_position(meta, COMMITTED, position),
        None => {
            meta.remove(COMMITTED)?;
            Ok(())
        }
    }
}

pub(super) fn save_position(
    meta: &mut MetaTable<'_>,
    name: &'static str,
    position: LogId,
) -> Result<(), redb::Error> {
    let bytes = raft_metadata::encode_position(name, position)
        .map_err(|error| redb::Error::Backend(Box::new(error)))?;
    meta.insert(name, bytes.as_slice())?;
    Ok(())
}

/// Saves a vote for the leader that wrote the entry at `position`. Without this vote, a new log
/// would begin in term 0. The node could then become leader in a term that is older than the
/// entries it has applied, and its first new entry would be ordered before those entries.
fn save_term(meta: &mut MetaTable<'_>, position: LogId) -> Result<(), redb::Error> {
    // The vote is not committed, so that a new election is needed. Otherwise a single node would go
    // on leading in that term, and its new entries could get the same log ids as entries of the
    // lost log that this log replaces.
    let vote = Vote {
        term: position.term,
        node_id: position.node_id,
        committed: false,
    };
    let bytes = vote
        .encode()
        .map_err(|error| redb::Error::Backend(Box::new(error)))?;
    meta.insert(VOTE, bytes.as_slice())?;
    Ok(())
}

/// Creates an empty log whose first entry will follow `begins_after`. The file gets its final name
/// once it is complete and durable.
fn create(path: &Path, begins_after: Option<LogId>) -> Result<File, LogError> {
    let temporary = names::temporary(path);
    let made = build(&temporary, |tables| {
        if let Some(position) = begins_after {
            save_position(&mut tables.meta, LAST_PURGED, position)?;
            save_term(&mut tables.meta, position)?;
        }
        Ok(())
    });
    let published = made.and_then(|file| {
        durable::rename_new(&temporary, path)?;
        durable::fsync_parent(path)?;
        Ok(file)
    });
    if published.is_err() {
        // The original error matters more than an error of the clean-up.
        let _ = durable::remove(&temporary);
    }
    published
}

/// Makes a durable, closed log at `temporary`, with the content that `fill` gives it.
fn build(
    temporary: &Path,
    fill: impl FnOnce(&mut Tables<'_>) -> Result<(), redb::Error>,
) -> Result<File, LogError> {
    durable::remove(temporary)?;
    let file = durable::create_new(temporary)?;
    let made = contained(|| {
        let backend = LockedFile::new(file)?;
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(backend)?;
        let transaction = database.begin_write()?;
        fill(&mut Tables {
            entries: transaction.open_table(ENTRIES)?,
            meta: transaction.open_table(META)?,
        })?;
        transaction.commit()?;
        Ok(database.close()?)
    });
    made.map_err(|error| LogError::of("make", temporary, error))?;
    let open = durable::open_to_write(temporary);
    let file = open.map_err(|error| cannot_open(temporary, error.into()))?;
    durable::fsync(&file, temporary)?;
    Ok(file)
}
