//! Checks whether SQLite's write-ahead log (WAL) belongs to a database.
//!
//! SQLite replays any intact WAL into the database beside it. If an older copy of one of the two
//! files was put back, old and new pages are mixed, usually without any error. To detect this, each
//! state of a database is identified by a *count*: the number of Raft entries that were applied to
//! it. The count only grows.
//!
//! Every commit records the count from before that commit, because any commit may begin a new WAL:
//! SQLite starts one once a checkpoint of any program has copied all pages. The count is in
//! `user_version`, a field of the database header that SQLite keeps for applications
//! (<https://sqlite.org/fileformat2.html>). A WAL begins when the database is at the count of its
//! first commit, and checkpoints only move the database forward. So if the two files belong
//! together:
//!
//! count at the beginning of the WAL <= count of the database alone <= count of database and WAL
//!
//! The header is on the first page, and SQLite writes the pages of a commit in their order. So the
//! recorded count is at a known offset in the WAL. The count is written in the same commit as the
//! first entries. A separate commit could leave a WAL that has the count but no last applied entry,
//! and such a WAL would not show which state it ends in.
//!
//! The first page may hold an older count, or none (0), if another program or a release before 0.3
//! began the WAL. Then less is known about that WAL, which is not an error. The same is true if the
//! first commit was larger than the page cache: such a commit begins with other pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _};

use super::{WAL_MODE, WRITE_VERSION_AT};
use aspen_base::model::raft_metadata::{self, LogId};

/// Where the count is in a database file: 4 bytes, big-endian.
const OFFSET: usize = 60;
/// Bytes before the first page in a WAL: its header, and that of a frame
/// (<https://sqlite.org/fileformat2.html#wal_file_format>).
const WAL_HEADERS_BYTES: usize = 32 + 24;

/// The count that is recorded at the beginning of a WAL. `None` if the WAL does not begin with
/// page 1, or if that page has no count.
pub fn count_at_wal_start(wal: &File) -> io::Result<Option<u32>> {
    let mut bytes = [0; WAL_HEADERS_BYTES + OFFSET + 4];
    match wal.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let number = |at: usize| {
        let bytes = bytes.get(at..).and_then(<[u8]>::first_chunk::<4>);
        bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
    };
    // The frame must belong to this WAL, not be left over from an older one, and must hold page 1.
    let salts_match = bytes[16..24] == bytes[40..48];
    let recorded = (salts_match && number(32) == 1).then(|| number(WAL_HEADERS_BYTES + OFFSET));
    Ok(recorded.filter(|count| *count != 0))
}

/// The count that is recorded in a database file, without its WAL; 0 if there is none. `None` if
/// the file is not in WAL mode, for example if it is a backup.
///
/// # Errors
/// When the file cannot be read, or is too short to have a count.
pub fn count_in_file(database: &File) -> io::Result<Option<u32>> {
    let mut header = [0; OFFSET + 4];
    database.read_exact_at(&mut header, 0)?;
    let count = header.last_chunk().copied().map(u32::from_be_bytes);
    Ok(count.filter(|_| header[WRITE_VERSION_AT] == WAL_MODE))
}

/// The last applied entry as a connection sees it.
///
/// # Errors
/// When SQLite cannot read it, or it is corrupt.
pub fn last_applied(connection: &Connection) -> rusqlite::Result<Option<LogId>> {
    const SELECT: &str = "SELECT value FROM state_machine_meta WHERE key = ?1";
    let mut select = connection.prepare_cached(SELECT)?;
    let last = select.query_row([raft_metadata::LAST_APPLIED], |row| {
        raft_metadata::last_applied(row.get_ref(0)?.as_blob()?).map_err(|error| {
            rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, Box::new(error))
        })
    });
    Ok(last.optional()?.flatten())
}

/// The count as a connection sees it, modulo 2^32: the number of applied entries, or the recorded
/// count if that is larger.
///
/// # Errors
/// When SQLite cannot read it, or it is corrupt.
pub fn count_seen_by(connection: &Connection) -> rusqlite::Result<u32> {
    let next = last_applied(connection)?.map(|last| last.index.wrapping_add(1));
    let applied = u32::try_from(next.unwrap_or(0) & u64::from(u32::MAX)).unwrap_or(0);
    // Return the larger of the two numbers, so that the recorded count never decreases, even if
    // another program has set `user_version`.
    let recorded = connection
        .prepare_cached("PRAGMA user_version")?
        .query_row([], |row| row.get::<_, i32>(0))?;
    let recorded = recorded.cast_unsigned();
    Ok(if recorded != 0 && is_at_most(applied, recorded) {
        recorded
    } else {
        applied
    })
}

/// Records the count in the open transaction, which must not have changed anything yet. Returns it.
pub fn record_count_in_transaction(connection: &Connection) -> rusqlite::Result<u32> {
    let count = count_seen_by(connection)?;
    connection.pragma_update(None, "user_version", count.cast_signed())?;
    Ok(count)
}

/// Whether checkpoints can explain that the count in a database file went from `before` to `count`.
/// `highest` is the highest count that was written to a WAL. A `before` of 0 means that the file
/// had no count.
#[must_use]
pub fn is_between(before: u32, count: u32, highest: u32) -> bool {
    count == before || ((before == 0 || is_at_most(before, count)) && is_at_most(count, highest))
}

/// Whether a WAL continues a database. The arguments are the counts at the beginning of the WAL, in
/// the database alone, and in the database with its WAL. If the WAL adds no entries, the count at
/// its beginning is not checked.
#[must_use]
pub(crate) fn belong_together(at_wal_start: Option<u32>, in_database: u32, with_wal: u32) -> bool {
    is_at_most(in_database, with_wal)
        && at_wal_start
            .is_none_or(|beginning| in_database == with_wal || is_at_most(beginning, in_database))
}

/// Whether `a` is at most `b`. The count wraps around after 2^32 entries.
fn is_at_most(a: u32, b: u32) -> bool {
    b.wrapping_sub(a) <= u32::MAX / 2
}
