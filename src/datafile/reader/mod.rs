//! Reads the files that data is copied from, and never changes them: redb of
//! format 2 or 3, or SQLite.

mod detect_format;
mod disk_order;
mod idempotency;
mod lock;
mod page_by_page;
mod peek;
mod raft_log;
pub(crate) mod salvage;
pub(crate) mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod unknown_tables;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use self::detect_format::{Identity, identify};
use self::detect_format::{identity_of, open_file};
use self::disk_order::Sorting;
pub(crate) use self::lock::lock_shared;
use self::lock::lock_sqlite;
pub(crate) use self::page_by_page::CheckedPairs;
pub(crate) use self::peek::legacy_node_ids;
use crate::model::checksum::{Coverage, RowSum};
use crate::model::expiry::Expiries;
use crate::model::{later_legacy, raft_metadata};
use crate::redb::check::{CommitChoice, LeafCheck, Trees};
use crate::redb::error::RedbError;
use crate::redb::overlay::ReadOnlyOverlay;
use crate::redb::read::RedbReader;
use crate::redb::tables;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::sink::RowSink;
use crate::sqlite::InterruptHandle;
use crate::sqlite::read::SqliteReader;

#[derive(Debug)]
enum Reader {
    Redb(RedbReader),
    Sqlite(SqliteReader),
}

/// A source that is held under a shared lock and not opened yet.
#[derive(Debug)]
pub(crate) struct LockedSource {
    path: PathBuf,
    identity: Identity,
    file: File,
    overlay: Option<ReadOnlyOverlay>,
    stop: Arc<AtomicBool>,
    commit: CommitChoice,
}

impl LockedSource {
    /// Opens the file for reading only, takes a shared lock and inspects its first bytes. Once
    /// `stop` is true, the integrity check and all reads of a redb file end with
    /// [`SourceError::Stopped`]. Other reads of a SQLite file may continue.
    ///
    /// # Errors
    /// When the file is missing, inaccessible or in use, its header is not that of a database, or
    /// it has a hot rollback journal.
    pub(crate) fn lock(path: &Path, stop: Arc<AtomicBool>) -> Result<Self, SourceError> {
        let file = open_file(path)?;
        lock_shared(path, &file)?;
        // Identify it only under the lock: another process may have written to it until then.
        let mut identity = identity_of(path, &file)?;
        if identity.kind == FileKind::Sqlite {
            lock_sqlite(path, &file)?;
            identity = identity_of(path, &file)?;
        }
        Self::new(path, file, identity, stop)
    }

    fn new(
        path: &Path,
        file: File,
        identity: Identity,
        stop: Arc<AtomicBool>,
    ) -> Result<Self, SourceError> {
        let read = SourceError::read(path);
        let overlay = match identity.kind {
            FileKind::Sqlite => None,
            _ => {
                let file = file.try_clone().map_err(read)?;
                Some(ReadOnlyOverlay::new(file, Arc::clone(&stop)).map_err(read)?)
            }
        };
        Ok(Self {
            path: path.to_owned(),
            identity,
            file,
            overlay,
            stop,
            commit: CommitChoice::Last,
        })
    }

    /// Chooses the commit of a redb source that is read.
    pub(crate) fn at(self, commit: CommitChoice) -> Self {
        Self { commit, ..self }
    }

    /// `None` for SQLite.
    fn trees(&self) -> Option<Trees<'_>> {
        Some(Trees {
            path: &self.path,
            file: &self.file,
            overlay: self.overlay.as_ref()?,
            commit: self.commit,
        })
    }

    /// The overlay through which a redb source is read. Its counters show the progress
    /// of opening.
    #[must_use]
    pub(crate) fn overlay(&self) -> Option<ReadOnlyOverlay> {
        self.overlay.clone()
    }

    /// What the source is.
    #[must_use]
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The read-only descriptor.
    #[must_use]
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Opens the reader. Of an intact redb file, closed or not, it reads only the list of tables.
    ///
    /// # Errors
    /// When it cannot be read, is corrupt, is no file of Aspen, or a stop was requested.
    pub(crate) fn open(self) -> Result<Source, SourceError> {
        let opened = match self.trees() {
            None => SqliteReader::open(&self.path).map(Reader::Sqlite)?,
            Some(trees) => {
                let failed = |error| unless_stopped(&self.stop, trees.explain(error));
                trees.require_newest_commit().map_err(failed)?;
                let pages = trees.overlay.clone();
                let read = move |at, page: &mut [u8]| pages.read_page(at, page);
                let reader = RedbReader::open(&self.path, &self.file, self.commit, read);
                Reader::Redb(reader.map_err(failed)?)
            }
        };
        Ok(Source {
            path: self.path,
            identity: self.identity,
            reader: opened,
            overlay: self.overlay,
            stop: self.stop,
            commit: self.commit,
            rebuilt_bookkeeping: false,
            sorting: Sorting::default(),
            file: self.file,
        })
    }
}

