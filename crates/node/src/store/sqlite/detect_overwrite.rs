//! Notices that another program has put other content into the database while the node uses it.
//!
//! The file keeps its name and its inode, so the check of the data directory sees nothing. A
//! program can overwrite the file in two ways:
//!
//! - Through SQLite, as `.restore` in its shell does. Then the last applied entry in the database
//!   differs from the one that the node remembers, or the pages have gained or lost their reserved bytes.
//! - Without SQLite, as `cp` does. Connections do not see that: they have pages in their caches and
//!   in the write-ahead log. But the [count of applied entries](wal_matches_database) in the file's
//!   header goes back, or jumps above the highest count that this node has written. Or the file is
//!   no longer in WAL mode, or is too short to have a header.
//!
//! Invariant: after such a change the node neither commits nor checkpoints. Both would mix pages of
//! two states. The next start applies the missing entries from the Raft log, or fails.
//!
//! The node notices an overwrite within a second, and reads in that second may be wrong. It misses a copy
//! that SQLite's shell made after the current write-ahead log began. For redb files, only the next start
//! checks.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use rusqlite::Connection;

use super::SharedDatabase;
use crate::store::StorageError;
use aspen_base::model::checksum::Coverage;
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::vfs::checked_pages::{self, OnMismatch};
use aspen_migration::sqlite::{self, Access, wal_matches_database};

/// What the node expects to find in its open database. Anything else means that the file was overwritten.
pub(super) struct ExpectedContents {
    path: PathBuf,
    file: Arc<File>,
    /// The valid range of the count of applied entries in the file's header: from its value at the last
    /// check to the highest value that this node has committed, which a checkpoint may copy into the
    /// file.
    counts: Mutex<(u32, u32)>,
}

impl ExpectedContents {
    /// Takes the valid range from a database that `connection` has just opened.
    pub(super) fn new(path: &Path, file: &Arc<File>, connection: &Connection) -> Self {
        // An error is ignored here: the next read of the database reports it.
        let lowest = wal_matches_database::count_in_file(file)
            .ok()
            .flatten()
            .unwrap_or(0);
        let highest = wal_matches_database::count_seen_by(connection).unwrap_or(lowest);
        Self {
            path: path.to_owned(),
            file: Arc::clone(file),
            counts: Mutex::new((lowest, highest)),
        }
    }

    /// Makes `count` the highest valid count, because the writer is about to commit it.
    pub(super) fn allow(&self, count: u32) {
        self.counts.lock().1 = count;
    }

    /// Fails if the file was overwritten without SQLite. Otherwise the count in the file becomes
    /// the lowest valid count.
    pub(super) fn check_file(&self) -> Result<(), StorageError> {
        let mut counts = self.counts.lock();
        // Try twice: a checkpoint may write these bytes during the read, which can give a wrong
        // count.
        for _ in 0..2 {
            match wal_matches_database::count_in_file(&self.file) {
                Ok(Some(found)) if wal_matches_database::is_between(counts.0, found, counts.1) => {
                    counts.0 = found;
                    return Ok(());
                }
                // An I/O error does not show an overwrite. SQLite reports it at its next access.
                Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => return Ok(()),
                _ => {}
            }
        }
        Err(StorageError::Overwritten(self.path.clone()))
    }

    /// Fails if the file was overwritten, with or without SQLite, or if a corrupt index hides the record
    /// of its last applied entry. `applied` is the last entry that this node has applied to the database.
    pub(super) fn check(
        &self,
        connection: &Connection,
        applied: Option<LogId>,
    ) -> Result<(), StorageError> {
        self.check_file()?;
        match wal_matches_database::last_applied(connection) {
            Ok(found) if found != applied => Err(self.other_position(connection, applied)),
            // Errors, such as a lock or a corrupt page, are ignored here. The next read or write
            // that meets them reports them.
            _ => Ok(()),
        }
    }

    /// The error for a lookup of the last applied entry that did not return `applied`. If the table
    /// itself has `applied`, the index is corrupt. Otherwise the file was overwritten.
    fn other_position(&self, connection: &Connection, applied: Option<LogId>) -> StorageError {
        // This scan does not use the index.
        let in_table = sqlite::metadata(connection).map(Metadata::new);
        if matches!(in_table, Ok(Ok(metadata)) if metadata.last_applied == applied) {
            return SourceError::wrong_rows(&self.path, "the index of its metadata is wrong")
                .into();
        }
        StorageError::Overwritten(self.path.clone())
    }
}

impl SharedDatabase {
    /// Fails if the database header, as `connection` last read it, disagrees with the writer about
    /// whether pages have reserved bytes for a checksum. The writer could otherwise write checksums over
    /// data.
    pub(super) fn require_same_page_layout(
        &self,
        connection: &Connection,
    ) -> Result<(), StorageError> {
        let expected = self.has_page_checksums.load(Ordering::Relaxed);
        if checked_pages::are_kept(connection, c"main").is_ok_and(|kept| kept != expected) {
            return Err(StorageError::Overwritten(self.path.clone()));
        }
        Ok(())
    }

    /// Fails if another program has restored a different database through SQLite. The restored pages have
    /// no valid checksums, so the writer cannot read them, and this check uses a connection that ignores
    /// page checksums. Other errors are left to the next read or write. The caller holds the writer's
    /// lock.
    pub(super) fn require_no_restore(&self, applied: Option<LogId>) -> Result<(), StorageError> {
        let Ok(connection) = sqlite::open(&self.path, Access::Read) else {
            return Ok(());
        };
        // `verify_reads` fails if corruption, not a restore, has changed the number of reserved bytes.
        if checked_pages::verify_reads(&connection, c"main", OnMismatch::Ignore).is_ok() {
            self.require_same_page_layout(&connection)?;
        }
        // The row checksum's record repeats the last applied entry. If that record still covers all rows,
        // the two agree, so a restore has changed the position, not corruption.
        if let Ok(Ok(found)) = sqlite::metadata(&connection).map(Metadata::new)
            && found.last_applied != applied
            && found.checksum().coverage == Coverage::Whole
        {
            return Err(StorageError::Overwritten(self.path.clone()));
        }
        Ok(())
    }
}
