//! Reads the tables of a redb file of either format, through [`cursor`].
//!
//! The redb library is not used for this. It would first recover a file that was not closed, and for
//! that it reads all pages twice in key order, and holds each whole page in memory. A legacy snapshot
//! is a single page of up to 4 GiB.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use super::check::CommitChoice;
use super::cursor::salvage::Loss;
use super::cursor::{self, CheckedTable, Direction, ReadPage};
use super::orphans::Gap;
use crate::redb::error::RedbError;
use crate::rows::read_error::SourceError;
use crate::rows::sink::{EntrySink, IdempotentSink, RowSink, StopScan};
use aspen_base::model::expiry::{Expiries, Expiry};
use aspen_base::model::raft_metadata::MetadataSize;
use aspen_base::os::panics;

const ALL: Direction<'static> = Direction::From(b"");

/// Which entries a scan visits.
#[derive(Clone, Copy)]
pub(crate) enum EntryScan {
    /// The entries from this index on, in order.
    From(u64),
    /// All entries, the last one first.
    Backwards,
}

/// The name and the row count of one table of a redb file.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) rows: u64,
}

/// Reads the tables of one commit of a redb file. It maps each table's name to its cursor.
pub(crate) struct RedbReader(BTreeMap<String, CheckedTable>);

impl fmt::Debug for RedbReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.keys().fmt(f)
    }
}

impl RedbReader {
    /// Reads the header from `file`, and all pages through `read`.
    pub(crate) fn open(
        path: &Path,
        file: &File,
        commit: CommitChoice,
        read: impl Fn(u64, &mut [u8]) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self, SourceError> {
        let (header, commit) = commit.read(path, file)?;
        let read: ReadPage = Arc::new(read);
        let tables = cursor::tables(&read, header.layout(), &commit).map(Self);
        tables.map_err(|error| RedbError::Tree(error).in_file(path))
    }

    /// Opens a reader that bypasses the overlay, for reads that clients wait for. Its reads are not
    /// throttled, do not read ahead, and ignore the stop flag.
    pub(crate) fn direct(
        path: &Path,
        file: &File,
        commit: CommitChoice,
    ) -> Result<Self, SourceError> {
        let own = file.try_clone().map_err(SourceError::read(path))?;
        Self::open(path, file, commit, move |at, page| {
            own.read_exact_at(page, at)
        })
    }

    fn table(&self, name: &str, types: [&str; 2]) -> Result<&CheckedTable, RedbError> {
        let table = self.0.get(name).filter(|table| table.has_types(types));
        table.ok_or_else(|| invalid(format!("{name} is no table of {}", types.join(" to "))))
    }

    fn for_each_row(
        &self,
        name: &str,
        types: [&str; 2],
        direction: Direction<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), RedbError>,
    ) -> Result<(), RedbError> {
        let failure = self.table(name, types)?.scan(direction, &mut |key, value| {
            visit(key, value).map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        failure.map_err(RedbError::Tree)?.map_or(Ok(()), Err)
    }

    pub(crate) fn scan_from(
        &self,
        table: &str,
        first: &str,
        sink: RowSink<'_>,
    ) -> Result<(), RedbError> {
        let from = Direction::From(first.as_bytes());
        self.for_each_row(table, ["&str", "&str"], from, |key, value| {
            sink(text(key)?, text(value)?).map_err(stopped)
        })
    }

    pub(crate) fn first_gap(&self, table: &str, first: &str) -> Option<Gap> {
        self.0.get(table)?.first_gap(first.as_bytes())
    }

    /// Passes the readable pairs of `table` to `sink`, skips corrupt pages, and returns what was lost.
    pub(crate) fn salvage(&self, table: &str, sink: RowSink<'_>) -> Result<Loss, RedbError> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut take = |key: &[u8], value: &[u8]| match sink(&text(key), &text(value)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(StopScan) => ControlFlow::Break(()),
        };
        Ok(self.table(table, ["&str", "&str"])?.salvage(&mut take))
    }

    pub(crate) fn tables(&self) -> Vec<Table> {
        let tables = self.0.iter().map(|(name, table)| Table {
            name: name.clone(),
            rows: table.rows(),
        });
        tables.collect()
    }

    /// All rows of a `&str` to `&[u8]` table. Fails if they exceed the limit for metadata.
    pub(crate) fn read_meta(&self, table: &str) -> Result<BTreeMap<String, Vec<u8>>, RedbError> {
        let (mut rows, mut size) = (BTreeMap::new(), MetadataSize::default());
        self.for_each_row(table, ["&str", "&[u8]"], ALL, |key, value| {
            size.add(key.len() + value.len())?;
            rows.insert(text(key)?.to_owned(), value.to_vec());
            Ok(())
        })?;
        Ok(rows)
    }

    pub(crate) fn scan_entries(
        &self,
        table: &str,
        which: EntryScan,
        sink: EntrySink<'_>,
    ) -> Result<(), RedbError> {
        let direction = match which {
            EntryScan::From(first) => Direction::From(&first.to_le_bytes()),
            EntryScan::Backwards => Direction::Backwards,
        };
        self.for_each_row(table, ["u64", "&[u8]"], direction, |index, entry| {
            sink(number(index)?, entry).map_err(stopped)
        })
    }

    pub(crate) fn scan_idempotency(
        &self,
        table: &str,
        sink: IdempotentSink<'_>,
    ) -> Result<(), RedbError> {
        self.for_each_row(table, ["u64", "(&str,&[u8])"], ALL, |index, row| {
            let row = panics::contained(|| <(&str, &[u8]) as redb::Value>::from_bytes(row));
            let (key, record) = row.map_err(RedbError::Panic)?;
            sink(number(index)?, key, record).map_err(stopped)
        })
    }

    pub(crate) fn read_expiries(&self, table: &str) -> Result<Expiries, RedbError> {
        let mut all = Expiries::new();
        self.for_each_row(table, ["&str", "(u64,u32)"], ALL, |key, row| {
            let expiry = panics::contained(|| <Expiry as redb::Value>::from_bytes(row));
            all.insert(text(key)?.to_owned(), expiry.map_err(RedbError::Panic)?);
            Ok(())
        })?;
        Ok(all)
    }

    pub(crate) fn get(&self, table: &str, key: &str) -> Result<Option<String>, RedbError> {
        let value = self.table(table, ["&str", "&str"])?.get(key.as_bytes());
        let value = value.map_err(RedbError::Tree)?;
        value.map(String::from_utf8).transpose().map_err(invalid)
    }
}

fn text(bytes: &[u8]) -> Result<&str, RedbError> {
    str::from_utf8(bytes).map_err(invalid)
}

fn number(bytes: &[u8]) -> Result<u64, RedbError> {
    bytes.try_into().map(u64::from_le_bytes).map_err(invalid)
}

fn invalid(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> RedbError {
    RedbError::Redb(reason.into())
}

fn stopped(_: StopScan) -> RedbError {
    RedbError::Stopped
}
