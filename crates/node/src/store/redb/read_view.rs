//! A view of all data at one commit, for a digest or a copy. The page checksums are verified before redb
//! reads any row. Otherwise a copy would store a corrupt row under a new, valid checksum.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use redb::ReadableTableMetadata as _;

use super::scan::{Row, each_row, metadata_records};
use super::{KV, RedbBackend};
use crate::store::StorageError;
use crate::store::backend::ReadView;
use crate::store::digest::Digesting;
use aspen_base::fs::{durable, page_cache};
use aspen_migration::redb::expiry;
use aspen_migration::redb::open::contained;
use aspen_migration::redb::pinned::PinnedCommit;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::stream::RowSender;

pub(super) struct RedbView<'a> {
    backend: &'a RedbBackend,
    pub(super) commit: PinnedCommit,
}

impl RedbBackend {
    /// Takes a view of the last commit. The caller must hold `snapshots`, so that the file is not
    /// replaced.
    pub(super) fn view(&self) -> Result<RedbView<'_>, StorageError> {
        let commit = self.with("read", |database| {
            let _no_commit = self.writing.lock();
            let file = self.file.lock().file().try_clone()?;
            let length = file.metadata()?.len();
            let pages = move |at, page: &mut [u8]| file.read_exact_at(page, at);
            PinnedCommit::new(database, Arc::new(pages), length)
        })?;
        Ok(RedbView {
            backend: self,
            commit,
        })
    }
}

impl RedbView<'_> {
    pub(super) fn read<T>(
        &self,
        work: impl FnOnce() -> Result<T, redb::Error>,
    ) -> Result<T, StorageError> {
        contained(work).map_err(|source| self.backend.failed("read", source))
    }

    /// Sends all pairs, then all idempotent writes, unless the receiver stops early. Fails if a page is
    /// corrupt, or if the rows do not match the row checksum.
    pub(super) fn send_rows(
        &self,
        metadata: &Metadata,
        sender: &mut RowSender<'_>,
    ) -> Result<(), StorageError> {
        self.read(|| {
            self.commit
                .verify(&|| self.backend.stop.load(Ordering::Relaxed))
        })?;
        self.read(|| {
            each_row(&self.commit.read, |row| match row {
                Row::Pair(key, value) => sender.row(key, value).is_ok(),
                Row::Idempotent(index, key, record) => {
                    sender.idempotent(index, key, record).is_ok()
                }
            })
        })?;
        match sender.sum() {
            Some(rows) => Ok(metadata.require_checksum(&self.backend.path, rows)?),
            None => Ok(()),
        }
    }
}

impl ReadView for RedbView<'_> {
    fn renew_page_checksums(&self, _: &Metadata) -> Result<(), StorageError> {
        Ok(())
    }

    fn metadata(&self) -> Result<Metadata, StorageError> {
        let mut metadata = Metadata::new(self.read(|| metadata_records(&self.commit.read))?)?;
        metadata.expiries = self.read(|| expiry::read_all(&self.commit.read))?;
        Ok(metadata)
    }

    fn drop_stale_cache(&self, stopped: &dyn Fn() -> bool) -> bool {
        let path = &self.backend.path;
        match (durable::open(path), page_cache::open_direct(path)) {
            (Ok(cached), Some(direct)) => page_cache::drop_stale(&cached, &direct, stopped),
            _ => false,
        }
    }

    fn steps(&self) -> Result<u64, StorageError> {
        self.read(|| Ok(self.commit.read.open_table(KV)?.len()?.saturating_mul(2)))
    }

    /// Does nothing, because `scan` already verifies the pages.
    fn check_structure(&self, _: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    fn scan(&self, digesting: &mut Digesting<'_>) -> Result<(), StorageError> {
        self.read(|| self.commit.verify(digesting.step))?;
        let take = |row: Row<'_>| match row {
            Row::Pair(key, value) => digesting.pair(key, value).is_ok(),
            Row::Idempotent(index, key, record) => digesting.idempotent(index, key, record).is_ok(),
        };
        self.read(|| each_row(&self.commit.read, take))
    }
}
