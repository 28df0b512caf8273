//! Decides what happens when a page has a wrong checksum (a *failed* page).
//!
//! A failed page need not be corrupt: other programs may write to the database, and they do not update
//! page checksums. So an operation that meets a failed page waits while all rows are checked against the
//! row checksum. If the rows are intact, the pages that the check has read get new checksums, and the
//! operation is retried. Otherwise the operation fails, and so does every later operation that needs a
//! failed page. The node cannot tell another program's pages from the corrupt one, so after a `VACUUM` that
//! can mean all keys.
//!
//! An outdated page, as left by a lost write, has a valid checksum. So if the data is corrupt although no
//! page has failed, any page may be the wrong one. Then all operations fail, even after a restart.
//!
//! If a page has failed, the node takes it for the cause of the corruption, and so still uses an outdated
//! page elsewhere.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::SharedDatabase;
use crate::store::{Fault, StorageError};
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::vfs::checked_pages;

/// How often one operation is retried after page checksums were renewed. One renewal may not be enough,
/// because a checkpoint can bring in more of another program's pages. If the operation still fails after
/// this many, the disk is not keeping what is written.
const MAX_RENEWALS: u32 = 16;

thread_local! {
    static WAITING: Cell<Waiting> = const { Cell::new(Waiting::Allowed) };
}

/// Whether this thread may wait for a check of all rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Allowed,
    Forbidden,
    /// Waiting is forbidden, and an operation has failed because it would have had to wait.
    Needed,
}

/// Runs `read`, on any backend, without waiting for a check of all rows. Returns `None` if the read met a
/// failed page and needs that check.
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

/// What is wrong with the rows, and which pages are unusable as a result.
#[derive(Clone)]
enum Corruption {
    /// The failed pages explain the corruption. Pages with a valid checksum are still used.
    InFailedPages(String),
    /// No page has failed, so any page may be wrong, and none is used.
    Anywhere(String),
}

/// Lets all operations that meet a failed page share one check of the rows.
#[derive(Default)]
pub(super) struct RowCheck {
    /// Held during a check.
    turn: Mutex<()>,
    /// How often the rows were found intact. A thread compares this count before and after an operation,
    /// to learn whether a check has passed meanwhile.
    passes: AtomicU64,
    /// The known corruption. It stays until a check passes or the file is replaced.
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
    /// Clears the known corruption, because the rows were found intact, accepted by an operator, or
    /// replaced.
    pub(super) fn trust_rows(&self) {
        let mut found = self.row_check.found.lock();
        *found = None;
        self.applied_file.set_needs_check(false);
        self.row_check.passes.fetch_add(1, Ordering::SeqCst);
    }

    /// Marks all pages as unusable because of `defect`, and returns the error to report. `passes` is the
    /// count of passed checks from before the defect was found. If a check has passed since, the defect
    /// is outdated and nothing is marked.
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

    /// Checks all rows at a start, because the database may have outdated pages. Corruption is recorded
    /// but not returned: the database still opens, so that the node can report the corruption and be
    /// repaired.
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

    /// Runs `work`. If it meets a failed page, checks all rows and retries, as the module describes. So
    /// `work` must have no effect when it fails. The caller must hold neither the writer's lock nor a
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

    /// Checks all rows, and returns their defect; `None` if they are intact. Skips the check if a defect
    /// is already known, or if another check has passed since the count of passed checks was `passes`.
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
