//! Reads a source that is a Raft log.

use std::collections::BTreeMap;

use super::{Reader, Source};
use crate::redb::error::RedbError;
use crate::redb::read::{EntryScan, RedbReader};
use crate::redb::tables;
use crate::rows::read_error::SourceError;
use crate::rows::sink::EntrySink;

impl Source {
    /// How many entries the log has.
    pub(crate) fn entries(&self) -> Result<u64, SourceError> {
        self.rows_of(tables::RAFT_LOG)
    }

    /// Passes entries to `sink`, until `sink` returns [`StopScan`](crate::rows::sink::StopScan).
    pub(crate) fn scan_entries(
        &self,
        which: EntryScan,
        sink: EntrySink<'_>,
    ) -> Result<(), SourceError> {
        match self.redb()?.scan_entries(tables::RAFT_LOG, which, sink) {
            Ok(()) | Err(RedbError::Stopped) => Ok(()),
            Err(error) => Err(self.corrupt(error)),
        }
    }

    /// All records of the log's metadata, such as the vote and the committed and purged positions.
    pub(crate) fn log_records(&self) -> Result<BTreeMap<String, Vec<u8>>, SourceError> {
        self.redb()?
            .read_meta(tables::RAFT_META)
            .map_err(|error| self.corrupt(error))
    }

    fn redb(&self) -> Result<&RedbReader, SourceError> {
        match &self.reader {
            Reader::Redb(reader) => Ok(reader),
            Reader::Sqlite(_) => Err(SourceError::SqliteForRedb(self.path.clone())),
        }
    }
}
