//! Which write-ahead log belongs to a database.
//!
//! SQLite plays any whole log into the database that lies beside it. Where somebody has put an older
//! copy of one of the two back, old and new pages are mixed, and most of the time nothing notices. So
//! the states of a database are told apart by the entries that its commits have applied: the count
//! only grows. The first commit of each log notes the count, as the database has it before, in a field
//! of the header that SQLite keeps for applications (`user_version`,
//! <https://sqlite.org/fileformat2.html>). A checkpoint copies the log's pages from there on. So the
//! count in the database alone is never lower than that at the beginning of its log, and never higher
//! than that of both together.
//!
//! The header is on the first page, and SQLite writes the pages of a commit in their order. So the note
//! is at a known place of the log. It has no commit of its own: a log with nothing else would not tell
//! how far it leads. Later commits leave the field as it is, since each would have to write that page,
//! too.
//!
//! The first page may carry an older note, or none (0), where another program or a release before 0.2
//! began the log. Then less is known of that log, and nothing is wrong. The same holds after a first
//! commit that was larger than the page cache: it begins with other pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _};

use crate::format::record;

/// Where the count is in a database file: 4 bytes, big-endian.
const OFFSET: usize = 60;
/// Bytes before the first page in a log: its header, and that of a frame
/// (<https://sqlite.org/fileformat2.html#wal_file_format>).
const HEADERS: usize = 32 + 24;

/// The count that is noted at the beginning of a log; `None` if there is none.
///
/// # Errors
/// When it cannot be read.
pub fn at_beginning(log: &File) -> io::Result<Option<u32>> {
    let mut bytes = [0; HEADERS + OFFSET + 4];
    match log.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let number = |at: usize| {
        let bytes = bytes.get(at..).and_then(<[u8]>::first_chunk::<4>);
        bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
    };
    // Of this log, and not left of an older one; and the first page.
    let is_of_log = bytes[16..24] == bytes[40..48];
    let noted = (is_of_log && number(32) == 1).then(|| number(HEADERS + OFFSET));
    Ok(noted.filter(|count| *count != 0))
}

/// The count as a connection sees it, modulo 2^32.
///
/// # Errors
/// When SQLite cannot read it, or it is damaged.
pub fn seen_by(connection: &Connection) -> rusqlite::Result<u32> {
    const LAST: &str = "SELECT value FROM state_machine_meta WHERE key = ?1";
    let last = connection.query_row(LAST, [record::LAST_APPLIED], |row| {
        record::last_applied(row.get_ref(0)?.as_blob()?).map_err(|error| {
            rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, Box::new(error))
        })
    });
    let next = last
        .optional()?
        .flatten()
        .map(|last| last.index.wrapping_add(1));
    let applied = u32::try_from(next.unwrap_or(0) & u64::from(u32::MAX)).unwrap_or(0);
    // The field never goes back, whoever wrote it.
    let noted = connection.query_row("PRAGMA user_version", [], |row| row.get::<_, i32>(0))?;
    let noted = noted.cast_unsigned();
    Ok(match noted != 0 && is_upto(applied, noted) {
        true => noted,
        false => applied,
    })
}

/// Notes the count, in the transaction that is open and has changed nothing yet.
///
/// # Errors
/// When SQLite cannot read or write it.
pub fn note(connection: &Connection) -> rusqlite::Result<()> {
    let count = seen_by(connection)?;
    connection.pragma_update(None, "user_version", count.cast_signed())
}

/// Whether a log that begins with one count goes on from a database that has another, and together
/// they have a third.
#[must_use]
pub fn belong_together(at_beginning: Option<u32>, in_database: u32, with_log: u32) -> bool {
    is_upto(in_database, with_log)
        && at_beginning
            .is_none_or(|beginning| in_database == with_log || is_upto(beginning, in_database))
}

/// Whether `b` is not lower than `a`. The count begins anew after 2^32 entries.
fn is_upto(a: u32, b: u32) -> bool {
    b.wrapping_sub(a) <= u32::MAX / 2
}
