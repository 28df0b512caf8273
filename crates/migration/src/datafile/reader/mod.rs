//! Reads a *source*: a file that data is copied from. It is a state machine (redb format 2 or 3, or
//! SQLite) or a Raft log (redb).
//!
//! The usual sequence is to lock the file ([`LockedSource`]), open it ([`Source`]), run the integrity
//! check, and then scan its rows. A redb file is read by Aspen's own parser, which verifies the
//! checksum of each page as it reads it. So a caller that cannot wait for the whole check may also read
//! a redb file without it.
//!
//! - `detect_format`: identifies the backend and the format from the file's first bytes.
//! - `lock`: keeps other programs from writing to the source.
//! - `unknown_tables`: refuses a redb file with missing tables, or with data that a copy would lose.
//! - `raft_log`, `idempotency`: read log entries, and the records of idempotent writes.
//! - `stream`: sends all rows to the writer of a copy.
//! - `disk_order`: reads a source that is larger than memory in file order, and sorts its rows.
//! - `page_by_page`: serves reads from a redb source that has had no integrity check.
//! - `peek`: opens a file without a lock, even while a node uses it.
//! - `salvage`: reads what is left of a corrupt state machine.
//!
//! Invariant: a source is never changed. It is opened read-only, and what redb's own check writes stays
//! in a [`ReadOnlyOverlay`].

mod detect_format;
mod disk_order;
mod idempotency;
mod lock;
mod page_by_page;
mod peek;
mod raft_log;
pub mod salvage;
pub mod stream;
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
pub use self::page_by_page::CheckedPairs;
pub(crate) use self::peek::legacy_node_ids;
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
use aspen_base::model::checksum::{Coverage, RowSum};
use aspen_base::model::digest::RowsDigest;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::{later_legacy, raft_metadata};

#[derive(Debug)]
enum Reader {
    Redb(RedbReader),
    Sqlite(Box<SqliteReader>),
}

/// A source that is held under a shared lock and not opened yet.
#[derive(Debug)]
pub struct LockedSource {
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
    pub fn lock(path: &Path, stop: Arc<AtomicBool>) -> Result<Self, SourceError> {
        let file = open_file(path)?;
        lock_shared(path, &file)?;
        // Identify the file only under the lock: until then, another process may have written to it.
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

    /// Chooses which commit of a redb source will be read.
    pub fn at(self, commit: CommitChoice) -> Self {
        Self { commit, ..self }
    }

    /// The B-trees of a redb source, for checks; `None` for SQLite.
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

    /// The source's backend, format and fingerprint.
    #[must_use]
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The read-only descriptor.
    #[must_use]
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Opens the source with the reader of its backend. For an intact redb file, whether or not it was
    /// closed cleanly, this reads only the list of tables.
    ///
    /// # Errors
    /// When the file cannot be read, is corrupt or is not one of Aspen's, or a stop was requested.
    pub fn open(self) -> Result<Source, SourceError> {
        let opened = match self.trees() {
            None => Reader::Sqlite(Box::new(SqliteReader::open(&self.path)?)),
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
            has_unchecked_pairs: false,
            sorting: Sorting::default(),
            file: self.file,
        })
    }
}

/// An open source. It stays locked against writers until it is dropped, unless it was opened with
/// `peek`, which takes no lock.
#[derive(Debug)]
pub struct Source {
    path: PathBuf,
    identity: Identity,
    reader: Reader,
    overlay: Option<ReadOnlyOverlay>,
    stop: Arc<AtomicBool>,
    commit: CommitChoice,
    rebuilt_bookkeeping: bool,
    /// Whether the check of a SQLite source has left its pairs to the scan.
    has_unchecked_pairs: bool,
    sorting: Sorting,
    /// Holds the lock. This field comes last, so that the lock is released after the reader is closed.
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

    /// The path that the source was opened by.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The source's backend, format and fingerprint.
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

    /// Whether the integrity check had to rebuild the state of redb's page allocator in memory. The
    /// rows are verified even then, but the file has a defect.
    #[must_use]
    pub(crate) fn rebuilt_bookkeeping(&self) -> bool {
        self.rebuilt_bookkeeping
    }

