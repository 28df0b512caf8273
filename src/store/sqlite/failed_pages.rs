//! Decides which pages may be used.
//!
//! Other programs may write the database, and they keep no page checksums. So the work that has met a page
//! with a wrong checksum waits while all rows are checked. If they are intact, the pages that the check has
//! read get new checksums, and the work is repeated. Otherwise it fails, and so does all later work that
//! needs such a page.
//!
//! An outdated page has a valid checksum. So if the data is corrupt although no page has failed, any page
//! may be the wrong one, and all work fails, also after a restart.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::SharedDatabase;
use crate::rows::read_error::SourceError;
use crate::sqlite::vfs::checked_pages;
use crate::store::{Fault, StorageError};

/// A checkpoint can bring in more of another program's pages after a renewal. But if the same work still
/// fails after so many, the disk does not keep what is written.
const MAX_RENEWALS: u32 = 16;

thread_local! {
    static WAITING: Cell<Waiting> = const { Cell::new(Waiting::Allowed) };
}

/// Whether this thread waits for a check of the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Allowed,
    Forbidden,
    /// It is forbidden, and some work has failed for that reason.
    Needed,
}

/// Runs a `read` of any backend. `None` if it would have to wait for a check of all rows.
pub(crate) fn without_row_check<T>(
    read: impl FnOnce() -> Result<T, StorageError>,
) -> Result<Option<T>, StorageError> {
    WAITING.set(Waiting::Forbidden);
    let result = read();
    if WAITING.replace(Waiting::Allowed) == Waiting::Needed {
        return Ok(None);
    }
    result.map(Some)
}

/// What is wrong with the rows, and which pages that rules out.
#[derive(Clone)]
enum Corruption {
    InFailedPages(String),
    Anywhere(String),
}

/// Lets all work that meets a failed page share one check of the rows.
#[derive(Default)]
pub(super) struct RowCheck {
    /// Held during a check.
    turn: Mutex<()>,
    /// How often the rows were found intact.
    passes: AtomicU64,
    /// Stays until a check passes or the file is replaced.
    found: Mutex<Option<Corruption>>,
}

impl RowCheck {
    pub(super) fn passes(&self) -> u64 {
        self.passes.load(Ordering::SeqCst)
    }

    fn defect(&self) -> Option<String> {
        let (Corruption::InFailedPages(defect) | Corruption::Anywhere(defect)) =
            self.found.lock().clone()?;
        Some(defect)
    }

    pub(super) fn blame_failed_pages(&self, defect: String) {
        let mut found = self.found.lock();
        found.get_or_insert(Corruption::InFailedPages(defect));
    }
}

impl SharedDatabase {
    /// The rows are intact, accepted or replaced.
    pub(super) fn trust_rows(&self) {
        let mut found = self.row_check.found.lock();
        *found = None;
        self.applied_file.set_needs_check(false);
        self.row_check.passes.fetch_add(1, Ordering::SeqCst);
    }

    /// Rules out all pages, unless `defect` is outdated because there are more than `passes` by now.
    /// Returns the error to report.
    pub(super) fn distrust_rows(&self, defect: &str, passes: u64) -> StorageError {
        let mut found = self.row_check.found.lock();
        if self.row_check.passes() != passes {
            return self.corrupt(defect);
        }
        let cause = format!("{defect}; any key may be wrong, so none is read from this file");
        *found = Some(Corruption::Anywhere(cause.clone()));
        self.applied_file.set_needs_check(true);
        drop(found);
        self.applied_file.sync();
        self.corrupt(&cause)
    }

    fn corrupt(&self, cause: &str) -> StorageError {
        SourceError::wrong_rows(&self.path, cause).into()
    }

    /// For a database that may have outdated pages. If it has, it still opens, so that the node can report
    /// the corruption and be repaired.
    pub(super) fn check_rows_before_use(&self) -> Result<(), StorageError> {
        tracing::info!(
            target: "aspen::store::sqlite",
            "Checking all rows of {}, because its write-ahead log may be incomplete, or an earlier check has failed",
            self.path.display()
        );
        if let Err(error) = self.with_plain_view(|view| view.check_rows_and_renew()) {
            let defect = error.corruption().ok_or(error)?;
            let defect = format!("{defect}, as after a lost write or a lost write-ahead log");
            self.distrust_rows(&defect, self.row_check.passes());
        }
        Ok(())
    }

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
            if let Some(Corruption::Anywhere(cause)) = &*self.row_check.found.lock() {
                return Err(self.corrupt(cause));
            }
            let passes = self.row_check.passes();
            checked_pages::take_failed_page();
            let error = match work() {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let Some(page) = checked_pages::take_failed_page() else {
                return Err(match error.fault() {
                    Some(Fault::Corruption(defect)) => self.distrust_rows(&defect, passes),
                    _ => error,
                });
            };
            let defect = match self.row_check.defect() {
                None if WAITING.get() != Waiting::Allowed => {
                    WAITING.set(Waiting::Needed);
                    return Err(error);
                }
                None if renewals < MAX_RENEWALS => self.check_rows_since(passes)?,
                None => Some("a new one does not last".to_owned()),
                known => known,
            };
            if let Some(defect) = defect {
                let cause = format!("page {page} has a wrong checksum, and {defect}");
                return Err(self.corrupt(&cause));
            }
            renewals += 1;
        }
    }

    /// What is wrong with the rows. Checks them, unless that is known, or a check has passed since there
    /// were so many `passes`.
    fn check_rows_since(&self, passes: u64) -> Result<Option<String>, StorageError> {
        let check = &self.row_check;
        let _turn = check.turn.lock();
        let known = check.defect();
        if known.is_some() || check.passes() != passes {
            return Ok(known);
        }
        let Err(error) = self.with_view(|view| view.check_rows_and_renew()) else {
            return Ok(None);
        };
        let Some(Fault::Corruption(defect)) = error.fault() else {
            return Err(error);
        };
        check.blame_failed_pages(defect.clone());
        Ok(Some(defect))
    }
}
