//! Decides what a page with a wrong checksum means.
//!
//! Other programs may write the database, and they keep no page checksums. So the work that has met such a
//! page waits while all rows are checked. If they are intact, the pages that the check has read get new
//! checksums, and the work is repeated. Otherwise it fails, and so does all later work that needs a page
//! with a wrong checksum.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::SharedDatabase;
use crate::fs::sqlite_vfs::checked_pages;
use crate::statefile::reader::SourceError;
use crate::storage::{Fault, StorageError};

/// A checkpoint can bring in more of another program's pages after a renewal. But if the same work still
/// fails after so many, the disk does not keep what is written.
const MAX_RENEWALS: u32 = 16;

/// Lets all work that meets a failed page share one check of the rows.
#[derive(Default)]
pub(super) struct RowCheck {
    /// Held during a check.
    turn: Mutex<()>,
    /// How often the rows were found intact.
    passes: AtomicU64,
    /// What the last check has found, until one passes or the file is replaced.
    complaint: Mutex<Option<String>>,
}

impl RowCheck {
    pub(super) fn record_pass(&self) {
        *self.complaint.lock() = None;
        self.passes.fetch_add(1, Ordering::SeqCst);
    }
}

impl SharedDatabase {
    /// Reads through the pool.
    pub(super) fn read<T>(
        &self,
        work: impl Fn(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StorageError> {
        self.on_intact_pages(|| self.pool.read(&work))
    }

    /// Runs `work`, which must have no effect if it fails. The caller must hold neither the writer nor a
    /// connection of the pool.
    pub(super) fn on_intact_pages<T>(
        &self,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut renewals = 0;
        loop {
            let passes = self.row_check.passes.load(Ordering::SeqCst);
            checked_pages::take_failed_page();
            let result = work();
            let (Err(_), Some(page)) = (&result, checked_pages::take_failed_page()) else {
                return result;
            };
            let complaint = if renewals < MAX_RENEWALS {
                self.check_rows_since(passes)?
            } else {
                Some("a new one does not last".to_owned())
            };
            if let Some(complaint) = complaint {
                let cause = format!("page {page} has a wrong checksum, and {complaint}");
                return Err(SourceError::wrong_rows(&self.path, cause).into());
            }
            renewals += 1;
        }
    }

    /// What is wrong with the rows. Checks them, unless that is known, or a check has passed since there
    /// were so many `passes`.
    fn check_rows_since(&self, passes: u64) -> Result<Option<String>, StorageError> {
        let check = &self.row_check;
        let _turn = check.turn.lock();
        let known = check.complaint.lock().clone();
        if known.is_some() || check.passes.load(Ordering::SeqCst) != passes {
            return Ok(known);
        }
        let Err(error) = self.with_view(|view| view.check_rows_and_renew()) else {
            return Ok(None);
        };
        // An interrupted read proves nothing.
        if self.stop.load(Ordering::Relaxed) {
            return Err(StorageError::Closed);
        }
        let Some(Fault::Damage(complaint)) = error.fault() else {
            return Err(error);
        };
        *check.complaint.lock() = Some(complaint.clone());
        Ok(Some(complaint))
    }
}
