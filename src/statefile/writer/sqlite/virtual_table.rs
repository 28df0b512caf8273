//! The table `aspen_feed` that SQLite selects the rows of a copy from. It is virtual: its rows are
//! those of a [`Feed`], as they come.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};
use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::vtab::{
    Context, Filters, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};
use rusqlite::{Connection, ffi};

use super::DIRTY_TAIL_BYTES;
use crate::fs::durable::{self, WriteBehind};
use crate::os::system_resources::memory;
use crate::statefile::copy_rows::Feed;

/// Makes the table. `written` is the file that the table's rows are written to. The returned
/// closure gives the feed back, so that the caller can read the idempotent writes that follow the
/// rows.
pub(super) fn create(
    connection: &Connection,
    feed: Feed,
    written: Option<File>,
) -> rusqlite::Result<impl FnOnce() -> Option<Feed>> {
    const TABLE: Module<FeedTable> = Module::eponymous_only_module();
    let shared = Arc::new(Mutex::new(Some(RowsToInsert {
        feed,
        written: written.and_then(|file| {
            let behind = WriteBehind::new(file.try_clone().ok()?, memory::total() / 4);
            Some((file, behind))
        }),
        since_writeback: 0,
        at: 0,
    })));
    // A panic fails the copy, so nobody uses the rows after it.
    let rows = AssertUnwindSafe(Arc::clone(&shared));
    connection.create_module(c"aspen_feed", &TABLE, Some(rows))?;
    Ok(move || shared.lock().take().map(|rows| rows.feed))
}

/// The rows that SQLite is inserting.
struct RowsToInsert {
    feed: Feed,
    /// The file being written. It is kept here to make the kernel write it to disk during the copy.
    written: Option<(File, WriteBehind)>,
    since_writeback: u64,
    at: i64,
}

impl RowsToInsert {
    fn advance(&mut self) -> bool {
        let more = self.feed.advance();
        self.at += 1;
        if let (Some((key, value)), Some((file, behind))) = (self.feed.row(), &mut self.written) {
            self.since_writeback += (key.len() + value.len()) as u64;
            if self.since_writeback > durable::COPY_CHUNK {
                self.since_writeback = 0;
                let end = file.metadata().map_or(0, |metadata| metadata.len());
                behind.reach(end.saturating_sub(DIRTY_TAIL_BYTES));
            }
        }
        more
    }
}

/// The virtual table `aspen_feed(key, value)`; it can be read once.
#[repr(C)]
struct FeedTable {
    base: ffi::sqlite3_vtab,
    rows: Arc<Mutex<Option<RowsToInsert>>>,
}

// SAFETY: only SQLite uses the pointers in `base`, and `rows` is `Send`.
unsafe impl Send for FeedTable {}

#[repr(C)]
struct FeedCursor {
    base: ffi::sqlite3_vtab_cursor,
    rows: Option<RowsToInsert>,
    shared: Arc<Mutex<Option<RowsToInsert>>>,
    more: bool,
}

impl Drop for FeedCursor {
    /// Gives the feed back: it still holds the idempotent writes, which follow the rows.
    fn drop(&mut self) {
        let mut shared = self.shared.lock();
        *shared = self.rows.take();
    }
}

// SAFETY: the struct is `repr(C)` and begins with `sqlite3_vtab`, as the trait demands.
unsafe impl VTab for FeedTable {
    type Aux = AssertUnwindSafe<Arc<Mutex<Option<RowsToInsert>>>>;
    type Cursor<'a> = FeedCursor;

    fn connect(
        db: &mut VTabConnection,
        aux: Option<&Self::Aux>,
        _module: &str,
        _database: &str,
        _table: &str,
        _arguments: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Self)> {
        db.config(VTabConfig::DirectOnly)?;
        let rows = aux.map(|rows| Arc::clone(rows)).unwrap_or_default();
        let base = ffi::sqlite3_vtab::default();
        Ok((
            Cow::Borrowed(c"CREATE TABLE x(key TEXT, value TEXT)"),
            Self { base, rows },
        ))
    }

    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        info.set_estimated_rows(i64::MAX);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<FeedCursor> {
        let rows = self.rows.lock().take();
        Ok(FeedCursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            rows,
            shared: Arc::clone(&self.rows),
            more: false,
        })
    }
}

// SAFETY: the struct is `repr(C)` and begins with `sqlite3_vtab_cursor`, as the trait demands.
unsafe impl VTabCursor for FeedCursor {
    fn filter(&mut self, _: c_int, _: Option<&CStr>, _: &Filters<'_>) -> rusqlite::Result<()> {
        VTabCursor::next(self)
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.more = self.rows.as_mut().is_some_and(RowsToInsert::advance);
        Ok(())
    }

    fn eof(&self) -> bool {
        !self.more
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        match self.rows.as_ref().and_then(|rows| rows.feed.row()) {
            Some((key, _)) if column == 0 => context.set_result(ValueRef::Text(key)),
            Some((_, value)) => context.set_result(ValueRef::Text(value)),
            None => Ok(()),
        }
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(self.rows.as_ref().map_or(0, |rows| rows.at))
    }
}
