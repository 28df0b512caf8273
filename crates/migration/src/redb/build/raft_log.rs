//! Making a Raft log in the current file format (redb v3), and verifying it.

use std::fs::File;
use std::path::{Path, PathBuf};

use redb::{Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _};

use super::common::TRANSACTION_BYTES;
use super::v3::{
    RAFT_LOG, RAFT_META, begin, finish, open, open_checked, read_records, with_context,
    write_records,
};
use crate::rows::expected::Records;
use crate::rows::write_error::TargetError;
use aspen_base::model::digest::{Digester, RowsDigest};

/// The contents of a Raft log that are compared to verify a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogContents {
    /// Number and digest of the entries; see [`add_to_digest`].
    pub(crate) entries: RowsDigest,
    /// The metadata.
    pub(crate) records: Records,
}

/// Adds an entry to the digest of a log: the entry counts as a row whose key is its index. The
/// index is big-endian, so that the keys sort in the order of the entries.
pub(crate) fn add_to_digest(digester: &mut Digester, index: u64, entry: &[u8]) {
    digester.row(&index.to_be_bytes(), entry);
}

/// Writes a new Raft log file, one entry at a time.
pub(crate) struct LogWriter {
    path: PathBuf,
    database: Database,
    /// Entries that are not in the file yet. They are written when they reach
    /// [`TRANSACTION_BYTES`].
    buffered: Vec<(u64, Vec<u8>)>,
    buffered_bytes: u64,
}

impl LogWriter {
    /// Makes the tables in the empty `file`, which `path` names for messages,
    /// and writes the metadata.
    pub(crate) fn create(path: &Path, file: &File, records: &Records) -> Result<Self, TargetError> {
        let database = with_context("create", path, || {
            let database = open(file)?;
            let write = begin(&database)?;
            write.open_table(RAFT_LOG)?;
            write_records(&write, RAFT_META, records)?;
            write.commit()?;
            Ok(database)
        })?;
        Ok(Self {
            path: path.to_owned(),
            database,
            buffered: Vec::new(),
            buffered_bytes: 0,
        })
    }

    /// Appends an entry.
    pub(crate) fn push(&mut self, index: u64, entry: &[u8]) -> Result<(), TargetError> {
        self.buffered_bytes += entry.len() as u64;
        self.buffered.push((index, entry.to_vec()));
        if self.buffered_bytes >= TRANSACTION_BYTES {
            self.write_buffered()?;
        }
        Ok(())
    }

    fn write_buffered(&mut self) -> Result<(), TargetError> {
        with_context("write entries to", &self.path, || {
            let write = begin(&self.database)?;
            let mut table = write.open_table(RAFT_LOG)?;
            for (index, entry) in &self.buffered {
                table.insert(index, entry.as_slice())?;
            }
            drop(table);
            Ok(write.commit()?)
        })?;
        self.buffered.clear();
        self.buffered_bytes = 0;
        Ok(())
    }

    /// Writes what is left and closes the file, whose content is then durable.
    pub(crate) fn finish(mut self) -> Result<(), TargetError> {
        self.write_buffered()?;
        finish(&self.path, &self.database)
    }
}

/// Verifies redb's page checksums, the digest of the entries and the metadata. `on_progress` receives
/// the number of entries read, and can abort the verification by returning an error.
pub(crate) fn verify(
    path: &Path,
    file: &File,
    expected: &LogContents,
    on_progress: &dyn Fn(u64) -> Result<(), TargetError>,
) -> Result<(), TargetError> {
    let corrupt = |defect| Err(TargetError::corrupt(path, defect));
    let database = open_checked(path, file)?;
    let read = with_context("open", path, || Ok(database.begin_read()?))?;
    let entries = with_context("open", path, || Ok(read.open_table(RAFT_LOG)?))?;
    let mut digester = Digester::default();
    let mut rows = with_context("read back", path, || Ok(entries.iter()?))?;
    let mut done = 0;
    while let Some((index, entry)) =
        with_context("read back", path, || Ok(rows.next().transpose()?))?
    {
        add_to_digest(&mut digester, index.value(), entry.value());
        done += 1;
        on_progress(done)?;
    }
    let count = with_context("count", path, || Ok(entries.len()?))?;
    if count != expected.entries.rows || digester.finish() != expected.entries {
        return corrupt("its entries differ from those of the source");
    }
    let records = with_context("read the metadata of", path, || {
        read_records(&read, RAFT_META)
    })?;
    if records != expected.records {
        return corrupt("its metadata differs from that of the source");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn entries_wait_in_memory_until_they_fill_a_transaction_and_no_longer() {
        let (path, file) = (Path::new("log"), tempfile::tempfile().unwrap());
        let mut writer = LogWriter::create(path, &file, &Records::new()).unwrap();
        let half = vec![0; usize::try_from(TRANSACTION_BYTES / 2).unwrap()];
        for (index, buffered) in [(1, 1), (2, 0), (3, 1)] {
            writer.push(index, &half).unwrap();
            assert_eq!(writer.buffered.len(), buffered, "{index}");
        }
    }
}
