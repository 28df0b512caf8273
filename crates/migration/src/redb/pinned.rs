//! Reads a redb database that this process has open, and verifies the checksum of every page that is
//! read. redb's own reads verify no checksums.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

use redb::{Database, ReadTransaction, ReadableDatabase as _};

use super::cursor::{self, BytesSink, CheckedTable, Direction, ReadPage};
use super::header::{HEADER_BYTES, Header};
use super::tables::SNAPSHOTS;
use super::tree::TreeError;

/// The latest commit, whose pages redb does not reuse while this value lives.
pub struct PinnedCommit {
    /// The open read transaction is what keeps redb from reusing the pages.
    pub read: ReadTransaction,
    header: Header,
    pages: ReadPage,
}

impl PinnedCommit {
    /// Pins the latest commit of `database`. `pages` reads the database's file, and `length` is the
    /// file's length.
    ///
    /// No transaction may commit during this call, and the last commit must be durable: only then does
    /// the header in the file describe the commit that redb reads.
    pub fn new(database: &Database, pages: ReadPage, length: u64) -> Result<Self, redb::Error> {
        let (read, mut bytes) = (database.begin_read()?, [0; HEADER_BYTES]);
        pages(0, &mut bytes)?;
        let header = Header::parse(bytes, length).map_err(corrupted)?;
        Ok(Self {
            read,
            header,
            pages,
        })
    }

    fn tables(&self) -> Result<BTreeMap<String, CheckedTable>, redb::Error> {
        let commit = self.header.commit().map_err(corrupted)?;
        cursor::tables(&self.pages, self.header.layout(), &commit).map_err(unreadable)
    }

    /// Hands the rows of `table` from the key `first` on to `sink`.
    pub(crate) fn scan(
        &self,
        table: &str,
        first: &[u8],
        sink: BytesSink<'_, ()>,
    ) -> Result<(), redb::Error> {
        let tables = self.tables()?;
        let missing = || corrupted(format!("it has no table {table}"));
        let scanned = tables
            .get(table)
            .ok_or_else(missing)?
            .scan(Direction::From(first), sink);
        scanned.map(drop).map_err(unreadable)
    }

    /// Verifies the pages of all tables except the legacy snapshots, which a node never reads. Calls
    /// `step` for each row, and skips the rest of the current table if `step` returns true.
    pub fn verify(&self, step: &dyn Fn() -> bool) -> Result<(), redb::Error> {
        let mut sink = |_: &[u8], _: &[u8]| {
            if step() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        for (_, table) in self.tables()?.iter().filter(|(name, _)| *name != SNAPSHOTS) {
            table
                .scan(Direction::From(b""), &mut sink)
                .map_err(unreadable)?;
        }
        Ok(())
    }
}

fn corrupted(reason: impl ToString) -> redb::Error {
    redb::Error::Corrupted(reason.to_string())
}

fn unreadable(error: TreeError) -> redb::Error {
    match error {
        TreeError::Read(error) if error.kind() != io::ErrorKind::UnexpectedEof => error.into(),
        error => corrupted(error),
    }
}
