//! Reads and checks the part of a legacy Raft log that is taken over. It writes nothing.

use std::collections::BTreeMap;
use std::path::Path;

use crate::format::digest::Digester;
use crate::format::entry::{COMMITTED, Entry, LAST_PURGED, VOTE, Vote};
use crate::format::raft_metadata::{self, LogId, RecordError};
use crate::migration::MigrationError;
use crate::migration::error::step::RaftLogError;
use crate::migration::progress::{Control, MigrationEvent, Phase};
use crate::statefile::reader::{EntryScan, Source, StopScan};
use crate::statefile::writer::raft_log::{self, LogContents};

/// Entries between two checks of the stop flag, and two progress reports.
const ENTRIES_PER_REPORT: u64 = 1_000;

/// The end of a log, or all of it.
pub(super) struct LogTail {
    /// The index of its first entry; 0 if no entry is left out.
    pub(super) first: u64,
    /// What the new log must hold.
    pub(super) contents: LogContents,
    /// The size of its entries.
    pub(super) bytes: u64,
}

/// Reads and checks the metadata, and the last entries that hold at least `keep` bytes. Those
/// after the index `counted` come on top.
pub(super) fn read(
    source: &Source,
    keep: u64,
    counted: u64,
    control: &Control<'_>,
) -> Result<LogTail, MigrationError> {
    let damaged = |error| RaftLogError::Record {
        path: source.path().to_owned(),
        source: error,
    };
    let mut records = BTreeMap::new();
    for (name, bytes) in source.log_records()? {
        let record = convert_record(&name, bytes).map_err(damaged)?;
        records.extend(record.map(|bytes| (name, bytes)));
    }
    let purged = records
        .get(LAST_PURGED)
        .and_then(|bytes| raft_metadata::position(LAST_PURGED, bytes).ok());
    let (mut last, mut total) = (None, source.entries()?);
    if let Some((cut, kept)) = last_left_out(source, keep, counted, control)?
        && purged.is_none_or(|purged| purged.index < cut.index)
    {
        let record = raft_metadata::encode_position(LAST_PURGED, cut).map_err(damaged)?;
        records.insert(LAST_PURGED.to_owned(), record);
        (last, total) = (Some(cut.index), kept);
    }
    let first = last.map_or(0, |last| last.saturating_add(1));
    let (mut digester, mut bytes) = (Digester::default(), 0);
    scan(
        source,
        first,
        Phase::LogRead,
        total,
        control,
        |index, entry| {
            last = Some(check_entry(source.path(), last, index, entry)?.index);
            bytes += (size_of::<u64>() + entry.len()) as u64;
            raft_log::add_to_digest(&mut digester, index, entry);
            Ok(())
        },
    )?;
    let entries = digester.finish();
    let contents = LogContents { entries, records };
    control
        .observer
        .event(&MigrationEvent::Finished(Phase::LogRead));
    Ok(LogTail {
        first,
        contents,
        bytes,
    })
}

/// The entry before the last `keep` bytes up to `counted`, and how many entries follow it.
fn last_left_out(
    source: &Source,
    keep: u64,
    counted: u64,
    control: &Control<'_>,
) -> Result<Option<(LogId, u64)>, MigrationError> {
    if source.identity().length <= keep {
        return Ok(None);
    }
    let (mut bytes, mut kept, mut found) = (0, 0, None);
    let total = source.entries()?;
    source.scan_entries(EntryScan::Backwards, &mut |index, entry| {
        if bytes >= keep {
            found = Some(check_entry(source.path(), None, index, entry));
            return Err(StopScan);
        }
        kept += 1;
        if index <= counted {
            bytes += entry.len() as u64;
        }
        // The scan that follows reports the stop.
        report_or_stop(Phase::LogRead, kept, total, control).map_err(|_| StopScan)
    })?;
    Ok(found.transpose()?.map(|cut| (cut, kept)))
}

