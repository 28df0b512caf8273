//! The Raft log's write-ahead log (WAL), in which appended entries become durable first: a file
//! beside the log's file, written sequentially and reused in a cycle.
//!
//! A redb transaction writes seven or more pages all over its file, however small the entry. In the
//! WAL the same entry takes one page, directly after the previous record. So an fdatasync takes
//! little more than the disk's minimum. The entries are flushed into the log's file thousands at a
//! time.
//!
//! The WAL has two segments: while one is being flushed, the other is written. Each time a segment
//! is written anew, an *epoch* begins: 1, 2, 3, ..., the odd ones in one segment, the even ones in
//! the other. The log's file has a *mark*, which names its WAL and the first epoch that is not
//! flushed. The transaction that flushes changes the mark too. So after a crash at any moment,
//! recovery takes each record either from the log's file or from the WAL, never from both.
//!
//! Invariants:
//!
//! - If the file has a mark, the log is the file's content, followed by the complete records of the
//!   marked epoch and of the next one. If the file has no mark, it holds the whole log, and a
//!   leftover WAL is not replayed.
//! - Records share no pages. So no page of a durable record is overwritten before the record is
//!   flushed.
//! - At most two epochs are unflushed: the marked one and the next. The next one begins only when
//!   all records of the marked one are durable.
//! - Only appends of at most 256 KiB are written to the WAL. Everything else goes directly into the
//!   file, after all records of the WAL (`group_commit`). So there is no gap between the entries
//!   of two records.
//! - A log that was closed without an error has no mark: its file holds the whole log.
//!
//! What may fail, and what then holds:
//!
//! - The process is killed, or power is lost: the record that was being written fails its checksum,
//!   and no caller was told that it is durable. The next start flushes the complete records.
//! - The WAL is missing, belongs to another log, or is newer than the log's file: durable entries
//!   may be missing, and the log does not open. (An older WAL of the same log cannot be
//!   distinguished from a WAL to which nothing was written.)
//! - The WAL cannot be created, or less than 64 MiB would be free beside it: the log continues
//!   without a WAL, equally durable but slower.
//!
//! Corruption in the last record cannot be distinguished from a write that a power cut has interrupted.

use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use redb::StorageBackend;
use xxhash_rust::xxh3::Xxh3;

use super::disk_interface::{Disk, DiskFile};
use super::recent_entries::Encoded;
use super::tables::{MetaTable, decode};
use super::{LogError, error};
use crate::redb::locked_file::LockedFile;
use aspen_base::fs::{RESERVE_BYTES, durable, names};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::panics::assert_invariant;
use aspen_base::telemetry::counters;

/// The key of the mark in the metadata table of the log's file.
pub(super) const MARK: &str = aspen_base::model::entry::WAL_MARK;
/// The key, in the same table, of the id of the last WAL that was flushed completely.
pub(super) const FLUSHED: &str = aspen_base::model::entry::WAL_FLUSHED;

/// Records begin at multiples of this, so that no two share a page.
const PAGE: usize = 4096;
/// The maximum size of a record. Data in the WAL is written twice: to the WAL, and later to the
/// log's file. Above this size, it is faster to write the data only to the log's file.
const MAX_RECORD_BYTES: usize = 256 << 10;
/// A start reads at most this much of a WAL. A real WAL is shorter.
const MAX_WAL_BYTES: u64 = 128 << 20;
/// A new WAL is filled with these zeros, one page at a time. The kernel caches a file in units (folios)
/// as large as the write that first filled them, and processes a whole unit for each later write and
/// sync. So larger writes here would slow down every append.
static ZEROS: [u8; PAGE] = [0; PAGE];

/// The record in the log's file that identifies its WAL, and says where a replay of the WAL begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    /// A random number, drawn when the WAL was made. Records with another id belong to another WAL.
    id: u64,
    /// The first epoch that is not in the log's file.
    epoch: u64,
    segment_bytes: u64,
}

impl Mark {
    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [self.id, self.epoch, self.segment_bytes];
        numbers.iter().flat_map(|n| n.to_le_bytes()).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, []) = bytes.as_chunks::<8>() else {
            return None;
        };
        let [id, epoch, segment] = *numbers else {
            return None;
        };
        Some(Self {
            id: u64::from_le_bytes(id),
            epoch: u64::from_le_bytes(epoch),
            segment_bytes: u64::from_le_bytes(segment),
        })
    }
}

