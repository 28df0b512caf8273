//! SQLite's own check of the b-trees, which reads each page once.
//!
//! `PRAGMA quick_check` has two parts. The first walks each tree from its last page to its first, and
//! ends by reporting the pages that nothing uses. The second reads each table again, from its first row,
//! only to check the types of the columns. Every caller reads the pairs itself, and requires text. So the
//! second part is cut short, which saves a pass over a file that is larger than memory.
//!
//! SQLite has no option to skip the second part, but a progress handler can count steps. The first part
//! makes one step for each page that it visits, and it visits no page twice. It also makes a step for each
//! defect. After the first defect it only finishes the current page, which refers to at most one other page
//! for every four bytes. Any further step is therefore in the second part. A test below fails if a new
//! SQLite counts differently.

use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::{Connection, ErrorCode};

use super::{IDEMPOTENCY, META, MIGRATIONS, SNAPSHOTS, expiry, has_table};

/// SQLite instructions, or pages of its check, between two calls of the progress handler.
pub(crate) const STEPS_PER_CALL: c_int = 1_000;

/// Checks the b-trees of a connection. It owns the connection's progress handler, with which it ends
/// SQLite's check after the first part.
#[derive(Debug)]
pub(crate) struct TreeCheck {
    /// The handler interrupts the statement when this reaches 0.
    calls_left: Arc<AtomicU64>,
}

impl TreeCheck {
    /// Installs the progress handler. `should_stop` is called during all statements of `connection`, and
    /// interrupts a statement by returning true.
    pub(crate) fn install(
        connection: &mut Connection,
        mut should_stop: impl FnMut() -> bool + Send + 'static,
    ) -> rusqlite::Result<Self> {
        let calls_left = Arc::new(AtomicU64::new(u64::MAX));
        let shared = Arc::clone(&calls_left);
        let handler = move || should_stop() || shared.fetch_sub(1, Ordering::Relaxed) == 1;
        connection.progress_handler(STEPS_PER_CALL, Some(handler))?;
        Ok(Self { calls_left })
    }

    /// Checks the pages of all trees, and the small tables completely. Returns the first defect. The caller
    /// must check the rows of the pairs, and compare them with their index.
    pub(crate) fn run(&self, connection: &Connection) -> rusqlite::Result<Option<String>> {
        let pages: u32 = connection.pragma_query_value(None, "page_count", |row| row.get(0))?;
        let page_bytes: u32 = connection.pragma_query_value(None, "page_size", |row| row.get(0))?;
        let calls = pages.saturating_add(page_bytes / 4) / STEPS_PER_CALL.unsigned_abs() + 2;
        self.calls_left.store(calls.into(), Ordering::Relaxed);
        let checked = first_defect(connection, "quick_check(1)");
        let was_cut_short = self.calls_left.swap(u64::MAX, Ordering::Relaxed) == 0;
        match checked {
            Err(error)
                if was_cut_short
                    && error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {}
            Ok(None) => {}
            found => return found,
        }
        for table in [META, SNAPSHOTS, MIGRATIONS, IDEMPOTENCY, expiry::TABLE] {
            if has_table(connection, table)?
                && let Some(defect) =
                    first_defect(connection, &format!("integrity_check({table})"))?
            {
                return Ok(Some(defect));
            }
        }
        Ok(None)
    }
}

/// Runs one of SQLite's own checks, such as `integrity_check(1)`.
pub(crate) fn first_defect(
    connection: &Connection,
    check: &str,
) -> rusqlite::Result<Option<String>> {
    let verdict: String = connection.query_row(&format!("PRAGMA {check}"), [], |row| row.get(0))?;
    let finding = verdict.trim_start_matches("*** in database main ***\n");
    Ok((verdict != "ok").then(|| finding.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt as _;
    use std::path::Path;

    use super::*;
    use crate::sqlite::SCHEMA;

    const PAGE_BYTES: u32 = 512;

    /// About 10,000 pages, and many more instructions for its rows.
    fn make(path: &Path) {
        let fill = format!(
            "PRAGMA page_size = {PAGE_BYTES}; PRAGMA synchronous = OFF; {SCHEMA}
             WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 100000)
             INSERT INTO state_machine_kv SELECT printf('key-%06d', n), 'value' FROM numbers"
        );
        Connection::open(path)
            .unwrap()
            .execute_batch(&fill)
            .unwrap();
    }

    /// The result, and how often the handler was called. The call `stop_at` asks for a stop.
    fn check(path: &Path, stop_at: u64) -> (rusqlite::Result<Option<String>>, u64) {
        let mut connection = Connection::open(path).unwrap();
        let calls = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&calls);
        let should_stop = move || counted.fetch_add(1, Ordering::Relaxed) == stop_at;
        let check = TreeCheck::install(&mut connection, should_stop).unwrap();
        connection.execute_batch("BEGIN").unwrap();
        let result = check.run(&connection);
        assert!(!connection.is_autocommit(), "the view was lost");
        (result, calls.load(Ordering::Relaxed))
    }

    #[test]
    fn a_page_with_thousands_of_defects_does_not_pass_for_the_end_of_the_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        let fill = format!(
            "PRAGMA page_size = 65536; {SCHEMA}
             INSERT INTO snapshots VALUES ('', zeroblob(300000)); DELETE FROM snapshots"
        );
        Connection::open(&path)
            .unwrap()
            .execute_batch(&fill)
            .unwrap();
        let mut bytes = std::fs::read(&path).unwrap();
        let freelist_trunk = usize::from(bytes[35] - 1) << 16;
        bytes[freelist_trunk + 4..][..4].copy_from_slice(&16_382_u32.to_be_bytes());
        std::fs::write(&path, bytes).unwrap();
        assert!(check(&path, u64::MAX).0.unwrap().is_some());
    }

    #[test]
    fn the_check_of_the_trees_runs_to_its_end_and_that_of_the_rows_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        make(&path);
        let length = path.metadata().unwrap().len();
        let pages = u32::try_from(length).unwrap() / PAGE_BYTES;
        let (result, calls) = check(&path, u64::MAX);
        assert_eq!(
            (result, calls),
            (Ok(None), u64::from((pages + PAGE_BYTES / 4) / 1_000 + 2))
        );
        for stop_at in 0..calls {
            assert!(
                check(&path, stop_at).0.is_err(),
                "a stop passed for a result"
            );
        }

        // An unused page is the last thing that the first part looks for.
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.set_len(length + u64::from(PAGE_BYTES)).unwrap();
        file.write_all_at(&(pages + 1).to_be_bytes(), 28).unwrap();
        let defect = check(&path, u64::MAX).0.unwrap().unwrap();
        assert!(defect.contains("never used"), "{defect}");
    }
}