/// Whether the log has the entry `id`, from the same leader.
pub(super) fn has_entry(source: &Source, id: LogId) -> Result<bool, MigrationError> {
    let mut is_found = false;
    source.scan_entries(EntryScan::From(id.index), &mut |_, entry| {
        is_found = Entry::decode(entry).is_ok_and(|entry| entry.log_id == id);
        Err(StopScan)
    })?;
    Ok(is_found)
}

/// Converts a metadata record for the new log. A legacy node may have stored a position (committed
/// or last purged) as an `Option<LogId>`. The new log stores a plain `LogId`, and has no record
/// where the legacy node stored `None`.
fn convert_record(name: &str, bytes: Vec<u8>) -> Result<Option<Vec<u8>>, RecordError> {
    match name {
        VOTE => Vote::decode(&bytes).map(|_| Some(bytes)),
        COMMITTED => convert_position(COMMITTED, &bytes),
        LAST_PURGED => convert_position(LAST_PURGED, &bytes),
        _ => Ok(Some(bytes)),
    }
}

/// Encodes a position as a plain `LogId`, whether `bytes` hold that form or an `Option<LogId>`.
/// Returns `None` if they hold `None`.
fn convert_position(name: &'static str, bytes: &[u8]) -> Result<Option<Vec<u8>>, RecordError> {
    let id: Option<LogId> = match raft_metadata::position(name, bytes) {
        Ok(id) => Some(id),
        Err(error) => raft_metadata::last_applied(bytes).map_err(|_| error)?,
    };
    id.map(|id| raft_metadata::encode_position(name, id))
        .transpose()
}

/// Fails unless `bytes` encode the entry at `index`, and `index` follows `last`.
fn check_entry(
    path: &Path,
    last: Option<u64>,
    index: u64,
    bytes: &[u8],
) -> Result<LogId, RaftLogError> {
    let path = || path.to_owned();
    if let Some(last) = last.filter(|last| last.checked_add(1) != Some(index)) {
        let (path, next) = (path(), index);
        return Err(RaftLogError::Gap { path, last, next });
    }
    let damaged = |source| RaftLogError::Entry {
        path: path(),
        index,
        source,
    };
    let entry = Entry::decode(bytes).map_err(damaged)?;
    let own_index = entry.log_id.index;
    if own_index != index {
        let path = path();
        return Err(RaftLogError::Misplaced {
            path,
            index,
            own_index,
        });
    }
    match entry.encode().map_err(damaged)? == bytes {
        true => Ok(entry.log_id),
        false => Err(RaftLogError::NonCanonical {
            path: path(),
            index,
        }),
    }
}

/// Hands every entry from `first` on to `sink`, until it fails or `control` says to stop, and
/// reports this as the work of `phase` on `total` entries.
pub(super) fn scan(
    source: &Source,
    first: u64,
    phase: Phase,
    total: u64,
    control: &Control<'_>,
    mut sink: impl FnMut(u64, &[u8]) -> Result<(), MigrationError>,
) -> Result<(), MigrationError> {
    control.observer.work(phase, 0, total);
    let (mut failure, mut done) = (None, 0);
    source.scan_entries(EntryScan::From(first), &mut |index, entry| {
        done += 1;
        let result = sink(index, entry).and_then(|()| report_or_stop(phase, done, total, control));
        result.map_err(|error| {
            failure = Some(error);
            StopScan
        })
    })?;
    failure.map_or(Ok(()), Err)
}

/// After every [`ENTRIES_PER_REPORT`] entries and after the last one: reports progress, and fails
/// if `control` says to stop.
pub(super) fn report_or_stop(
    phase: Phase,
    done: u64,
    total: u64,
    control: &Control<'_>,
) -> Result<(), MigrationError> {
    if done.is_multiple_of(ENTRIES_PER_REPORT) || done == total {
        control.observer.work(phase, done, total);
        if control.stopped() {
            return Err(MigrationError::Stopped);
        }
    }
    Ok(())
}
