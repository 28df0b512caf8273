//! Reads a Raft log from its file, legacy or not, for the checks that run before a start changes
//! anything.
//!
//! It also detects the two bugs by which a legacy node leaves a log that is *out of order*, which Raft
//! cannot run on:
//!
//! - On redb, a legacy node records the position of its snapshot shifted by one byte: term t becomes 256
//!   t + 1, node n becomes 256 n, and index i becomes 256 i. At the next start, that position seems to be
//!   the newest. The node returns to the snapshot, loses all later writes, and goes on from the shifted
//!   index in its true, lower term.
//! - After a change of its backend, a legacy node begins a new log, and so its terms begin again.

use std::collections::BTreeMap;
use std::path::Path;

use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::migration::error::step::RaftLogError;
use crate::redb::check::CommitChoice;
use crate::redb::read::EntryScan;
use crate::redb::tables::FileRole;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::sink::StopScan;
use aspen_base::model::entry::{COMMITTED, Entry, LAST_PURGED, Payload, VOTE, Vote, WAL_MARK};
use aspen_base::model::later_legacy;
use aspen_base::model::log_records::COMMITTED_MEMBERSHIP;
use aspen_base::model::raft_metadata::{self, LogId, Membership, RecordError, StoredMembership};

/// Up to this length, verifying a log's file adds no noticeable time to a start.
const SHORT_LOG_BYTES: u64 = 32 << 20;

/// A log that is open for reading, and not locked.
pub struct StoredLog {
    source: Source,
    /// The records of the log's metadata table, by name.
    pub records: BTreeMap<String, Vec<u8>>,
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    /// The first entry that is not purged.
    pub(crate) first: Option<LogId>,
    /// The last entry, or else `purged`.
    pub last: Option<LogId>,
}

/// Why Raft cannot run on a log and its state machine as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidLogState {
    /// The last entry that the state machine has applied. A repaired log begins after this entry.
    pub(crate) applied: LogId,
    /// The position of the snapshot to which the legacy node returned, if that is the cause.
    pub(crate) shifted: Option<LogId>,
    /// The node's ID if it is the cluster's only member; otherwise `None`. Only the log of a single node
    /// can be put in order: on a member, the raised terms would let the node pass for up to date.
    pub alone: Option<u64>,
}

impl StoredLog {
    /// Reads the metadata of the log `path`, and its first and last entry.
    pub fn peek(path: &Path) -> Result<Self, MigrationError> {
        let source = Source::peek(path, FileRole::RaftLog)?;
        let records = read_records(&source)?;
        let purged = records.get(LAST_PURGED);
        let purged = purged.and_then(|bytes| raft_metadata::position(LAST_PURGED, bytes).ok());
        let mut log = Self {
            vote: records.get(VOTE).and_then(|it| Vote::decode(it).ok()),
            first: None,
            last: purged,
            purged,
            source,
            records,
        };
        log.first = log
            .next(EntryScan::From(after(purged)))?
            .map(|it| it.log_id);
        if log.first.is_some() {
            log.last = log.next(EntryScan::Backwards)?.map(|it| it.log_id);
        }
        Ok(log)
    }

    pub fn path(&self) -> &Path {
        self.source.path()
    }

    pub fn is_legacy(&self) -> bool {
        self.source.identity().is_legacy()
    }

    /// Verifies all page checksums of a short log that Aspen has closed cleanly. Raft reads only
    /// scattered entries when it starts, so without this check the same corruption could fail one start
    /// and not the next. A legacy log is verified when it is taken over, and a log that was not closed is
    /// verified when redb recovers it. A long log is not verified here.
    pub(crate) fn verify_if_short(&mut self) -> Result<(), SourceError> {
        let file = self.source.identity();
        if file.is_legacy() || !file.closed_cleanly || file.length > SHORT_LOG_BYTES {
            return Ok(());
        }
        self.source.check_integrity(FileRole::RaftLog)
    }

    /// The commit that is read: see [`Source::peek`].
    pub(crate) fn commit(&self) -> CommitChoice {
        self.source.commit()
    }

    /// The mark that identifies the log's write-ahead log, which may hold further entries. `None` after a
    /// clean close.
    pub fn wal_mark(&self) -> Option<&[u8]> {
        self.records.get(WAL_MARK).map(Vec::as_slice)
    }

    /// Whether the log has neither a vote nor an entry.
    pub(crate) fn is_unused(&self) -> bool {
        self.vote.is_none() && self.first.is_none()
    }

    fn next(&self, which: EntryScan) -> Result<Option<Entry>, MigrationError> {
        let mut found = None;
        self.source.scan_entries(which, &mut |index, bytes| {
            found = Some(decode_entry(&self.source, index, bytes));
            Err(StopScan)
        })?;
        found.transpose()
    }

    /// The entry at `index`, unless it is purged or was never written.
    pub fn entry(&self, index: u64) -> Result<Option<Entry>, MigrationError> {
        let found = self.next(EntryScan::From(index.max(after(self.purged))))?;
        Ok(found.filter(|entry| entry.log_id.index == index))
    }

    /// Whether a state machine that has applied up to `applied` can go on with this log.
    pub(crate) fn continues(&self, applied: Option<LogId>) -> bool {
        let has = |id: LogId| matches!(self.entry(id.index), Ok(Some(it)) if it.log_id == id);
        self.purged == applied || applied.is_some_and(has)
    }

