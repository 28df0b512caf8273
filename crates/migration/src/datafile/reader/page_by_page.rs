//! Serves a redb source that has had no integrity check: each page is checked as it is read.

use std::fs::File;
use std::path::PathBuf;

use super::{LockedSource, Reader, Source, unless_stopped};
use crate::redb::error::RedbError;
use crate::redb::header::Header;
use crate::redb::read::RedbReader;
use crate::redb::tables;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use crate::rows::sink::RowSink;

impl LockedSource {
    /// Opens a redb file that has the tables of `role`, without the integrity check. Each later read
    /// verifies its pages, so whatever it returns can be trusted.
    ///
    /// A crash may have torn the last commit, in which case redb would fall back to the commit before.
    /// For a state machine this is checked here, because it must be known before clients are served. A
    /// Raft log needs no such check: the caller reads all the entries that it needs right away, and
    /// those reads fail on a torn page.
    pub(crate) fn open_page_by_page(self, role: FileRole) -> Result<Source, SourceError> {
        let mut source = self.open()?;
        if let Some(trees) = source.trees() {
            if role == FileRole::StateMachine {
                let verified = trees.require_not_torn();
                verified.map_err(|error| unless_stopped(&source.stop, error))?;
            }
            source.reader = Reader::Redb(RedbReader::direct(
                &source.path,
                &source.file,
                source.commit,
            )?);
        }
        source.require_role(role)?;
        Ok(source)
    }
}

/// Reads the pairs of a redb state machine from many threads at once. It holds a duplicate of the
/// source's descriptor, which keeps the source's lock alive.
#[derive(Debug)]
pub struct CheckedPairs {
    pub path: PathBuf,
    file: File,
    fingerprint: String,
    tables: RedbReader,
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
            tables: RedbReader::direct(&source.path, &source.file, source.commit)?,
        };
        // Fails now if the table has other types, or if its root is corrupt.
        pairs.get("")?;
        Ok(pairs)
    }

    /// Whether another program has replaced the file's content since it was opened, judging by the
    /// header.
    pub fn is_overwritten(&self) -> bool {
        Header::read(&self.file).is_ok_and(|header| header.fingerprint() != self.fingerprint)
    }

    pub fn get(&self, key: &str) -> Result<Option<String>, SourceError> {
        let value = self.tables.get(tables::KV, key);
        value.map_err(|error| error.in_file(&self.path))
    }

    /// Passes the pairs from the key `first` on to `sink`, in key order, until `sink` returns an error.
    pub fn scan(&self, first: &str, sink: RowSink<'_>) -> Result<(), SourceError> {
        match self.tables.scan_from(tables::KV, first, sink) {
            Ok(()) | Err(RedbError::Stopped) => Ok(()),
            Err(error) => Err(error.in_file(&self.path)),
        }
    }

    /// Adds the range of unreadable keys to the `error` of a scan that began at `first`. A bound of the
    /// range is named only if it begins with `prefix`, because the client may not be allowed to see
    /// other keys.
    pub fn locate(&self, error: SourceError, first: &str, prefix: &str) -> SourceError {
        let SourceError::Corrupt { path, mut source } = error else {
            return error;
        };
        if let Some(gap) = self.tables.first_gap(tables::KV, first) {
            let name = |key: Option<Vec<u8>>, end: &str| match key.map(String::from_utf8) {
                Some(Ok(key)) if key.starts_with(prefix) => format!("{key:?}"),
                _ => format!("the {end} of the listing"),
            };
            source = RedbError::Redb(Box::new(CorruptRange {
                after: name(gap.after, "start"),
                before: name(gap.before, "end"),
            }))
            .into();
        }
        SourceError::Corrupt { path, source }
    }
}

/// The bounds of a range of unreadable keys, already formatted for the message.
#[derive(Debug, thiserror::Error)]
#[error("the keys after {after} and before {before} cannot be read")]
struct CorruptRange {
    after: String,
    before: String,
}

impl SourceError {
    /// The description of the unreadable keys that [`CheckedPairs::locate`] has added to this error, if
    /// any.
    pub fn corrupt_range(&self) -> Option<String> {
        let Self::Corrupt { source, .. } = self else {
            return None;
        };
        match source.downcast_ref()? {
            RedbError::Redb(reason) if reason.is::<CorruptRange>() => Some(reason.to_string()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
