//! Opens a file without locking it, so that it can be read even while another process has it open.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::lock::require_readable_sqlite;
use super::{LockedSource, Reader, Source, identify};
use crate::redb::check::CommitChoice;
use crate::redb::read::{EntryScan, RedbReader};
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;

/// The table in a legacy node's `metadata.redb` that maps a node ID to a record about that node.
const NODE_METADATA: &str = "node_metadata";

impl Source {
    /// Opens `path` without a lock. A redb file must have the tables of `role`, and each of its pages
    /// is verified as it is read. If another process writes to the file meanwhile, a read may fail as
    /// if the file were corrupt.
    ///
    /// If the last commit is torn, this reads the commit before it, as redb would. [`Self::commit`]
    /// tells which commit was chosen.
    pub fn peek(path: &Path, role: FileRole) -> Result<Self, SourceError> {
        Self::peek_until(path, role, Arc::default())
    }

    /// Like [`Self::peek`], for long reads that end once `stop` is true.
    pub fn peek_until(
        path: &Path,
        role: FileRole,
        stop: Arc<AtomicBool>,
    ) -> Result<Self, SourceError> {
        let source = Self::unlocked(path, stop)?;
        source.require_role(role)?;
        Ok(source)
    }

    fn unlocked(path: &Path, stop: Arc<AtomicBool>) -> Result<Self, SourceError> {
        let (file, identity) = identify(path)?;
        if identity.kind == FileKind::Sqlite {
            require_readable_sqlite(path)?;
        }
        let mut unopened = LockedSource::new(path, file, identity, stop)?;
        if let Some(trees) = unopened.trees()
            && trees.is_torn()?
        {
            unopened.commit = CommitChoice::BeforeTorn;
        }
        let mut source = unopened.open()?;
        if let Reader::Redb(reader) = &mut source.reader {
            *reader = RedbReader::direct(path, &source.file, source.commit)?;
        }
        Ok(source)
    }
}

/// The node IDs under which a legacy node has run, according to its `metadata.redb`, the latest first.
/// The list is empty if the file is missing or unreadable. That is no error, because the node ID is
/// still checked against the membership.
pub(crate) fn legacy_node_ids(metadata: &Path) -> Vec<u64> {
    let mut found = Vec::new();
    if let Ok(source) = Source::unlocked(metadata, Arc::default())
        && let Reader::Redb(reader) = &source.reader
    {
        let _ = reader.scan_entries(NODE_METADATA, EntryScan::From(0), &mut |id, record| {
            // A record ends with the time of its last change.
            found.push((record.last_chunk().copied().map(u64::from_le_bytes), id));
            Ok(())
        });
    }
    found.sort_unstable();
    found.into_iter().rev().map(|(_, id)| id).collect()
}
