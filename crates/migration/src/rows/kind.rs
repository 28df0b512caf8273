//! What a file is, by its magic bytes: redb or SQLite.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The first bytes of every SQLite database
/// (<https://sqlite.org/fileformat2.html#the_database_header>).
const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// The kind of a file, detected from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A redb database of any format version.
    Redb,
    /// A SQLite database.
    Sqlite,
    /// No bytes at all.
    Empty,
    /// Anything else.
    Unknown,
}

impl FileKind {
    /// Reads the first bytes of `file`; its position does not move.
    ///
    /// # Errors
    /// When reading fails.
    pub fn of(file: &File) -> io::Result<Self> {
        let mut start = [0; 16];
        let mut filled = 0;
        while filled < start.len() {
            match file.read_at(&mut start[filled..], filled as u64)? {
                0 => break,
                n => filled += n,
            }
        }
        Ok(Self::of_start(&start[..filled]))
    }

    /// The kind of a file that begins with these bytes.
    pub fn of_start(start: &[u8]) -> Self {
        match start {
            [] => Self::Empty,
            bytes if bytes.starts_with(&MAGIC) => Self::Redb,
            bytes if bytes.starts_with(SQLITE_MAGIC) => Self::Sqlite,
            _ => Self::Unknown,
        }
    }
}

/// The first bytes of every redb file.
pub(crate) const MAGIC: [u8; 9] = *b"redb\x1A\x0A\xA9\x0D\x0A";
