//! The log's file: two tables in redb, format v3.
//!
//! Every transaction is durable when it is committed. A commit uses redb's defaults: it has one
//! phase, so one fdatasync, and does not save the state of the page allocator. The price is that
//! redb must read the whole file at a start after a kill, which takes 0.2 to 0.5 s per 300 MB. That
//! costs less than a second fdatasync in every commit.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use redb::backends::FileBackend;
use redb::{Builder, Database, ReadableDatabase as _, StorageBackend, Table};

use super::LogError;
use super::disk_interface::{Disk, DiskFile};
use super::error::{cannot_open, corrupt};
use super::inspect::{LogSummary, summarize};
use super::recent_entries::Encoded;
use super::redb_backend::Backend;
use super::tables::{ENTRIES, META, MetaTable};
use super::wal::{self, Unflushed};
use crate::format::entry::{COMMITTED, LAST_PURGED, VOTE, Vote};
use crate::format::raft_metadata::{self, LogId};
use crate::format::redb::tables::RAFT_LOG;
use crate::fs::{durable, names};
use crate::os::blocking_pool::assert_may_wait;
use crate::storage::enospc_retry::EnospcRetry;
use crate::storage::redb::check_and_open::{self, Opened, contained};
use crate::storage::redb::pinned::PinnedCommit;

/// Memory for cached pages: enough for the pages that a large transaction changes, and for the
/// inner pages of the B-tree. Recent entries have a cache of their own. redb's default is 1 GiB.
const CACHE_BYTES: usize = 16 << 20;

/// The open file.
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    pub(super) enospc_retry: Arc<EnospcRetry>,
    /// `None` once closed.
    database: RwLock<Option<Opened>>,
    /// The file as the database reads it.
    pages: Weak<dyn StorageBackend>,
    /// Held during a transaction that writes.
    writing: Mutex<()>,
    /// The commit before that transaction. Reads use it, so that they never wait for a write.
    before_write: Mutex<Option<Arc<PinnedCommit>>>,
    /// The first corruption that a read has met.
    pub(super) corruption: OnceLock<LogError>,
    /// How often the file and its WAL were synced.
    pub(super) syncs: Arc<AtomicU64>,
}

/// Entries that were read.
#[derive(Default)]
pub(super) struct ReadEntries {
    pub(super) entries: Vec<Encoded>,
    pub(super) bytes: u64,
    /// Whether the read reached the byte limit.
    pub(super) reached_limit: bool,
}