/// An open source, locked against other processes until dropped.
#[derive(Debug)]
pub struct Source {
    path: PathBuf,
    identity: Identity,
    reader: Reader,
    overlay: Option<ReadOnlyOverlay>,
    stop: Arc<AtomicBool>,
    commit: CommitChoice,
    rebuilt_bookkeeping: bool,
    sorting: Sorting,
    /// Keeps the lock. It is dropped last.
    file: File,
}

impl Source {
    /// Locks and opens `path`. Nothing is trusted before
    /// [`check_integrity`](Self::check_integrity).
    ///
    /// # Errors
    /// When the file is missing, inaccessible, in use, corrupt, or not a database.
    pub fn open(path: &Path, stop: Arc<AtomicBool>) -> Result<Self, SourceError> {
        LockedSource::lock(path, stop)?.open()
    }

    /// The path it was opened by.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What it is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The read-only descriptor.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The overlay through which a redb source is read.
    #[must_use]
    pub(crate) fn overlay(&self) -> Option<ReadOnlyOverlay> {
        self.overlay.clone()
    }

    /// Whether a row may have `limit` bytes or more: only then is a scan for such a row worthwhile.
    /// Meaningful after [`check_integrity`](Self::check_integrity). Always false for SQLite.
    #[must_use]
    pub(crate) fn may_hold_huge_value(&self, limit: u64) -> bool {
        self.overlay
            .as_ref()
            .is_some_and(|overlay| overlay.largest_read() >= limit)
    }

    /// Whether the integrity check had to rebuild the allocator's bookkeeping in memory: the rows
    /// are verified, but the file has a defect.
    #[must_use]
    pub(crate) fn rebuilt_bookkeeping(&self) -> bool {
        self.rebuilt_bookkeeping
    }

