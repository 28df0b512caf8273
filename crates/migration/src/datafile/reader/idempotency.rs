//! The idempotent writes that a source remembers.

use super::{Reader, Source};
use crate::redb::error::RedbError;
use crate::redb::tables;
use crate::rows::read_error::SourceError;
use crate::rows::sink::{IdempotentSink, StopScan};
use aspen_base::model::idempotency::IdempotencyRecord;

impl Source {
    /// Hands every idempotent write to `sink`, in the order of the Raft log, until `sink` returns
    /// [`StopScan`]. Checks that each record decodes: a node would stop with an error if it later
    /// read a corrupt record.
    pub fn scan_idempotency(&self, sink: IdempotentSink<'_>) -> Result<(), SourceError> {
        let mut corrupt = None;
        let mut checked = |index, key: &str, record: &[u8]| match IdempotencyRecord::decode(record)
        {
            Ok(_) => sink(index, key, record),
            Err(error) => {
                corrupt = Some(error);
                Err(StopScan)
            }
        };
        match &self.reader {
            Reader::Sqlite(reader) => reader.scan_idempotency(&mut checked)?,
            Reader::Redb(reader) => {
                if self.rows_of(tables::IDEMPOTENCY)? == 0 {
                    return Ok(());
                }
                match reader.scan_idempotency(tables::IDEMPOTENCY, &mut checked) {
                    Ok(()) | Err(RedbError::Stopped) => {}
                    Err(error) => return Err(self.corrupt(error)),
                }
            }
        }
        corrupt.map_or(Ok(()), |source| {
            Err(SourceError::Record {
                path: self.path.clone(),
                source,
            })
        })
    }
}