/// Bytes of a record's header. It has nine `u64`: the WAL's id; the epoch; the checksum of the rest
/// of the record; the bytes of the entries, including their length fields; the index of the first
/// entry; and four for the committed position (1 if there is one, else 0; term; node; index).
const HEADER: usize = 9 * 8;
const CHECKSUM: std::ops::Range<usize> = 16..24;

fn checksum(record: &[u8]) -> u64 {
    let mut sum = Xxh3::new();
    sum.update(&record[..CHECKSUM.start]);
    sum.update(&record[CHECKSUM.end..]);
    sum.digest()
}

/// An open WAL.
pub(super) struct Wal {
    file: Box<dyn StorageBackend>,
    mark: Mark,
    /// The epoch that is being written.
    epoch: u64,
    /// Where the next record goes, counted from the beginning of the epoch's segment.
    offset: u64,
    /// The buffer in which each record is built.
    record: Vec<u8>,
    syncs: Arc<AtomicU64>,
}

impl Wal {
    /// Creates an empty, durable WAL for the log at `log`, with all of its blocks allocated. The WAL may
    /// be used only once its mark is in the log's file.
    pub(super) fn create(log: &Path, disk: &dyn Disk, syncs: Arc<AtomicU64>) -> io::Result<Self> {
        let path = names::raft_log_wal(log);
        let segment = disk.segment();
        let dir = durable::parent(&path);
        let free = durable::free_space(dir).map_err(io::Error::other)?;
        if let Some(free) = free.filter(|free| *free < RESERVE_BYTES + 2 * segment) {
            let what = format!("there are only {free} bytes free in {}", dir.display());
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        let allocate = || -> io::Result<_> {
            let file = durable::create_spare(&path).map_err(io::Error::other)?;
            let file = LockedFile::new(file)?;
            let file = disk.attach(DiskFile::Wal, file);
            file.set_len(2 * segment)?;
            let mut at = 0;
            while at < 2 * segment {
                let length = (2 * segment - at).min(ZEROS.len() as u64);
                let zeros = usize::try_from(length).map_or(&ZEROS[..], |length| &ZEROS[..length]);
                file.write(at, zeros)?;
                at += length;
            }
            StorageBackend::sync_data(file.as_ref())?;
            Ok(file)
        };
        let file = allocate().inspect_err(|_| drop(durable::remove_spare(&path)))?;
        let mark = Mark {
            id: rand::random(),
            epoch: 1,
            segment_bytes: segment,
        };
        Ok(Self {
            file,
            mark,
            epoch: mark.epoch,
            offset: 0,
            record: Vec::new(),
            syncs,
        })
    }

    /// The mark that the log's file needs before the first record is written to this WAL.
    pub(super) fn mark(&self) -> Mark {
        self.mark
    }

    /// The mark that the log's file gets once the whole WAL is flushed.
    pub(super) fn next_mark(&self) -> Mark {
        Mark {
            epoch: self.epoch + 1,
            ..self.mark
        }
    }

    /// Begins the next epoch in the other segment, which must be completely flushed.
    pub(super) fn rotate(&mut self) {
        self.epoch += 1;
        self.offset = 0;
    }

    /// Whether these entries are small enough for a record.
    pub(super) fn accepts(&self, entries: &[&Encoded]) -> bool {
        let size = record_bytes(entries);
        size <= MAX_RECORD_BYTES && size.next_multiple_of(PAGE) as u64 <= self.mark.segment_bytes
    }

    /// Whether these entries still fit into this epoch. An empty epoch has room for any entries
    /// that pass `accepts`.
    pub(super) fn has_room(&self, entries: &[&Encoded]) -> bool {
        self.offset + record_bytes(entries).next_multiple_of(PAGE) as u64 <= self.mark.segment_bytes
    }

    /// Writes a record, which must fit into this epoch. Returns true once the record is durable.
    /// Returns false if the disk is full: then nothing more may be written in this epoch.
    pub(super) fn write(
        &mut self,
        first: u64,
        entries: &[&Encoded],
        committed: Option<LogId>,
    ) -> io::Result<bool> {
        debug_assert!(self.accepts(entries), "a record is not too long");
        assert_invariant(
            self.offset.is_multiple_of(PAGE as u64),
            "records share no pages",
        );
        self.encode(first, entries, committed);
        assert_invariant(
            self.offset + self.record.len() as u64 <= self.mark.segment_bytes,
            "a record stays within its segment",
        );
        let at = self.epoch % 2 * self.mark.segment_bytes + self.offset;
        match self.file.write(at, &self.record).map_err(io::Error::from) {
            Err(error) if durable::is_full(&error) => return Ok(false),
            written => written?,
        }
        self.syncs.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let synced = StorageBackend::sync_data(self.file.as_ref());
        counters::LOG_SYNCS.observe(began.elapsed());
        synced?;
        self.offset += self.record.len() as u64;
        Ok(true)
    }

    fn encode(&mut self, first: u64, entries: &[&Encoded], committed: Option<LogId>) {
        let record = &mut self.record;
        record.clear();
        record.resize(HEADER, 0);
        for entry in entries {
            record.extend_from_slice(&(entry.len() as u64).to_le_bytes());
            record.extend_from_slice(entry);
        }
        let bytes = (record.len() - HEADER) as u64;
        let committed = committed.map_or([0; 4], |id| [1, id.term, id.node_id, id.index]);
        let [some, term, node, index] = committed;
        let head = [
            self.mark.id,
            self.epoch,
            0,
            bytes,
            first,
            some,
            term,
            node,
            index,
        ];
        for (place, number) in record.as_chunks_mut().0.iter_mut().zip(head) {
            *place = number.to_le_bytes();
        }
        let sum = checksum(record);
        record[CHECKSUM].copy_from_slice(&sum.to_le_bytes());
        record.resize(record.len().next_multiple_of(PAGE), 0);
    }
}

/// The size of a record with these entries, without padding.
fn record_bytes(entries: &[&Encoded]) -> usize {
    let bytes = entries.iter().map(|entry| size_of::<u64>() + entry.len());
    HEADER + bytes.sum::<usize>()
}

/// The content of a WAL that is not yet in the log's file.
#[derive(Default)]
pub(super) struct Unflushed {
    /// Index and bytes of each entry.
    pub(super) entries: Vec<(u64, Encoded)>,
    /// The committed position in the last record; the outer `None` if there is no record.
    pub(super) committed: Option<Option<LogId>>,
}

/// Removes the mark, because the WAL is completely flushed and must not be replayed. Saves the
/// WAL's id under [`FLUSHED`].
pub(super) fn retire(meta: &mut MetaTable<'_>) -> Result<(), redb::Error> {
    let id = meta
        .remove(MARK)?
        .and_then(|mark| mark.value().first_chunk::<8>().copied());
    if let Some(id) = id {
        meta.insert(FLUSHED, &id[..])?;
    }
    Ok(())
}

/// Fails if the log's file, which has no mark, was replaced with an older copy. That is the case if
/// a segment of the WAL begins after `last`, the file's last entry, and the WAL's id is not
/// `flushed_id`, the value of [`FLUSHED`] in the file.
pub(super) fn require_flushed(
    path: &Path,
    last: Option<LogId>,
    flushed_id: Option<&[u8]>,
) -> Result<(), LogError> {
    let wal = names::raft_log_wal(path);
    if durable::metadata(&wal).is_ok_and(|metadata| !metadata.is_file()) {
        // Something other than a regular file, such as a symbolic link, has the WAL's name. The log
        // never writes entries to such a file.
        return Ok(());
    }
    let read = || {
        let mut bytes = Vec::new();
        let file = durable::open(&wal)?;
        file.take(MAX_WAL_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(bytes)
    };
    let bytes = match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|error| error::cannot_open(path, error.into()))?,
    };
    let (even, odd) = bytes.split_at(bytes.len() / 2);
    let mut records = [even, odd].into_iter().filter_map(WalRecord::parse);
    let is_newer = |record: WalRecord<'_>| {
        flushed_id != Some(&record.id.to_le_bytes())
            && last.is_none_or(|last| record.first > last.index)
    };
    if records.any(is_newer) {
        Err(error::corrupt(
            path,
            format!(
                "it is an older copy, and acknowledged entries are in {}: put back the log file \
                 that belongs to this write-ahead log",
                wal.display()
            ),
        ))
    } else {
        Ok(())
    }
}

