//! The tables of the log's file, and the decoding of their entries.

use std::path::Path;
use std::sync::Arc;

use redb::{Table, TableDefinition};

use super::LogError;
use super::error::corrupt;
use crate::redb::tables;
use aspen_base::model::entry::Entry;

pub(super) const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new(tables::RAFT_LOG);
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new(tables::RAFT_META);

/// [`META`] in a transaction that writes.
pub(super) type MetaTable<'t> = Table<'t, &'static str, &'static [u8]>;

/// Decodes the entry that is stored under `index`. Fails if the entry itself has another index.
pub(super) fn decode(path: &Path, index: u64, bytes: &[u8]) -> Result<Entry, LogError> {
    let entry = Entry::decode(bytes).map_err(|source| LogError::Entry {
        path: path.to_owned(),
        index,
        source: Arc::new(source),
    })?;
    match entry.log_id.index {
        found if found == index => Ok(entry),
        found => Err(corrupt(
            path,
            format!("entry {index} says that it is entry {found}"),
        )),
    }
}
