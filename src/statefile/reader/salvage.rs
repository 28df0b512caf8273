//! Reads what is left of a damaged state machine.

use std::fmt;

use super::{Engine, FileRole, RowSink, Source, SourceError};
use crate::format::redb::tables;

/// A range of keys that cannot be read. It lies between its bounds; `None` is no bound.
#[derive(Debug, PartialEq, Eq, serde::Serialize)]
pub(crate) struct LostKeys {
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

impl fmt::Display for LostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.from, &self.to) {
            (Some(from), Some(to)) if from == to => write!(f, "the key {from:?}"),
            (Some(from), Some(to)) => write!(f, "the keys from {from:?} to {to:?}"),
            (Some(from), None) => write!(f, "keys from {from:?} on"),
            (None, Some(to)) => write!(f, "the keys up to {to:?}"),
            (None, None) => f.write_str("keys that the file no longer names"),
        }
    }
}

impl Source {
    /// Hands every readable pair to `sink`, in any order, and returns what is lost.
    pub(crate) fn salvage(&self, sink: RowSink<'_>) -> Result<Vec<LostKeys>, SourceError> {
        let ranges = match &self.engine {
            Engine::Sqlite(reader) => reader.salvage(sink)?,
            Engine::Redb(reader) => {
                self.require_role(FileRole::StateMachine)?;
                let salvaged = reader.salvage(tables::KV, sink);
                salvaged.map_err(|error| self.damaged(error))?
            }
        };
        let lost = ranges.into_iter().map(|[from, to]| LostKeys { from, to });
        Ok(lost.collect())
    }
}
