//! An external merge sort: rows that arrive in the order of the file come out in key order.
//!
//! Rows arrive in groups. A group is the rows of one redb leaf, in key order, or one SQLite row.
//! The key ranges of groups do not overlap. As many groups as fit into memory are sorted by their
//! first keys and written to an unnamed file, as a *run*. Meanwhile the next groups are buffered.
//! Then all runs are merged.
//!
//! Invariants: for up to 32 GB of rows, sorting needs 64 MiB of memory plus one or two groups.
//! Beyond that, each further run of 16 MiB needs a read buffer of 16 KiB. If the process may use
//! less than 256 MiB, the buffers are smaller in proportion. The file has no name and is gone with
//! the process. The result is verified: each group has a checksum from before it was written, keys
//! must ascend, and the groups must come in the order of the source's own tree or index, each
//! exactly once ([`OrderHash`]).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use xxhash_rust::xxh3::xxh3_64;

use super::read_error::Unsortable;
use crate::rows::order_hash::OrderHash;
use crate::rows::sink::{RowSink, StopScan};
use aspen_base::fs::{RESERVE_BYTES, attributes_and_quota, durable};
use aspen_base::os::system_resources::memory;
use aspen_base::os::threads;
use aspen_base::os::throttle::{self, Throttle};

/// Maximum bytes of a run that are read at once, unless a group is longer. Runs are also written in
/// pieces of about this size.
const READ_BYTES: usize = 1 << 20;
/// Minimum bytes of a run that are read at once. The read buffers of all runs share 32 MiB, so this
/// minimum is reached at about 2,000 runs, which hold 32 GB of rows.
const MIN_READ_BYTES: usize = 16 << 10;
/// The header of each group: the length of its rows, its checksum, its position in the source.
const HEADER_BYTES: usize = 8 + 8 + 8;
/// Offset of the position in the header. The checksum covers the group from this offset on.
const POSITION_OFFSET: usize = 16;
/// Bytes of the length that precedes each key and each value.
const LENGTH_BYTES: usize = 4;

/// Bytes that a group of one row needs in addition to its key and its value.
pub(crate) const ROW_OVERHEAD_BYTES: u64 = (HEADER_BYTES + 2 * LENGTH_BYTES) as u64;

/// The size of a run, if the process may use `memory` bytes. Two runs are in memory at once: one is
/// written while the next is buffered. The merge also uses twice this size, for the read buffers of
/// all runs together.
fn run_bytes(memory: u64) -> usize {
    usize::try_from(memory / 16).map_or(16 << 20, |bytes| bytes.clamp(1 << 20, 16 << 20))
}

/// Fails unless `dir` has space for `bytes` bytes of rows, plus 1 %, plus [`RESERVE_BYTES`]. The
/// 1 % is enough for rows from redb's leaves: lengths take as much space as in redb, and a group's
/// header is small compared to its leaf. Passes if the free space is unknown.
pub(crate) fn require_room(dir: &Path, bytes: u64) -> Result<(), Unsortable> {
    let wanted = (bytes + bytes / 100).saturating_add(RESERVE_BYTES);
    let limits = [
        durable::free_space(dir)?,
        attributes_and_quota::quota_left(dir),
    ];
    match limits.into_iter().flatten().min() {
        Some(free) if free < wanted => Err(Unsortable::NoRoom(wanted)),
        _ => Ok(()),
    }
}

/// Accepts groups in any order.
pub(crate) struct Sorter {
    file: Arc<File>,
    run_bytes: usize,
    buffered: Groups,
    /// Where in the file each run begins and ends.
    runs: Vec<(u64, u64)>,
    /// The thread that writes the last run. It returns its buffer for reuse.
    writer: Option<JoinHandle<io::Result<Groups>>>,
}

impl Sorter {
    /// Makes a sorter that writes its runs to `file`, which must be empty.
    pub(crate) fn new(file: File) -> Self {
        Self::with_memory(file, run_bytes(memory::total()))
    }