    /// The B-trees of a redb source, for checks; `None` for SQLite.
    fn trees(&self) -> Option<Trees<'_>> {
        Some(Trees {
            path: &self.path,
            file: &self.file,
            overlay: self.overlay.as_ref()?,
            commit: self.commit,
        })
    }

    /// Which commit of a redb source is being read.
    pub fn commit(&self) -> CommitChoice {
        self.commit
    }

    fn corrupt(&self, source: RedbError) -> SourceError {
        let mut error = source.in_file(&self.path);
        if let Some(trees) = self.trees() {
            error = trees.explain(error);
        }
        unless_stopped(&self.stop, error)
    }

    /// Checks the whole source. For redb, verifies every page checksum, that the file has the tables of
    /// `role`, and that it holds no data that a copy would leave behind. For SQLite, verifies the
    /// structure and the row checksum, and ignores `role`. Also sorts the rows, if `set_sort_dir` asked
    /// for that.
    ///
    /// # Errors
    /// When the file cannot be read, is corrupt or does not fit `role`, or a stop was requested.
    pub fn check_integrity(&mut self, role: FileRole) -> Result<(), SourceError> {
        self.check(role, LeafCheck::Always)
    }

    /// Like [`check_integrity`](Self::check_integrity) for a state machine, but may skip the pairs,
    /// because a [`stream`](stream::stream) of the rows verifies them anyway. The source is known to be
    /// intact only once that has succeeded, too.
    pub(crate) fn check_before_scan(&mut self) -> Result<(), SourceError> {
        self.check(FileRole::StateMachine, LeafCheck::UnlessCached)
    }

    fn check(&mut self, role: FileRole, leaf_check: LeafCheck) -> Result<(), SourceError> {
        let Reader::Sqlite(reader) = &self.reader else {
            let checked = self.check_redb(role, leaf_check);
            return checked.map_err(|error| unless_stopped(&self.stop, error));
        };
        self.has_unchecked_pairs = matches!(leaf_check, LeafCheck::UnlessCached)
            && reader.check_before_direct_scan(&self.file);
        if !self.has_unchecked_pairs {
            self.check_sqlite(reader)?;
        }
        self.sort();
        if self.stop.load(Ordering::Relaxed) {
            Err(SourceError::Stopped)
        } else {
            Ok(())
        }
    }

    fn check_sqlite(&self, reader: &SqliteReader) -> Result<(), SourceError> {
        let stop = &self.stop;
        let stopped = || stop.load(Ordering::Relaxed);
        match reader.check_integrity(&self.file, &stopped)? {
            _ if stopped() => Err(SourceError::Stopped),
            Err(defect) => Err(SourceError::wrong_rows(&self.path, defect)),
            Ok(pairs) => self.require_checksum(pairs).map(drop),
        }
    }

    /// Fails if the stored row checksum does not match the file's rows. `pairs` is the sum of the
    /// pairs, which the caller has scanned; the other rows are read here.
    ///
    /// Returns whether the comparison was made. It is skipped if the file has no row checksum that
    /// covers all rows. It is also skipped for a backup, which is compared with its more detailed
    /// summary instead.
    pub fn require_checksum(&self, mut pairs: RowSum) -> Result<bool, SourceError> {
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
            // A write by another program during the scan would also cause a mismatch. Report that as a
            // changed file, not as corruption.
            self.require_unchanged()?;
        }
        compared.map(|()| true)
    }

    fn check_redb(&mut self, role: FileRole, leaf_check: LeafCheck) -> Result<(), SourceError> {
        // A successful sort has verified every page checksum, too.
        if !self.sort()
            && let Some(trees) = self.trees()
        {
            // Skip redb's check of the allocator if there is a legacy snapshot: redb would load all of
            // it into memory.
            if self.identity.has_trusted_allocator() && self.rows_of(tables::SNAPSHOTS)? == 0 {
                // Verify all leaves, whatever `leaf_check` says: redb must not read an unverified page.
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
    /// When the file has changed, or cannot be inspected.
    pub fn require_unchanged(&self) -> Result<(), SourceError> {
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

    /// The digest and the row sum of the pairs, if the integrity check has computed them on its way.
    pub fn checked_pairs(&self) -> Option<(RowsDigest, RowSum)> {
        match &self.reader {
            Reader::Sqlite(reader) => reader.checked_pairs(),
            Reader::Redb(_) => None,
        }
    }

    /// How many pairs the state machine holds.
    ///
    /// # Errors
    /// When the pairs cannot be counted.
    pub fn rows(&self) -> Result<u64, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.rows()?),
            Reader::Redb(_) => self.rows_of(tables::KV),
        }
    }

    /// The metadata, byte for byte; the known records must decode.
    ///
    /// # Errors
    /// When the metadata cannot be read or a record is corrupt.
    pub fn metadata(&self) -> Result<Metadata, SourceError> {
        let mut metadata = self.metadata_without_ttls()?;
        metadata.expiries = self.expiries()?;
        Ok(metadata)
    }

    /// Like [`metadata`](Self::metadata), but without the TTLs, so that the time does not depend on the
    /// number of keys.
    pub fn metadata_without_ttls(&self) -> Result<Metadata, SourceError> {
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

    pub fn expiries(&self) -> Result<Expiries, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.expiries()?),
            Reader::Redb(_) if self.rows_of(tables::EXPIRY)? == 0 => Ok(Expiries::new()),
            Reader::Redb(reader) => reader
                .read_expiries(tables::EXPIRY)
                .map_err(|error| self.corrupt(error)),
        }
    }

    /// Passes every pair to `sink`, in key order, until `sink` returns
    /// [`StopScan`](crate::rows::sink::StopScan).
    pub fn scan(&self, sink: RowSink<'_>) -> Result<(), SourceError> {
        match (&self.sorting, &self.reader) {
            (Sorting::Done(sorted), _) => self.scan_sorted(sorted, sink),
            (_, Reader::Sqlite(reader)) => {
                let finish_check = || {
                    if self.has_unchecked_pairs {
                        self.check_sqlite(reader)
                    } else {
                        Ok(())
                    }
                };
                reader.scan_file(&self.file, finish_check, sink)
            }
            (_, Reader::Redb(reader)) => match reader.scan_from(tables::KV, "", sink) {
                Ok(()) | Err(RedbError::Stopped) => Ok(()),
                Err(error) => Err(self.corrupt(error)),
            },
        }
    }

    /// The value of one key.
    ///
    /// # Errors
    /// When the source cannot be read.
    pub fn get(&self, key: &str) -> Result<Option<String>, SourceError> {
        match &self.reader {
            Reader::Sqlite(reader) => Ok(reader.get(key)?),
            Reader::Redb(reader) => reader
                .get(tables::KV, key)
                .map_err(|error| self.corrupt(error)),
        }
    }

    /// The newest migration record in a SQLite source; `None` if it has none, and for redb.
    pub fn newest_record(&self) -> Result<Option<String>, SourceError> {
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
