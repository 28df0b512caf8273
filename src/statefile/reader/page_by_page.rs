//! Reads a redb source that has had no integrity check: [`cursor`] checks each page as it is read.
//! So the time to open it does not depend on its size.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::disk_order::Sorting;
use super::redb::{EngineError, EntryScan, Redb, Table};
use super::{
    Engine, EntrySink, FileRole, IdempotentSink, LockedSource, RowSink, Source, SourceError,
    StopScan, unless_stopped,
};
use crate::format::expiry::{Expiries, Expiry};
use crate::format::raft_metadata::MetadataSize;
use crate::format::redb::cursor::{self, CheckedTable, Direction};
use crate::format::redb::header::Header;
use crate::format::redb::tables;
use crate::format::redb::tree::{self, Scope, TreeError};
use crate::os::panics;

const ALL: Direction<'static> = Direction::From(b"");

impl LockedSource {
    /// Opens a redb file that fits `role`. Whatever is then read from it can be trusted.
    ///
    /// A crash may have torn the last commit, and redb would go back to the one before. That must be
    /// known before a state machine is served, so all its pages are read if it was not closed. Of a
    /// Raft log, the caller reads at once all that it needs.
    pub(crate) fn open_page_by_page(self, role: FileRole) -> Result<Source, SourceError> {
        if role == FileRole::StateMachine {
            self.require_whole_commit()
                .map_err(|error| unless_stopped(&self.stop, error))?;
        }
        let source = Source {
            engine: Engine::Redb(Box::new(CheckedTables::of(&self.path, &self.file)?)),
            path: self.path,
            identity: self.identity,
            overlay: self.overlay,
            stop: self.stop,
            rebuilt_bookkeeping: false,
            sorting: Sorting::default(),
            file: self.file,
        };
        source.require_role(role)?;
        Ok(source)
    }

    fn require_whole_commit(&self) -> Result<(), SourceError> {
        let header = Header::read(&self.file).map_err(SourceError::header(&self.path))?;
        let (Some(overlay), Some(_)) = (&self.overlay, header.fallback()) else {
            return Ok(());
        };
        let commit = header.commit().map_err(SourceError::header(&self.path))?;
        overlay.read_children_ahead(!overlay.fits_into_memory());
        let mut read = |at, page: &mut [u8]| overlay.read_page(at, page);
        match tree::walk(&commit, header.layout(), Scope::Everything, &mut read) {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(SourceError::LastCommitDamaged {
                path: self.path.clone(),
                transaction: commit.transaction_id,
            }),
            Err(error) => Err(source_error(&self.path, EngineError::Tree(error))),
        }
    }
}

/// The pairs of a redb state machine, for many threads at once. It keeps the source's lock.
#[derive(Debug)]
pub(crate) struct CheckedPairs {
    pub(crate) path: PathBuf,
    file: File,
    fingerprint: String,
    tables: CheckedTables,
}

impl CheckedPairs {
    pub(crate) fn of(source: &Source) -> Result<Self, SourceError> {
        let pairs = Self {
            path: source.path.clone(),
            file: source
                .file
                .try_clone()
                .map_err(SourceError::read(&source.path))?,
            fingerprint: source.identity.fingerprint.clone(),
            tables: CheckedTables::of(&source.path, &source.file)?,
        };
        // Fails now if the table has other types, or if its root is damaged.
        pairs.get("")?;
        Ok(pairs)
    }

    /// Whether the file now holds another database.
    pub(crate) fn is_overwritten(&self) -> bool {
        Header::read(&self.file).is_ok_and(|header| header.fingerprint() != self.fingerprint)
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<String>, SourceError> {
        let value = self.tables.get(tables::KV, key);
        value.map_err(|error| source_error(&self.path, error))
    }

    /// Hands the pairs from `first` on to `sink`, in key order, until it returns [`StopScan`].
    pub(crate) fn scan(&self, first: &str, sink: RowSink<'_>) -> Result<(), SourceError> {
        match self.tables.scan_from(tables::KV, first, sink) {
            Ok(()) | Err(EngineError::Stopped) => Ok(()),
            Err(error) => Err(source_error(&self.path, error)),
        }
    }
}

fn source_error(path: &Path, source: EngineError) -> SourceError {
    let path = path.to_owned();
    match source {
        EngineError::Tree(TreeError::Read(source)) => SourceError::Read { path, source },
        source => SourceError::Damaged { path, source },
    }
}

struct CheckedTables(BTreeMap<String, CheckedTable>);

impl fmt::Debug for CheckedTables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.keys().fmt(f)
    }
}

