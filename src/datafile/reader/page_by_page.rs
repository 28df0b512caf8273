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
    /// Opens a redb file that fits `role`. Whatever is then read from it can be trusted.
    ///
    /// A crash may have torn the last commit, and redb would go back to the one before. That must be
    /// known before a state machine is served. Of a Raft log, the caller reads at once all that it
    /// needs.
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

/// The pairs of a redb state machine, for many threads at once. It keeps the source's lock.
#[derive(Debug)]
pub(crate) struct CheckedPairs {
    pub(crate) path: PathBuf,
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

    /// Whether the file now holds another database.
    pub(crate) fn is_overwritten(&self) -> bool {
        Header::read(&self.file).is_ok_and(|header| header.fingerprint() != self.fingerprint)
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<String>, SourceError> {
        let value = self.tables.get(tables::KV, key);
        value.map_err(|error| error.in_file(&self.path))
    }

    /// Hands the pairs from `first` on to `sink`, in key order, until it returns an error.
    pub(crate) fn scan(&self, first: &str, sink: RowSink<'_>) -> Result<(), SourceError> {
        match self.tables.scan_from(tables::KV, first, sink) {
            Ok(()) | Err(RedbError::Stopped) => Ok(()),
            Err(error) => Err(error.in_file(&self.path)),
        }
    }

    /// Adds the corrupt range to the `error` of a scan from `first`. It names no key without `prefix`,
    /// because the client may have no right to see that.
    pub(crate) fn locate(&self, error: SourceError, first: &str, prefix: &str) -> SourceError {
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

#[derive(Debug, thiserror::Error)]
#[error("the keys after {after} and before {before} cannot be read")]
struct CorruptRange {
    after: String,
    before: String,
}

impl SourceError {
    /// What [`CheckedPairs::locate`] has added.
    pub(crate) fn corrupt_range(&self) -> Option<String> {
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