    fn with_memory(file: File, run_bytes: usize) -> Self {
        Self {
            file: Arc::new(file),
            run_bytes,
            buffered: Groups::for_run(run_bytes),
            runs: Vec::new(),
            writer: None,
        }
    }

    /// Adds the next row of the group that [`end_group`](Self::end_group) will end.
    pub(crate) fn row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.buffered.row(key, value)
    }

    /// Ends the current group. `position` identifies the group in the source: the offset of a redb leaf, or
    /// a SQLite row ID.
    pub(crate) fn end_group(&mut self, position: u64) -> io::Result<()> {
        self.buffered.end_group(position);
        if self.buffered.bytes.len() < self.run_bytes {
            Ok(())
        } else {
            self.end_run()
        }
    }

    /// Starts a thread that writes the buffered groups as a run.
    fn end_run(&mut self) -> io::Result<()> {
        let spare = self.join_writer()?;
        let groups = std::mem::replace(&mut self.buffered, spare);
        let start = self.runs.last().map_or(0, |run| run.1);
        self.runs.push((start, start + groups.bytes.len() as u64));
        let (file, keep) = (Arc::clone(&self.file), 2 * self.run_bytes);
        let write = move || groups.write(&file, start, keep);
        self.writer = Some(threads::start("sort", write)?);
        Ok(())
    }

    /// Waits until the last run is written. Returns an empty buffer for the next groups.
    fn join_writer(&mut self) -> io::Result<Groups> {
        let Some(writer) = self.writer.take() else {
            return Ok(Groups::for_run(self.run_bytes));
        };
        let written = writer.join();
        written.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Writes the last run. `order` is the [`OrderHash`] of the groups' positions, in the order of the
    /// source's tree or index. [`Sorted::scan`] fails if the merge yields the groups in another order.
    pub(crate) fn finish(mut self, order: u64) -> io::Result<Sorted> {
        if !self.buffered.ranges.is_empty() {
            self.end_run()?;
        }
        self.join_writer()?;
        Ok(Sorted {
            file: self.file,
            runs: self.runs,
            order,
        })
    }
}

/// Groups in memory, one after the other.
struct Groups {
    bytes: Vec<u8>,
    /// Where in `bytes` each group begins and ends.
    ranges: Vec<(usize, usize)>,
}

impl Groups {
    /// Allocates room for a run and for the group that ends the run, all at once. A buffer that grows step
    /// by step leaves freed memory with the allocator, which the merge would not get.
    fn for_run(run_bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(2 * run_bytes),
            ranges: Vec::new(),
        }
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.bytes.len() == self.end() {
            self.bytes.extend_from_slice(&[0; HEADER_BYTES]);
        }
        for part in [key, value] {
            let length = u32::try_from(part.len()).map_err(io::Error::other)?;
            self.bytes.extend_from_slice(&length.to_le_bytes());
            self.bytes.extend_from_slice(part);
        }
        Ok(())
    }

    /// Where the last group ends.
    fn end(&self) -> usize {
        self.ranges.last().map_or(0, |group| group.1)
    }

    fn end_group(&mut self, position: u64) {
        let (start, end) = (self.end(), self.bytes.len());
        if start == end {
            return;
        }
        let (head, rows) = self.bytes[start..].split_at_mut(HEADER_BYTES);
        head[..8].copy_from_slice(&(rows.len() as u64).to_le_bytes());
        head[POSITION_OFFSET..].copy_from_slice(&position.to_le_bytes());
        let checksum = xxh3_64(&self.bytes[start + POSITION_OFFSET..]);
        self.bytes[start + 8..start + POSITION_OFFSET].copy_from_slice(&checksum.to_le_bytes());
        self.ranges.push((start, end));
    }

    /// Writes the groups to `file` at offset `start`, sorted by their first keys, and returns the
    /// emptied buffer. Capacity beyond `keep` bytes, which a huge group needed, is freed.
    fn write(mut self, file: &File, start: u64, keep: usize) -> io::Result<Self> {
        let bytes = &self.bytes;
        let first_key =
            |&(start, end): &(usize, usize)| split_field(&bytes[start + HEADER_BYTES..end]);
        self.ranges
            .sort_unstable_by(|a, b| first_key(a).cmp(&first_key(b)));
        let (mut out, mut at) = (Vec::with_capacity(READ_BYTES), start);
        for (n, &(from, to)) in self.ranges.iter().enumerate() {
            out.extend_from_slice(&bytes[from..to]);
            if out.len() >= READ_BYTES || n + 1 == self.ranges.len() {
                file.write_all_at(&out, at)?;
                durable::start_writeback(file, at, out.len() as u64);
                at += out.len() as u64;
                out.clear();
            }
        }
        // The run is read again only when all runs are merged. Until then, the page cache is more
        // useful for other data.
        durable::write_back_and_wait(file, start, at - start)?;
        durable::drop_cached_range(file, start, at - start);
        self.ranges.clear();
        self.bytes.clear();
        self.bytes.shrink_to(keep);
        Ok(self)
    }
}

