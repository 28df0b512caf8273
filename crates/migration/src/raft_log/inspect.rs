//! Reads the content of an opened log file, and runs the checks that are cheap.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::path::Path;
use std::sync::Arc;

use redb::{Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _};

use super::disk_interface::FileSystem;
use super::error::{cannot_open, corrupt, missing};
use super::recent_entries::size_in_file;
use super::tables::{ENTRIES, META, decode};
use super::wal::{self, FLUSHED, MARK};
use super::{Bounds, LogError};
use crate::redb::open::{contained, missing_table};
use crate::redb::tables;
use aspen_base::model::entry::{COMMITTED, Entry, LAST_PURGED, VOTE, Vote};
use aspen_base::model::raft_metadata::{self, LogId, RecordError};

/// About this many entries are read when the log is opened, to check them and to estimate the size
/// of the whole log. It must be a power of two.
const SAMPLE: u64 = 64;
/// Sampling stops after this many bytes, so that large entries do not slow down the start. But at
/// least [`MIN_SAMPLE`] entries are read.
const SAMPLE_BYTES: u64 = 1 << 20;
/// The minimum sample size. A smaller sample would say too little about entries of different sizes.
const MIN_SAMPLE: u64 = 8;

/// What an opened file holds.
pub(super) struct LogSummary {
    pub(super) bounds: Bounds,
    /// The index of the first entry, or of the next entry if the log is empty.
    pub(super) begin: u64,
    /// The estimated size of all entries, in bytes.
    pub(super) bytes: u64,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The encoded [`Mark`](super::wal::Mark): which WAL belongs to this file, and where its replay
    /// begins. `None` if the file holds the whole log.
    pub(super) mark: Option<Vec<u8>>,
    /// The ID of the last WAL that was flushed completely. Each new WAL gets a random ID.
    pub(super) last_flushed_wal_id: Option<Vec<u8>>,
}

/// Reads the metadata records and runs the cheap checks: the first entry, the last entry and a
/// sample between them exist, and each has the index under which it is stored; the number of
/// entries is right; and the log continues without a gap after the last purged entry.
pub(super) fn summarize(path: &Path, database: &Database) -> Result<LogSummary, LogError> {
    let failed = |error| cannot_open(path, error);
    let read = contained(|| {
        let read = database.begin_read()?;
        let missing = missing_table(&read, [tables::RAFT_LOG, tables::RAFT_META])?;
        Ok((read, missing))
    });
    let (read, missing) = read.map_err(failed)?;
    if let Some(table) = missing {
        let path = path.to_owned();
        return Err(LogError::NoTable { path, table });
    }
    let record_error = |source| LogError::Record {
        path: path.to_owned(),
        source: Arc::new(source),
    };
    let meta = |name| {
        let bytes = contained(|| {
            let table = read.open_table(META)?;
            let bytes = table.get(name)?;
            Ok(bytes.map(|bytes| bytes.value().to_vec()))
        });
        bytes.map_err(failed)
    };
    let position_of = |name| match meta(name)? {
        Some(bytes) => decode_position(name, &bytes).map_err(record_error),
        None => Ok(None),
    };
    let vote = meta(VOTE)?.map(|bytes| Vote::decode(&bytes).map_err(record_error));
    let last_purged = position_of(LAST_PURGED)?;
    let committed = position_of(COMMITTED)?;

    let sample = contained(|| sample(path, &read.open_table(ENTRIES)?)).map_err(failed)?;
    let after_purged = last_purged.map_or(0, |purged| purged.index.saturating_add(1));
    let mut summary = LogSummary {
        bounds: Bounds {
            last_purged,
            last: last_purged,
        },
        begin: after_purged,
        bytes: sample.bytes,
        vote: vote.transpose()?,
        committed,
        mark: meta(MARK)?,
        last_flushed_wal_id: meta(FLUSHED)?,
    };
    let ends = sample
        .ids
        .first_key_value()
        .zip(sample.ids.last_key_value());
    let ends = ends.map(|((first, _), (last, _))| (*first, *last));
    for id in sample.ids.into_values() {
        let id = id?;
        // The ids come in ascending order, so the last one becomes the end of the log. Entries that
        // are recorded as purged but are still in the file are ignored.
        if id.index >= after_purged {
            summary.bounds.last = Some(id);
        }
    }
    if let Some((first, last)) = ends {
        let what = match (last - first).saturating_add(1) {
            _ if last == u64::MAX => {
                Some(format!("its last entry has the impossible index {last}"))
            }
            _ if first > after_purged => Some(format!(
                "it begins with entry {first}, but should begin with entry {after_purged}"
            )),
            count if count != sample.count => Some(format!(
                "it holds {} of the {count} entries from {first} to {last}",
                sample.count
            )),
            _ => None,
        };
        if let Some(what) = what {
            return Err(corrupt(path, what));
        }
    }
    Ok(summary)
}