/// The tables in a transaction that writes.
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
        durable::reload_page_cache(path);
        let existing = durable::open_to_write(path);
        let file = match existing {
            Err(error) if error.kind() == io::ErrorKind::NotFound => create(path, begins_after)?,
            other => other.map_err(|error| cannot_open(path, error.into()))?,
        };
        // redb would make a new database in an empty file.
        if file.metadata().is_ok_and(|metadata| metadata.len() == 0) {
            return Err(corrupt(path, "it is empty".into()));
        }
        let (enospc_retry, syncs) = (
            Arc::new(EnospcRetry::for_log()),
            Arc::<AtomicU64>::default(),
        );
        let attached = FileBackend::new(file).map_err(|error| cannot_open(path, error.into()))?;
        let attached: Arc<dyn StorageBackend> = disk.attach(DiskFile::Log, attached).into();
        let pages = Arc::downgrade(&attached);
        let backend = Backend {
            file: attached,
            enospc_retry: Arc::clone(&enospc_retry),
            syncs: Arc::clone(&syncs),
        };
        let database = check_and_open::open(backend, CACHE_BYTES);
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
        let mut summary = summarize(path, &database)?;
        if let Some(mark) = summary.mark.take() {
            let unflushed = wal::unflushed(path, disk, &mark, summary.bounds.last)?;
            let flushed = contained(|| flush_wal(&database, &unflushed));
            flushed.map_err(|error| LogError::of("write to", path, error))?;
            summary = summarize(path, &database)?;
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
            pages,
            writing: Mutex::default(),
            before_write: Mutex::default(),
            corruption: OnceLock::new(),
            syncs,
        };
        Ok((file, summary))
    }

    /// Does `work` in one transaction, durable when this returns.
    pub(super) fn write<T>(
        &self,
        work: impl FnOnce(&mut Tables<'_>) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        let _writing = self.writing.lock();
        let written = self.with_database(|database| {
            let mut before_write = self.before_write.lock();
            *before_write = Some(self.pin(database)?);
            drop(before_write);
            let transaction = database.begin_write()?;
            let result = work(&mut Tables {
                entries: transaction.open_table(ENTRIES)?,
                meta: transaction.open_table(META)?,
            })?;
            transaction.commit()?;
            Ok(result)
        });
        // After a failed commit, the file's header may describe pages that were never written.
        if written.is_ok() {
            *self.before_write.lock() = None;
        }
        written
    }

    /// The caller holds `before_write`, and no transaction is open.
    fn pin(&self, database: &Database) -> Result<Arc<PinnedCommit>, redb::Error> {
        let file = self.pages.upgrade().ok_or(redb::Error::DatabaseClosed)?;
        let length = file.len()?;
        let pages = Arc::new(move |at, page: &mut [u8]| file.read(at, page));
        PinnedCommit::new(database, pages, length).map(Arc::new)
    }

    /// Reads the entries from `from` up to `to`, exclusive, or up to the first missing one. Returns
    /// as many as fit into `max_bytes` bytes, and at least one if `at_least_one`. Every page is checked.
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
            match expected + 1 < to {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        };
        let scanned = self.with_database(|database| {
            let before_write = self.before_write.lock();
            let commit = before_write
                .clone()
                .map_or_else(|| self.pin(database), Ok)?;
            drop(before_write);
            commit.scan(RAFT_LOG, &from.to_le_bytes(), &mut take)
        });
        match scanned {
            Ok(()) => Ok(read),
            Err(redb::Error::Corrupted(what)) => Err(self
                .corruption
                .get_or_init(|| corrupt(&self.path, what))
                .clone()),
            Err(error) => Err(LogError::of("read", &self.path, error)),
        }
    }

    /// Reads a metadata record.
    pub(super) fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, redb::Error> {
        self.with_database(|database| {
            // `table` must live until the value is copied: it keeps the read transaction open, and
            // the value does not. Once the transaction ends, the writer may free the value's page.
            let table = database.begin_read()?.open_table(META)?;
            let bytes = table.get(name)?;
            Ok(bytes.map(|bytes| bytes.value().to_vec()))
        })
    }

    /// Runs `work` on the open database. A panic of redb becomes an error.
    fn with_database<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, redb::Error>,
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
        database.map_or(Ok(()), Opened::close)
    }

    /// The disk usage of the file and its WAL, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        // If `stat` fails on a file, the next write reports the error.
        let bytes = |path: &Path| durable::metadata(path).map_or(0, |m| m.blocks() * 512);
        bytes(&self.path) + bytes(&names::raft_log_wal(&self.path))
    }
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
    durable::remove(&temporary)?;
    let file = durable::create_new(&temporary)?;
    let made = contained(|| {
        let backend = FileBackend::new(file)?;
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(backend)?;
        let transaction = database.begin_write()?;
        transaction.open_table(ENTRIES)?;
        let mut meta = transaction.open_table(META)?;
        if let Some(position) = begins_after {
            save_position(&mut meta, LAST_PURGED, position)?;
            save_term(&mut meta, position)?;
        }
        drop(meta);
        transaction.commit()?;
        Ok(database.close()?)
    });
    let published = made
        .map_err(|error| LogError::of("make", path, error))
        .and_then(|()| {
            let open = durable::open_to_write(&temporary);
            let file = open.map_err(|error| cannot_open(path, error.into()))?;
            durable::fsync(&file, &temporary)?;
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