/// Splits `rows` into the first key or value, and the rest.
fn split_field(rows: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = rows.split_first_chunk::<LENGTH_BYTES>()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
}

/// Rows that can be read in key order, as often as wanted.
#[derive(Debug)]
pub(crate) struct Sorted {
    file: Arc<File>,
    /// Where in the file each run begins and ends.
    runs: Vec<(u64, u64)>,
    /// The [`OrderHash`] of the groups' positions, in the order of the source's tree or index.
    order: u64,
}

impl Drop for Sorted {
    /// If the thread is throttled because a node is serving, frees the file one run at a time. On a file
    /// system that discards freed blocks, freeing gigabytes at once blocks the disk for most of a second.
    fn drop(&mut self) {
        if Throttle::current().is_some() {
            for (start, _) in self.runs.iter().rev() {
                let _ = self.file.set_len(*start);
                throttle::rest();
            }
        }
    }
}

impl Sorted {
    /// Bytes that the rows take on the disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.1)
    }

    /// Hands every row to `sink`, in key order, until it returns [`StopScan`].
    ///
    /// # Errors
    /// When the rows cannot be read back as they were written, or the source has them in another
    /// order. The error may be detected only after the last row.
    pub(crate) fn scan(&self, sink: RowSink<'_>) -> Result<(), Unsortable> {
        durable::advise_random(&self.file);
        let read_bytes = 2 * run_bytes(memory::total()) / self.runs.len().max(1);
        let read_bytes = read_bytes.clamp(MIN_READ_BYTES, READ_BYTES);
        let mut runs = Vec::new();
        let mut heap = BinaryHeap::new();
        for (n, &(at, end)) in self.runs.iter().enumerate() {
            let mut run = Run {
                file: &self.file,
                at,
                end,
                read_bytes,
                bytes: Vec::new(),
                used: 0,
            };
            if let Some(key) = run.first_key()? {
                heap.push(Reverse((key.to_vec(), n)));
            }
            runs.push(run);
        }
        let (mut last, mut order) = (None, OrderHash::default());
        while let Some(Reverse((_, n))) = heap.pop() {
            let (position, group) = runs[n].group()?;
            order.push(position);
            if emit_group(group, &mut last, sink)?.is_err() {
                return Ok(());
            }
            if let Some(key) = runs[n].first_key()? {
                heap.push(Reverse((key.to_vec(), n)));
            }
        }
        if order.finish() == self.order {
            Ok(())
        } else {
            Err(Unsortable::OutOfOrder)
        }
    }
}

/// Passes the rows of a group to `sink`. Their keys must ascend from the key `last`, which is then
/// set to the group's last key. The inner result tells whether `sink` ended the scan.
fn emit_group(
    mut rows: &[u8],
    last: &mut Option<Vec<u8>>,
    sink: RowSink<'_>,
) -> Result<Result<(), StopScan>, Unsortable> {
    let mut previous_key = last.as_deref();
    while !rows.is_empty() {
        let (key, rest) = split_field(rows).ok_or_else(corrupt)?;
        let (value, rest) = split_field(rest).ok_or_else(corrupt)?;
        if previous_key.is_some_and(|previous| previous >= key) {
            return Err(Unsortable::OutOfOrder);
        }
        let text = |bytes| std::str::from_utf8(bytes).map_err(io::Error::other);
        if let Err(stop) = sink(text(key)?, text(value)?) {
            return Ok(Err(stop));
        }
        (previous_key, rows) = (Some(key), rest);
    }
    let last_key = previous_key.map(<[u8]>::to_vec);
    *last = last_key;
    Ok(Ok(()))
}