    /// `None` for SQLite.
    fn trees(&self) -> Option<Trees<'_>> {
        Some(Trees {
            path: &self.path,
            file: &self.file,
            overlay: self.overlay.as_ref()?,
            commit: self.commit,
        })
    }

    /// The commit of a redb source that is read.
    pub(crate) fn commit(&self) -> CommitChoice {
        self.commit
    }

    fn corrupt(&self, source: RedbError) -> SourceError {
        let mut error = source.in_file(&self.path);
        if let Some(trees) = self.trees() {
            error = trees.explain(error);
        }
        unless_stopped(&self.stop, error)
    }

    /// Verifies every checksum of a redb file. Then checks that the file has the expected role, and
    /// holds no data that a copy would leave behind. Of a SQLite file, it checks the
    /// structure and the running checksum, and ignores `role`. Also sorts the rows, if `set_sort_dir` asked
    /// for that.
    ///
    /// # Errors
    /// When the file cannot be read, is corrupt or does not fit `role`, or a stop was requested.
    pub(crate) fn check_integrity(&mut self, role: FileRole) -> Result<(), SourceError> {
        self.check(role, LeafCheck::Always)
    }

    /// Like [`check_integrity`](Self::check_integrity) for a state machine, but may leave the pairs of a
    /// redb file to the [`scan`](Self::scan). The source is intact only if that succeeds, too.
    pub(crate) fn check_before_scan(&mut self) -> Result<(), SourceError> {
        self.check(FileRole::StateMachine, LeafCheck::UnlessCached)
    }

    fn check(&mut self, role: FileRole, leaf_check: LeafCheck) -> Result<(), SourceError> {
        let Reader::Sqlite(reader) = &self.reader else {
            let checked = self.check_redb(role, leaf_check);
            return checked.map_err(|error| unless_stopped(&self.stop, error));
        };
        let stop = &self.stop;
        let stopped = || stop.load(Ordering::Relaxed);
        match reader.check_integrity(&stopped)? {
            _ if stopped() => {}
            Err(defect) => return Err(SourceError::wrong_rows(&self.path, defect)),
            Ok(pairs) => drop(self.require_checksum(pairs)?),
        }
        self.sort();
        if self.stop.load(Ordering::Relaxed) {
            Err(SourceError::Stopped)
        } else {
            Ok(())
        }
    }

    /// Fails if the file has a checksum that does not fit these `pairs` and its other rows. Returns
    /// whether it has one. A backup's summary is compared instead, since it tells more.
    pub(crate) fn require_checksum(&self, mut pairs: RowSum) -> Result<bool, SourceError> {
        let metadata = self.metadata()?;
        if metadata.backup.is_some() || metadata.checksum().coverage == Coverage::Changes {
            return Ok(false);
        }
        self.scan_idempotency(&mut |index, key, record| {
            pairs += RowSum::idempotent(index, key, record);
            Ok(())
        })?;
        let compared = metadata.require_checksum(&self.path, pairs);
        if compared.is_err() {
            // Rows of two moments do not add up, either.
            self.require_unchanged()?;
        }
        compared.map(|()| true)
    }

    fn check_redb(&mut self, role: FileRole, leaf_check: LeafCheck) -> Result<(), SourceError> {
        // Sorting verifies every checksum, too.
        if !self.sort()
            && let Some(trees) = self.trees()
        {
            // redb would hold a snapshot in memory.
            if self.identity.has_trusted_allocator() && self.rows_of(tables::SNAPSHOTS)? == 0 {
                // redb must not see a page that is not verified.
                trees.verify(role, LeafCheck::Always)?;
                self.rebuilt_bookkeeping = !trees.check_allocator()?;
            } else {
                trees.verify(role, leaf_check)?;
            }
        }
        self.require_role(role)
    }

    /// Fails when another program has written to a SQLite source since it was locked. The lock
    /// stops programs that write to the file itself, but not those that write to a write-ahead log.
    ///
    /// # Errors
    /// When it has changed, or cannot be inspected.
    pub(crate) fn require_unchanged(&self) -> Result<(), SourceError> {
        if self.identity.kind != FileKind::Sqlite {
            return Ok(());
        }
        let now = identity_of(&self.path, &self.file)?;
        if now.fingerprint == self.identity.fingerprint {
            Ok(())
        } else {
            Err(SourceError::Changed(self.path.clone()))
        }
    }

    /// How many pairs the state machine holds.
    ///
    /// # Errors
    /// When they cannot be counted.
    pub fn rows(&self) -> Result<u64, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.rows()?),
            Reader::Redb(_) => self.rows_of(tables::KV),
        }
    }

    /// The metadata, byte for byte; the known records must decode.
    ///
    /// # Errors
    /// When it cannot be read or a record is corrupt.
    pub fn metadata(&self) -> Result<Metadata, SourceError> {
        let mut metadata = self.metadata_without_ttls()?;
        metadata.expiries = self.expiries()?;
        Ok(metadata)
    }

    /// Like [`metadata`](Self::metadata), in a time that does not depend on the number of keys.
    pub(crate) fn metadata_without_ttls(&self) -> Result<Metadata, SourceError> {
        let records = match &self.reader {
            Reader::Sqlite(reader) => reader.meta()?,
            Reader::Redb(reader) => reader
                .read_meta(tables::META)
                .map_err(|error| self.corrupt(error))?,
        };
        let membership = records.get(raft_metadata::LAST_MEMBERSHIP);
        if membership.is_some_and(|bytes| later_legacy::is_membership(bytes)) {
            return Err(SourceError::LaterLegacy(self.path.clone()));
        }
        Metadata::new(records).map_err(|source| SourceError::Record {
            path: self.path.clone(),
            source,
        })
    }

    pub(crate) fn expiries(&self) -> Result<Expiries, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.expiries()?),
            Reader::Redb(_) if self.rows_of(tables::EXPIRY)? == 0 => Ok(Expiries::new()),
            Reader::Redb(reader) => reader
                .read_expiries(tables::EXPIRY)
                .map_err(|error| self.corrupt(error)),
        }
    }

    /// Hands every row to `sink`, in key order, until it returns [`StopScan`].
    pub(crate) fn scan(&self, sink: RowSink<'_>) -> Result<(), SourceError> {
        match (&self.sorting, &self.reader) {
            (Sorting::Done(sorted), _) => self.scan_sorted(sorted, sink),
            (_, Reader::Sqlite(reader)) => Ok(reader.scan(sink)?),
            (_, Reader::Redb(reader)) => match reader.scan_from(tables::KV, "", sink) {
                Ok(()) | Err(RedbError::Stopped) => Ok(()),
                Err(error) => Err(self.corrupt(error)),
            },
        }
    }

    /// The value of one key.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn get(&self, key: &str) -> Result<Option<String>, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.get(key)?),
            Reader::Redb(reader) => reader
                .get(tables::KV, key)
                .map_err(|error| self.corrupt(error)),
        }
    }

    /// The newest migration record in a SQLite source; `None` if it has none, and for redb.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(crate) fn newest_record(&self) -> Result<Option<String>, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.newest_record()?),
            _ => Ok(None),
        }
    }

    /// A handle with which another thread can end a long SQLite statement; `None` for redb.
    pub(crate) fn interrupter(&self) -> Option<InterruptHandle> {
        match &self.reader {
            Reader::Sqlite(reader) => Some(reader.interrupter()),
            _ => None,
        }
    }
}

/// An error after `stop` was set is caused by the stop, not by the source.
fn unless_stopped(stop: &AtomicBool, error: SourceError) -> SourceError {
    if stop.load(Ordering::Relaxed) {
        SourceError::Stopped
    } else {
        error
    }
}