impl CheckedTables {
    fn of(path: &Path, file: &File) -> Result<Self, SourceError> {
        let header = Header::read(file).map_err(SourceError::header(path))?;
        let commit = header.commit().map_err(SourceError::header(path))?;
        let file = file.try_clone().map_err(SourceError::read(path))?;
        let tables = cursor::tables(file, header.layout(), &commit).map(Self);
        tables.map_err(|error| source_error(path, EngineError::Tree(error)))
    }

    fn table(&self, name: &str, types: [&str; 2]) -> Result<&CheckedTable, EngineError> {
        let table = self.0.get(name);
        let table = table.filter(|table| table.types.as_ref().is_some_and(|own| *own == types));
        table.ok_or_else(|| invalid(format!("{name} is no table of {}", types.join(" to "))))
    }

    fn for_each_row(
        &self,
        name: &str,
        types: [&str; 2],
        direction: Direction<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let failure = self.table(name, types)?.scan(direction, &mut |key, value| {
            visit(key, value).map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        failure.map_err(EngineError::Tree)?.map_or(Ok(()), Err)
    }

    fn scan_from(&self, table: &str, first: &str, sink: RowSink<'_>) -> Result<(), EngineError> {
        let from = Direction::From(first.as_bytes());
        self.for_each_row(table, ["&str", "&str"], from, |key, value| {
            sink(text(key)?, text(value)?).map_err(stopped)
        })
    }
}

impl Redb for CheckedTables {
    /// There is no allocator to check, and `Source::check_integrity` has walked the trees.
    fn check_integrity(&mut self) -> Result<bool, EngineError> {
        Ok(true)
    }

    fn tables(&self) -> Result<Vec<Table>, EngineError> {
        let tables = self.0.iter().map(|(name, table)| Table {
            name: name.clone(),
            rows: table.rows(),
        });
        Ok(tables.collect())
    }

    fn read_meta(&self, table: &str) -> Result<BTreeMap<String, Vec<u8>>, EngineError> {
        let (mut rows, mut size) = (BTreeMap::new(), MetadataSize::default());
        self.for_each_row(table, ["&str", "&[u8]"], ALL, |key, value| {
            size.add(key.len() + value.len())?;
            rows.insert(text(key)?.to_owned(), value.to_vec());
            Ok(())
        })?;
        Ok(rows)
    }

    fn scan(&self, table: &str, sink: RowSink<'_>) -> Result<(), EngineError> {
        self.scan_from(table, "", sink)
    }

    fn scan_entries(
        &self,
        table: &str,
        which: EntryScan,
        sink: EntrySink<'_>,
    ) -> Result<(), EngineError> {
        let direction = match which {
            EntryScan::From(first) => Direction::From(&first.to_le_bytes()),
            EntryScan::Backwards => Direction::Backwards,
        };
        self.for_each_row(table, ["u64", "&[u8]"], direction, |index, entry| {
            sink(number(index)?, entry).map_err(stopped)
        })
    }

    fn scan_idempotency(&self, table: &str, sink: IdempotentSink<'_>) -> Result<(), EngineError> {
        self.for_each_row(table, ["u64", "(&str,&[u8])"], ALL, |index, row| {
            let row = panics::contained(|| <(&str, &[u8]) as redb::Value>::from_bytes(row));
            let (key, record) = row.map_err(EngineError::Panic)?;
            sink(number(index)?, key, record).map_err(stopped)
        })
    }

    fn read_expiries(&self, table: &str) -> Result<Expiries, EngineError> {
        let mut all = Expiries::new();
        self.for_each_row(table, ["&str", "(u64,u32)"], ALL, |key, row| {
            let expiry = panics::contained(|| <Expiry as redb::Value>::from_bytes(row));
            all.insert(text(key)?.to_owned(), expiry.map_err(EngineError::Panic)?);
            Ok(())
        })?;
        Ok(all)
    }

    fn get(&self, table: &str, key: &str) -> Result<Option<String>, EngineError> {
        let value = self.table(table, ["&str", "&str"])?.get(key.as_bytes());
        let value = value.map_err(EngineError::Tree)?;
        value.map(String::from_utf8).transpose().map_err(invalid)
    }
}

fn text(bytes: &[u8]) -> Result<&str, EngineError> {
    str::from_utf8(bytes).map_err(invalid)
}

fn number(bytes: &[u8]) -> Result<u64, EngineError> {
    bytes.try_into().map(u64::from_le_bytes).map_err(invalid)
}

fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> EngineError {
    EngineError::Redb(why.into())
}

fn stopped(_: StopScan) -> EngineError {
    EngineError::Stopped
}

#[cfg(test)]
mod tests;