fn corrupt() -> io::Error {
    io::Error::other(
        "the temporary file for sorting returned different bytes than were written; check memory and disk",
    )
}

/// A run that is read from its first group to its last.
struct Run<'a> {
    file: &'a File,
    /// The offset in the file of the next byte to read.
    at: u64,
    /// The offset in the file at which the run ends.
    end: u64,
    /// Bytes read at once, unless a group is longer.
    read_bytes: usize,
    bytes: Vec<u8>,
    /// How many of `bytes` are used up.
    used: usize,
}

impl Run<'_> {
    /// The first key of the next group, if there is one.
    fn first_key(&mut self) -> io::Result<Option<&[u8]>> {
        if self.used == self.bytes.len() && self.at == self.end {
            (self.bytes, self.used) = (Vec::new(), 0);
            return Ok(None);
        }
        // Read only the key, not the whole group: hundreds of runs may each have a huge group next.
        self.fill_buffer(HEADER_BYTES + LENGTH_BYTES)?;
        let length = self.bytes[self.used + HEADER_BYTES..].first_chunk::<LENGTH_BYTES>();
        let length = length.map(|length| u32::from_le_bytes(*length));
        let length = length.and_then(|length| usize::try_from(length).ok());
        self.fill_buffer(HEADER_BYTES + LENGTH_BYTES + length.ok_or_else(corrupt)?)?;
        let (key, _) = split_field(&self.bytes[self.used + HEADER_BYTES..]).ok_or_else(corrupt)?;
        Ok(Some(key))
    }

    /// Takes the next group: its position and its rows.
    fn group(&mut self) -> io::Result<(u64, &[u8])> {
        let length = self.rows()?.len();
        let start = self.used;
        self.used += HEADER_BYTES + length;
        let (head, covered) = self.bytes[start..self.used].split_at(POSITION_OFFSET);
        let (position, rows) = covered.split_first_chunk::<8>().ok_or_else(corrupt)?;
        if head[8..] == xxh3_64(covered).to_le_bytes() {
            Ok((u64::from_le_bytes(*position), rows))
        } else {
            Err(corrupt())
        }
    }

    /// The rows of the next group. Does not take the group, and does not verify its checksum.
    fn rows(&mut self) -> io::Result<&[u8]> {
        self.fill_buffer(HEADER_BYTES)?;
        let length = self.bytes[self.used..].first_chunk::<8>();
        let length = length.map(|length| u64::from_le_bytes(*length));
        let length = length.and_then(|length| usize::try_from(length).ok());
        let end = length.and_then(|length| length.checked_add(HEADER_BYTES));
        let end = end.ok_or_else(corrupt)?;
        self.fill_buffer(end)?;
        Ok(&self.bytes[self.used + HEADER_BYTES..self.used + end])
    }

    /// Reads until the buffer has `wanted` unused bytes.
    fn fill_buffer(&mut self, wanted: usize) -> io::Result<()> {
        let have = self.bytes.len() - self.used;
        if have >= wanted {
            return Ok(());
        }
        let more = (wanted.max(self.read_bytes) - have) as u64;
        let more = more.min(self.end - self.at);
        let length = usize::try_from(more).map_err(io::Error::other)?;
        if have + length < wanted {
            return Err(corrupt());
        }
        self.bytes.drain(..self.used);
        self.used = 0;
        self.bytes.shrink_to(self.read_bytes);
        self.bytes.resize(have + length, 0);
        self.file.read_exact_at(&mut self.bytes[have..], self.at)?;
        durable::drop_cached_range(self.file, self.at, more);
        self.at += more;
        let next = (self.read_bytes as u64).min(self.end - self.at);
        durable::read_ahead(self.file, self.at, next);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