/// Reads the entries after `last` from the WAL of the log at `path`.
///
/// # Errors
/// When the WAL is missing, is corrupt, cannot be read, or does not continue this log.
pub(super) fn unflushed(
    path: &Path,
    disk: &dyn Disk,
    mark: &[u8],
    last: Option<LogId>,
) -> Result<Unflushed, LogError> {
    let wal = names::raft_log_wal(path);
    let corrupt = |what: &str| error::corrupt(path, format!("{what} ({})", wal.display()));
    let mark = Mark::decode(mark)
        .ok_or_else(|| corrupt("the mark that names its write-ahead log is invalid"))?;
    let open_error = |error: io::Error| error::cannot_open(path, error.into());
    let opened = match durable::open_to_write(&wal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(corrupt(
                "acknowledged entries are missing: its write-ahead log does not exist",
            ));
        }
        opened => opened.map_err(open_error)?,
    };
    let opened = LockedFile::new(opened).map_err(open_error)?;
    let opened = disk.attach(DiskFile::Wal, opened);
    let length = opened.len().map_err(|error| open_error(error.into()))?;
    if length > MAX_WAL_BYTES || mark.segment_bytes.checked_mul(2) != Some(length) {
        return Err(corrupt(
            "acknowledged entries are missing: its write-ahead log has the wrong length",
        ));
    }
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    opened
        .read(0, &mut bytes)
        .map_err(|error| open_error(error.into()))?;
    let (even, odd) = bytes.split_at(bytes.len() / 2);
    let segment_of = |epoch: u64| if epoch.is_multiple_of(2) { even } else { odd };

    for record in [even, odd].into_iter().filter_map(WalRecord::parse) {
        if record.id != mark.id {
            return Err(corrupt(
                "acknowledged entries are missing: the write-ahead log is that of another log",
            ));
        }
        if record.epoch.saturating_sub(mark.epoch) > 1 {
            return Err(corrupt(
                "acknowledged entries are missing: it is older than its write-ahead log",
            ));
        }
    }
    let mut unflushed = Unflushed::default();
    let mut next = last.map(|last| last.index.saturating_add(1));
    for epoch in [mark.epoch, mark.epoch.saturating_add(1)] {
        let of_epoch = |record: &WalRecord<'_>| (record.id, record.epoch) == (mark.id, epoch);
        let complete = |bytes| WalRecord::parse(bytes).filter(of_epoch);
        let mut rest = segment_of(epoch);
        while let Some(record) = complete(rest) {
            if next.is_some_and(|next| next != record.first) {
                let (first, next) = (record.first, next.unwrap_or(0));
                let what =
                    format!("entry {next} is missing before entry {first} of its write-ahead log");
                return Err(corrupt(&what));
            }
            for (index, entry) in (record.first..).zip(record.entries) {
                decode(path, index, entry)?;
                unflushed.entries.push((index, entry.into()));
                next = Some(index.saturating_add(1));
            }
            unflushed.committed = Some(record.committed);
            rest = &rest[record.padded_bytes..];
        }
        // A record is written only once the earlier records are durable. So a complete record after
        // a broken one proves corruption.
        let mut offsets = (0..rest.len()).step_by(PAGE);
        if offsets.any(|at| complete(&rest[at..]).is_some()) {
            return Err(corrupt(
                "acknowledged entries are corrupt in its write-ahead log",
            ));
        }
    }
    Ok(unflushed)
}