/// Some entries of a log.
struct Sample {
    /// The number of entries in the table.
    count: u64,
    /// For each sampled index: the entry's id, or the error if it is missing or corrupt.
    ids: BTreeMap<u64, Result<LogId, LogError>>,
    /// The size of all entries, extrapolated from the sample.
    bytes: u64,
}

fn sample(
    path: &Path,
    entries: &redb::ReadOnlyTable<u64, &'static [u8]>,
) -> Result<Sample, redb::Error> {
    let (first, last) = (entries.first()?, entries.last()?);
    let mut sample = Sample {
        count: entries.len()?,
        ids: BTreeMap::new(),
        bytes: 0,
    };
    let (Some((first, _)), Some((last, _))) = (first, last) else {
        return Ok(sample);
    };
    let mut bytes = 0;
    for index in sample_indexes(first.value(), last.value()) {
        let taken = sample.ids.len() as u64;
        if taken >= MIN_SAMPLE && bytes >= SAMPLE_BYTES {
            break;
        }
        let MapEntry::Vacant(slot) = sample.ids.entry(index) else {
            continue;
        };
        let entry = entries.get(index)?;
        bytes += size_in_file(entry.as_ref().map_or(0, |entry| entry.value().len()));
        slot.insert(match &entry {
            Some(entry) => decode(path, index, entry.value()).map(|entry| entry.log_id),
            None => Err(missing(path, index)),
        });
    }
    sample.bytes = (bytes / sample.ids.len() as u64).saturating_mul(sample.count);
    Ok(sample)
}

/// The indexes to sample: both ends, then indexes between them. The order is such that the sample
/// is spread evenly over the log even if sampling stops early.
fn sample_indexes(first: u64, last: u64) -> impl Iterator<Item = u64> {
    let between = (1..SAMPLE).map(move |n| {
        // Reversing the bits of n gives the positions 1/2, 1/4, 3/4, 1/8, 5/8, ... of the log.
        let part = n.reverse_bits() >> (u64::BITS - SAMPLE.ilog2());
        let offset = u128::from(last - first) * u128::from(part) / u128::from(SAMPLE);
        first + u64::try_from(offset).unwrap_or(0)
    });
    [first, last].into_iter().chain(between)
}

/// Decodes a plain `LogId`, as this release and legacy nodes write it. An `Option<LogId>` is
/// accepted too, as a precaution: legacy nodes use that form in other records.
fn decode_position(name: &'static str, bytes: &[u8]) -> Result<Option<LogId>, RecordError> {
    let bare = raft_metadata::position(name, bytes).map(Some);
    bare.or_else(|error| raft_metadata::last_applied(bytes).map_err(|_| error))
}

/// Reads the entries after `last` that are only in the WAL of the log at `path`. `records` is the log's
/// metadata, whose mark identifies the WAL. Fails in the same cases as the WAL's recovery, but changes
/// nothing.
pub fn entries_in_wal(
    path: &Path,
    records: &BTreeMap<String, Vec<u8>>,
    last: Option<LogId>,
) -> Result<Vec<Entry>, LogError> {
    let Some(mark) = records.get(MARK) else {
        wal::require_flushed(path, last, records.get(FLUSHED).map(Vec::as_slice))?;
        return Ok(Vec::new());
    };
    let entries = wal::unflushed(path, &FileSystem, mark, last)?.entries;
    let decoded = entries.into_iter();
    decoded
        .map(|(index, bytes)| decode(path, index, &bytes))
        .collect()
}
