//! Reads and checks the part of a legacy Raft log that is taken over. It writes nothing.

use std::collections::BTreeMap;

use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::migration::detect::raft_log::stored_log::{corrupt_record, decode_entry, read_records};
use crate::migration::error::step::RaftLogError;
use crate::migration::progress::{Control, MigrationEvent, Phase};
use crate::redb::build::raft_log::{self, LogContents};
use crate::redb::read::EntryScan;
use crate::rows::sink::StopScan;
use aspen_base::model::digest::Digester;
use aspen_base::model::entry::{COMMITTED, Entry, LAST_PURGED, VOTE, Vote};
use aspen_base::model::raft_metadata::{self, LogId};

/// After this many entries, the stop flag is checked and progress is reported.
const ENTRIES_PER_REPORT: u64 = 1_000;

/// The part of a legacy log that is taken over: its last entries, or all of them.
pub(super) struct LogTail {
    /// The index of the first entry to take over; 0 if no entry is left out.
    pub(super) first: u64,
    /// The metadata records that the new log must hold, and the digest of its entries.
    pub(super) contents: LogContents,
    /// The size of the entries to take over.
    pub(super) bytes: u64,
    /// For a log that is out of order, the last applied log ID. An entry from an earlier leader gets the
    /// leader of this ID: see [`raised`].
    floor: Option<LogId>,
}

/// Reads and checks the log's metadata and its tail. The tail has all entries after the index `counted`,
/// and enough entries up to that index to make at least `keep` bytes. Earlier entries count as purged.
pub(super) fn read(
    source: &Source,
    keep: u64,
    counted: u64,
    control: &Control<'_>,
) -> Result<LogTail, MigrationError> {
    let mut records = read_records(source)?;
    let purged = records
        .get(LAST_PURGED)
        .and_then(|bytes| raft_metadata::position(LAST_PURGED, bytes).ok());
    let (mut last, mut total) = (None, source.entries()?);
    if let Some((cut, kept)) = last_left_out(source, keep, counted, control)?
        && purged.is_none_or(|purged| purged.index < cut.index)
    {
        let record =
            raft_metadata::encode_position(LAST_PURGED, cut).map_err(corrupt_record(source))?;
        records.insert(LAST_PURGED.to_owned(), record);
        (last, total) = (Some(cut.index), kept);
    }
    let unread = LogTail::unread(last, records, None);
    unread.read_entries(source, total, control)
}

/// Reads a log that is out of order, and describes a new log that is in order. The new log begins after
/// `applied`, and none of its entries has an earlier leader than `applied`. Its vote is that of the only
/// `member` for itself, in the term after `highest_term`.
pub(super) fn read_in_order(
    source: &Source,
    applied: LogId,
    (member, highest_term): (u64, u64),
    control: &Control<'_>,
) -> Result<LogTail, MigrationError> {
    let mut records = read_records(source)?;
    for name in [COMMITTED, LAST_PURGED] {
        let position = raft_metadata::encode_position(name, applied);
        records.insert(name.to_owned(), position.map_err(corrupt_record(source))?);
    }
    let vote = Vote {
        term: highest_term.saturating_add(1),
        node_id: member,
        committed: false,
    };
    records.insert(
        VOTE.to_owned(),
        vote.encode().map_err(corrupt_record(source))?,
    );
    let unread = LogTail::unread(Some(applied.index), records, Some(applied));
    unread.read_entries(source, source.entries()?, control)
}

impl LogTail {
    /// A tail that begins after the index `last`. Its entries are yet to be read and counted.
    fn unread(last: Option<u64>, records: BTreeMap<String, Vec<u8>>, floor: Option<LogId>) -> Self {
        Self {
            first: last.map_or(0, |last| last.saturating_add(1)),
            contents: LogContents {
                records,
                ..LogContents::default()
            },
            bytes: 0,
            floor,
        }
    }

    fn read_entries(
        mut self,
        source: &Source,
        total: u64,
        control: &Control<'_>,
    ) -> Result<Self, MigrationError> {
        let (mut digester, mut bytes) = (Digester::default(), 0);
        let mut last = self.first.checked_sub(1);
        self.scan(source, Phase::LogRead, total, control, |index, entry| {
            last = Some(check_entry(source, last, index, entry)?.index);
            bytes += (size_of::<u64>() + entry.len()) as u64;
            raft_log::add_to_digest(&mut digester, index, entry);
            Ok(())
        })?;
        (self.contents.entries, self.bytes) = (digester.finish(), bytes);
        let finished = MigrationEvent::Finished(Phase::LogRead);
        control.observer.event(&finished);
        Ok(self)
    }

    /// Hands every entry to `sink`, until it fails or `control` says to stop, and reports this as
    /// the work of `phase` on `total` entries.
    pub(super) fn scan(
        &self,
        source: &Source,
        phase: Phase,
        total: u64,
        control: &Control<'_>,
        mut sink: impl FnMut(u64, &[u8]) -> Result<(), MigrationError>,
    ) -> Result<(), MigrationError> {
        control.observer.work(phase, 0, total);
        let (mut failure, mut done) = (None, 0);
        source.scan_entries(EntryScan::From(self.first), &mut |index, entry| {
            done += 1;
            let result = match self.floor {
                Some(floor) => raised(source, index, entry, floor).and_then(|it| sink(index, &it)),
                None => sink(index, entry),
            };
            let result = result.and_then(|()| report_or_stop(phase, done, total, control));
            result.map_err(|error| {
                failure = Some(error);
                StopScan
            })
        })?;
        failure.map_or(Ok(()), Err)
    }
}

/// Encodes the entry in `bytes` again. If its leader (term and node ID) is earlier than the leader of
/// `floor`, the entry gets the leader of `floor`.
fn raised(
    source: &Source,
    index: u64,
    bytes: &[u8],
    floor: LogId,
) -> Result<Vec<u8>, MigrationError> {
    let mut entry = decode_entry(source, index, bytes)?;
    entry.log_id = entry.log_id.max(LogId { index, ..floor });
    Ok(entry.encode().map_err(corrupt_record(source))?)
}

/// Finds where to cut the log, so that `keep` bytes of the entries up to the index `counted` remain.
/// Returns the last entry that is left out, and the number of entries after it. `None` if all entries
/// remain.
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
            found = Some(check_entry(source, None, index, entry));
            return Err(StopScan);
        }
        kept += 1;
        if index <= counted {
            bytes += entry.len() as u64;
        }
        // A stop request only ends this scan. The caller's next scan returns it as an error.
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

/// Fails unless `bytes` encode exactly the entry at `index`, and `index` follows `last`.
fn check_entry(
    log: &Source,
    last: Option<u64>,
    index: u64,
    bytes: &[u8],
) -> Result<LogId, MigrationError> {
    let path = || log.path().to_owned();
    if let Some(last) = last.filter(|last| last.checked_add(1) != Some(index)) {
        let (path, next) = (path(), index);
        return Err(RaftLogError::Gap { path, last, next }.into());
    }
    let entry = decode_entry(log, index, bytes)?;
    if entry.encode().is_ok_and(|encoded| encoded == bytes) {
        Ok(entry.log_id)
    } else {
        Err(RaftLogError::NonCanonical {
            path: path(),
            index,
        }
        .into())
    }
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