/// A complete record.
struct WalRecord<'b> {
    id: u64,
    epoch: u64,
    first: u64,
    committed: Option<LogId>,
    entries: Vec<&'b [u8]>,
    /// The length of the record in bytes, padded to whole pages.
    padded_bytes: usize,
}

impl<'b> WalRecord<'b> {
    /// The record at the beginning of `bytes`; `None` if there is no complete one.
    fn parse(bytes: &'b [u8]) -> Option<Self> {
        let head = bytes.first_chunk::<HEADER>()?;
        let number = |place: usize| {
            let number = head[place * 8..].first_chunk::<8>();
            number.map_or(0, |bytes| u64::from_le_bytes(*bytes))
        };
        let length = usize::try_from(number(3)).ok()?;
        let record = bytes.get(..HEADER.checked_add(length)?)?;
        if number(2) != checksum(record) {
            return None;
        }
        let mut rest = &record[HEADER..];
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let (length, after) = rest.split_first_chunk::<8>()?;
            let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
            let (entry, after) = after.split_at_checked(length)?;
            entries.push(entry);
            rest = after;
        }
        // Reject a record whose indexes would overflow: no real log has such a record.
        number(4).checked_add(entries.len() as u64)?;
        let committed = LogId {
            term: number(6),
            node_id: number(7),
            index: number(8),
        };
        Some(Self {
            id: number(0),
            epoch: number(1),
            first: number(4),
            committed: (number(5) == 1).then_some(committed),
            entries,
            padded_bytes: record.len().next_multiple_of(PAGE).min(bytes.len()),
        })
    }
}
