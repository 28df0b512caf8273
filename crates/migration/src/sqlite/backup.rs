//! The mark of a backup that was made of a running node.
//!
//! A backup is a complete state machine. If an operator puts it in place of `state-machine.db`, a
//! node must not use it: the Raft log beside it does not continue from that state, and SQLite would
//! replay an old write-ahead log into it. So a backup has a mark in the header's application ID
//! (<https://sqlite.org/fileformat2.html#application_id>), which nothing else uses. A starting node
//! refuses a marked file, and a restore makes a file without the mark.
//!
//! The program that saves a backup also writes [a summary of the contents](Contents) into the backup. The
//! summary covers the metadata too, and it protects the backups of nodes that keep no checksums.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rusqlite::OpenFlags;

use super::OpenError;
use super::vfs::{checked_pages, page_checksum};
use crate::rows::backup_contents::{CONTENTS_KEY, Contents};

/// The application ID of a backup.
const APPLICATION_ID: [u8; 4] = *b"AspB";
/// The offset of the application ID in a database file.
const APPLICATION_ID_OFFSET: u64 = 68;

/// Marks the database in `file` as a backup. No connection may have it open.
pub fn mark(file: &File) -> io::Result<()> {
    file.write_all_at(&APPLICATION_ID, APPLICATION_ID_OFFSET)?;
    let mut page = [0; page_checksum::PAGE_BYTES];
    if file.read_exact_at(&mut page, 0).is_ok() && page_checksum::is_kept(&page) {
        page_checksum::seal(1, &mut page);
        file.write_all_at(&page, 0)?;
    }
    Ok(())
}

/// Whether the database in `file` is a backup, regardless of its companion files.
///
/// # Errors
/// When it cannot be read. A file that is too short for a mark counts as unmarked.
pub fn is_marked(file: &File) -> io::Result<bool> {
    let mut found = [0; APPLICATION_ID.len()];
    match file.read_exact_at(&mut found, APPLICATION_ID_OFFSET) {
        Ok(()) => Ok(found == APPLICATION_ID),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes `contents` into the backup at `path`. No connection may have the backup open.
pub fn write_contents(path: &Path, contents: &Contents) -> Result<(), OpenError> {
    let written = (|| {
        let connection = super::connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        checked_pages::write_checksums(&connection)?;
        super::without_journal(&connection)?;
        let text = serde_json::to_vec(contents)
            .map_err(|error| rusqlite::Error::ToSqlConversionFailure(Box::new(error)))?;
        connection.execute(
            "INSERT OR REPLACE INTO state_machine_meta(key, value) VALUES (?1, ?2)",
            (CONTENTS_KEY, text),
        )?;
        connection.close().map_err(|(_, error)| error)
    })();
    written.map_err(OpenError::sqlite(path))
}
