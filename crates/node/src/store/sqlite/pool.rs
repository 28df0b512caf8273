//! A fixed number of read connections, opened before they are needed. If the disk hangs, opening a
//! connection may block, but an open connection can still read the data in the kernel's page cache.

use std::path::{Path, PathBuf};

use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;

use crate::store::StorageError;
use aspen_base::os::blocking_pool::assert_may_wait;
use aspen_migration::sqlite::vfs::checked_pages::{self, OnMismatch};
use aspen_migration::sqlite::{self, Access, OpenError};

/// Page cache of one reader, for the upper levels of the trees. The lower levels are in the
/// kernel's cache, which all readers share.
const CACHE_KIB: i64 = 2 * 1024;

/// The read connections. A read waits while all are in use, or while the file is being exchanged.
pub(crate) struct Pool {
    path: PathBuf,
    state: Mutex<PoolState>,
    returned: Condvar,
}

struct PoolState {
    idle: Vec<Connection>,
    /// How many connections are in use.
    used: u32,
    /// The maximum number of connections.
    size: u32,
    /// No connection is handed out, because the file is being exchanged or closed.
    paused: bool,
    closed: bool,
}

impl Pool {
    /// Opens `size` read connections to the database at `path`, but at least one.
    pub(crate) fn new(path: &Path, size: u32) -> Result<Self, StorageError> {
        let size = size.max(1);
        let state = PoolState {
            idle: (0..size).map(|_| open(path)).collect::<Result<_, _>>()?,
            used: 0,
            size,
            paused: false,
            closed: false,
        };
        Ok(Self {
            path: path.to_owned(),
            state: Mutex::new(state),
            returned: Condvar::new(),
        })
    }

    /// Runs `work` with a connection that no other thread uses meanwhile. Waits until one is free.
    pub(crate) fn read<T>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StorageError> {
        assert_may_wait();
        let connection = self.take()?;
        let result = work(&connection);
        self.give_back(Some(connection));
        result.map_err(|source| StorageError::sqlite("read", &self.path, source))
    }

    fn take(&self) -> Result<Connection, StorageError> {
        let mut state = self.state.lock();
        loop {
            if state.closed {
                return Err(StorageError::Closed);
            }
            if !state.paused && state.used < state.size {
                state.used += 1;
                if let Some(connection) = state.idle.pop() {
                    return Ok(connection);
                }
                // Replaces a connection that was dropped after an error, or could not be opened.
                drop(state);
                return open(&self.path).map_err(|error| {
                    self.give_back(None);
                    error.into()
                });
            }
            self.returned.wait(&mut state);
        }
    }

    fn give_back(&self, connection: Option<Connection>) {
        let mut state = self.state.lock();
        state.used -= 1;
        if !state.closed && !state.paused {
            // Drop a connection whose transaction is still open after an error: it would keep the
            // write-ahead log from being reset.
            state
                .idle
                .extend(connection.filter(Connection::is_autocommit));
            drop(state);
            self.returned.notify_one();
        } else {
            // Close the connection before waking the thread that waits for it to close.
            drop(connection);
            drop(state);
            self.returned.notify_all();
        }
    }

    /// Lets reads finish and closes all connections; new reads wait for [`resume`](Self::resume).
    pub(super) fn pause(&self) {
        let mut state = self.state.lock();
        state.paused = true;
        while state.used > 0 {
            self.returned.wait(&mut state);
        }
        state.idle.clear();
    }

    /// Resumes reads, on the file that is now at the path.
    pub(super) fn resume(&self) {
        let size = self.state.lock().size;
        // If a connection cannot be opened, the read that needs it retries and reports the error.
        let opened: Vec<_> = (0..size).filter_map(|_| open(&self.path).ok()).collect();
        let mut state = self.state.lock();
        (state.idle, state.paused) = (opened, false);
        drop(state);
        self.returned.notify_all();
    }

    /// Lets reads finish and closes all connections; new reads fail.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.returned.notify_all();
        self.pause();
    }
}

fn open(path: &Path) -> Result<Connection, OpenError> {
    let connection = sqlite::open(path, Access::Read)?;
    connection
        .pragma_update(None, "cache_size", -CACHE_KIB)
        .and_then(|()| checked_pages::verify_reads(&connection, c"main", OnMismatch::Fail))
        .map_err(|source| OpenError::Sqlite {
            path: path.to_owned(),
            source,
        })?;
    Ok(connection)
}