    /// The latest membership: that of the last membership entry that is not applied yet, or else the one
    /// in the state machine's metadata `state`.
    pub(crate) fn membership(&self, state: &Metadata) -> Result<Membership, MigrationError> {
        let mut found = state.membership.clone().unwrap_or_default().membership;
        self.for_each_entry(after(state.last_applied), |entry| {
            if let Payload::Membership(members) = entry.payload {
                found = members;
            }
        })?;
        Ok(found)
    }

    pub fn committed_members(&self) -> Option<StoredMembership> {
        raft_metadata::membership(self.records.get(COMMITTED_MEMBERSHIP)?).ok()
    }

    /// The latest membership, committed or not, that the log knows without the state machine. Reads all
    /// entries.
    pub fn latest_members(&self) -> Result<Option<Membership>, MigrationError> {
        let mut latest = self.committed_members().map(|stored| stored.membership);
        self.for_each_entry(after(self.purged), |entry| {
            if let Payload::Membership(members) = entry.payload {
                latest = Some(members);
            }
        })?;
        Ok(latest)
    }

    /// Hands the entries from the index `first` on to `visit`.
    pub fn for_each_entry(
        &self,
        first: u64,
        mut visit: impl FnMut(Entry),
    ) -> Result<(), MigrationError> {
        let mut decoded = Ok(());
        self.source
            .scan_entries(EntryScan::From(first), &mut |index, bytes| {
                decoded = decode_entry(&self.source, index, bytes).map(&mut visit);
                StopScan::when(decoded.is_err())
            })?;
        decoded
    }

    /// Whether the log is out of order: its purged, first and last log IDs do not ascend, or the term of
    /// its vote is lower than that of its last entry.
    pub(crate) fn is_inverted(&self) -> bool {
        let positions = [self.purged, self.first, self.last];
        let voted = self.vote.map_or(0, |vote| vote.term);
        !positions.iter().flatten().is_sorted() || self.last.is_some_and(|it| voted < it.term)
    }

    /// Describes the problem if this log is out of order, or if a legacy node has left a shifted position
    /// in the log or in the state machine's metadata `state`. Otherwise `None`.
    pub(crate) fn invalid_state(
        &self,
        state: &Metadata,
    ) -> Result<Option<InvalidLogState>, MigrationError> {
        let applied = state.membership.iter().map(|it| &it.membership.nodes);
        let mut members: Vec<u64> = applied.flat_map(|nodes| nodes.keys().copied()).collect();
        let is_shifted = |id: &LogId| {
            let low_bytes = [id.term, id.node_id, id.index].map(|number| number % 256);
            id.term > 256 && low_bytes == [1, 0, 0] && !members.contains(&id.node_id)
        };
        let mut positions = [state.last_applied, self.purged].into_iter().flatten();
        let shifted = positions.find(is_shifted);
        // A shifted position counts only in a legacy log: a log that was put in order keeps that
        // position.
        let is_wrong = self.is_inverted() || shifted.is_some() && self.is_legacy();
        let Some(applied) = state.last_applied.filter(|_| is_wrong) else {
            return Ok(None);
        };
        members.extend(self.membership(state)?.nodes.keys());
        let member = members.first().copied().unwrap_or(applied.node_id);
        Ok(Some(InvalidLogState {
            applied,
            shifted,
            alone: members.iter().all(|id| *id == member).then_some(member),
        }))
    }
}

impl InvalidLogState {
    /// The error for the `log` of a node that is not alone.
    pub(crate) fn refusal(&self, log: &Path) -> MigrationError {
        let (path, cause) = (log.to_owned(), self.cause());
        RaftLogError::LostWrites { path, cause }.into()
    }

    /// What the legacy node has done to its data, for a message.
    pub(crate) fn cause(&self) -> String {
        match self.shifted {
            Some(snapshot) => format!(
                "the legacy release has lost writes: at a restart it returned to its snapshot, whose \
                 position was wrong ({snapshot}), and dropped all that it had confirmed between \
                 that snapshot and that restart"
            ),
            None => {
                "the legacy release has forgotten its vote, so its terms are out of order".into()
            }
        }
    }
}

/// The index that follows `id`.
pub fn after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}

/// Reads the log's metadata records, converted to the form in which the current format stores them.
pub(crate) fn read_records(source: &Source) -> Result<BTreeMap<String, Vec<u8>>, MigrationError> {
    let mut records = BTreeMap::new();
    for (name, bytes) in source.log_records()? {
        let record = convert_record(&name, bytes).map_err(corrupt_record(source))?;
        records.extend(record.map(|bytes| (name, bytes)));
    }
    Ok(records)
}

pub(crate) fn corrupt_record(log: &Source) -> impl Fn(RecordError) -> RaftLogError {
    move |source| RaftLogError::Record {
        path: log.path().to_owned(),
        source,
    }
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

/// Decodes the entry that is stored under `index`.
pub(crate) fn decode_entry(
    log: &Source,
    index: u64,
    bytes: &[u8],
) -> Result<Entry, MigrationError> {
    if log.identity().is_legacy() && later_legacy::is_entry(bytes) {
        return Err(SourceError::LaterLegacy(log.path().to_owned()).into());
    }
    let path = || log.path().to_owned();
    let entry = Entry::decode(bytes).map_err(|source| RaftLogError::Entry {
        path: path(),
        index,
        source,
    })?;
    let own_index = entry.log_id.index;
    if own_index != index {
        let path = path();
        return Err(RaftLogError::Misplaced {
            path,
            index,
            own_index,
        }
        .into());
    }
    Ok(entry)
}
