//! Streams rows from a source to a consumer: first the pairs, then the idempotent writes.
//!
//! One thread reads, and the caller's thread writes. The number of batches between the threads is
//! bounded, so that memory does not grow with the data. Used batches return to the reader, so that
//! copying a pair normally allocates nothing. The digests cover the data as it was read, before the
//! target sees the data.

use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, OnceLock};

use super::control::CopyControl;
use super::read_error::SourceError;
use crate::rows::sink::StopScan;
use aspen_base::model::checksum::RowSum;
use aspen_base::model::digest::{Digester, RowBatch, RowsDigest};
use aspen_base::model::idempotency;
use aspen_base::os::{threads, throttle};

/// A batch is sent when it holds this many bytes: large enough that passing it between threads
/// costs almost nothing, small enough to stay in the processor's cache.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of full batches that wait for the writer.
const MAX_WAITING_BATCHES: usize = 4;
/// Maximum number of rows in the sample. The migration guide states this number.
pub(crate) const SAMPLE_KEYS: u64 = 100;

/// What a batch holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchContents {
    /// Keys and values.
    Pairs,
    /// Idempotent writes. A row's key is the client's key. Its value is the index of the entry
    /// (u64, little-endian), followed by the record.
    Idempotency,
}

/// Bytes of the entry's index, which precedes the record of an idempotent write.
const INDEX_BYTES: usize = size_of::<u64>();

/// The receiving end: rows in key order, until the source is exhausted or
/// fails; then idempotent writes in the order of the Raft log.
pub struct Feed {
    full: Receiver<(BatchContents, RowBatch)>,
    empty: Sender<RowBatch>,
    /// The kind of rows that [`advance`](Self::advance) returns at present.
    table: BatchContents,
    /// The first batch of idempotent writes, if it was received while the pairs were being read.
    peeked: Option<(BatchContents, RowBatch)>,
    batch: RowBatch,
    row: usize,
    pairs_only: bool,
    /// The reading thread sets the sums before it closes the channel of full batches.
    sums: Arc<OnceLock<Sums>>,
}

/// The row sums of what a source has sent.
#[derive(Clone, Copy, Default)]
struct Sums {
    pairs: RowSum,
    idempotency: RowSum,
}

impl Feed {
    /// Makes [`next_idempotent`](Self::next_idempotent) discard all idempotent writes.
    pub(crate) fn pairs_only(mut self) -> Self {
        self.pairs_only = true;
        self
    }

    /// The row sum of all pairs and idempotent writes, once all were taken. `None` if the source has
    /// failed, and for [`pairs_only`](Self::pairs_only).
    pub(crate) fn sum(&self) -> Option<RowSum> {
        let sums = self.sums.get().filter(|_| !self.pairs_only)?;
        Some(sums.pairs + sums.idempotency)
    }

    /// The row sum of all pairs, once all rows were taken. `None` if the source has failed.
    pub(crate) fn pair_sum(&self) -> Option<RowSum> {
        Some(self.sums.get()?.pairs)
    }

    /// Moves to the next row; false when there is none.
    pub(crate) fn advance(&mut self) -> bool {
        self.row += 1;
        while self.row >= self.batch.len() {
            throttle::rest();
            let next = self.peeked.take();
            let Some((table, next)) = next.or_else(|| self.full.recv().ok()) else {
                return false;
            };
            if table != self.table {
                self.peeked = Some((table, next));
                return false;
            }
            let mut used = std::mem::replace(&mut self.batch, next);
            used.clear(2 * BATCH_BYTES);
            // If the reader has finished, it does not need the batch back.
            let _ = self.empty.send(used);
            self.row = 0;
        }
        true
    }

    /// The current row, key and value, in UTF-8.
    #[must_use]
    pub(crate) fn row(&self) -> Option<(&[u8], &[u8])> {
        self.batch.get(self.row)
    }

    /// Moves to the next idempotent write, and returns the index of its entry, the client's key in
    /// UTF-8, and its record. Call it only after [`advance`](Self::advance) has returned false.
    pub(crate) fn next_idempotent(&mut self) -> Option<(u64, &[u8], &[u8])> {
        self.table = BatchContents::Idempotency;
        while self.pairs_only && self.advance() {}
        if !self.advance() {
            return None;
        }
        let (key, rest) = self.row()?;
        let (index, record) = rest.split_first_chunk::<INDEX_BYTES>()?;
        Some((u64::from_le_bytes(*index), key, record))
    }
}

/// What was read while copying.
#[derive(Debug, Default)]
pub struct ReadSummary {
    /// The digest of all rows.
    pub(crate) rows_digest: RowsDigest,
    /// The digest of all keys, each as a row without a value: what an index holds.
    pub(crate) keys_digest: RowsDigest,
    /// The digest of all idempotent writes.
    pub(crate) idempotency_digest: RowsDigest,
    /// At most `SAMPLE_KEYS` rows, spread evenly over the key range.
    pub sample: Vec<SampledRow>,
}

/// A row that the verification looks up by its key, as a node would, besides comparing all rows in a scan.
#[derive(Debug)]
pub struct SampledRow {
    /// The row's position in key order, from 1.
    pub number: u64,
    /// Its key.
    pub key: String,
    /// The hash of the key and the value, which may be too large to keep.
    pub(crate) hash: RowSum,
}

/// Streams the output of `scan` into `write`: all rows in key order, then all idempotent writes in
/// the order of the Raft log. `rows` is the expected number of pairs. It is used only to report progress
/// and to spread the sample; with 0, no sample is taken.
pub fn stream_rows<T, E: From<SourceError> + Send>(
    scan: impl FnOnce(&mut RowSender<'_>) -> Result<(), E> + Send,
    rows: u64,
    control: &CopyControl<'_>,
    write: impl FnOnce(Feed) -> Result<T, E>,
) -> Result<(T, ReadSummary), E> {
    let (full_sender, full) = sync_channel(MAX_WAITING_BATCHES);
    let (empty, empty_receiver) = channel();
    let sums = Arc::new(OnceLock::new());
    let feed = Feed {
        sums: Arc::clone(&sums),
        full,
        empty,
        table: BatchContents::Pairs,
        peeked: None,
        batch: RowBatch::default(),
        row: 0,
        pairs_only: false,
    };
    std::thread::scope(|scope| {
        let reader = threads::start_in(scope, "reader", move || -> Result<_, E> {
            let mut sender = RowSender {
                rows,
                control,
                full: full_sender,
                empty: empty_receiver,
                table: BatchContents::Pairs,
                batch: RowBatch::default(),
                key_batch: RowBatch::default(),
                done: 0,
                pairs: Digester::default(),
                keys: Digester::default(),
                idempotency: Digester::default(),
                sample: Vec::new(),
                sums: Sums::default(),
                has_ended: false,
            };
            scan(&mut sender)?;
            if !sender.has_ended {
                sums.get_or_init(|| sender.sums);
            }
            Ok(sender.finish())
        });
        let reader = reader.map_err(SourceError::from)?;
        let written = write(feed);
        let read = reader
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((written?, read))
    })
}

/// The sending end: collects the rows of a scan into batches, and computes their digests and row sums.
pub struct RowSender<'a> {
    rows: u64,
    control: &'a CopyControl<'a>,
    full: SyncSender<(BatchContents, RowBatch)>,
    empty: Receiver<RowBatch>,
    table: BatchContents,
    batch: RowBatch,
    key_batch: RowBatch,
    done: u64,
    pairs: Digester,
    keys: Digester,
    idempotency: Digester,
    sample: Vec<SampledRow>,
    sums: Sums,
    /// Whether the scan was told to end, because the writer has ended or a stop was requested.
    has_ended: bool,
}

impl RowSender<'_> {
    /// The row sum of the rows so far; `None` if the scan was told to end, because rows may then be
    /// missing.
    pub fn sum(&self) -> Option<RowSum> {
        (!self.has_ended).then_some(self.sums.pairs + self.sums.idempotency)
    }

    /// Adds the next row in key order. May fail once the writer has ended or a stop is requested.
    pub fn row(&mut self, key: &str, value: &str) -> Result<(), StopScan> {
        let hash = RowSum::pair(key, value);
        let (sampled, wanted) = (self.sample.len() as u64, SAMPLE_KEYS.min(self.rows));
        if sampled < wanted && self.done * wanted >= sampled.saturating_mul(self.rows) {
            let number = self.done + 1;
            let key = key.to_owned();
            self.sample.push(SampledRow { number, key, hash });
        }
        self.batch.push(key.as_bytes(), value.as_bytes());
        self.key_batch.push(key.as_bytes(), b"");
        self.keys.drain_if_full(&mut self.key_batch);
        self.done += 1;
        self.sums.pairs += hash;
        #[cfg(debug_assertions)]
        test_delay(self.done, self.rows, self.control);
        self.send_if_full()
    }

    /// Adds the next idempotent write. Call it only after the last row.
    pub fn idempotent(&mut self, index: u64, key: &str, record: &[u8]) -> Result<(), StopScan> {
        if self.table == BatchContents::Pairs {
            if !self.batch.is_empty() {
                self.send()?;
            }
            self.table = BatchContents::Idempotency;
        }
        idempotency::digest(&mut self.idempotency, index, key, record);
        self.sums.idempotency += RowSum::idempotent(index, key, record);
        let value = [&index.to_le_bytes(), record].concat();
        self.batch.push(key.as_bytes(), &value);
        self.send_if_full()
    }

    fn send_if_full(&mut self) -> Result<(), StopScan> {
        if self.batch.bytes() >= BATCH_BYTES {
            self.send()?;
        }
        Ok(())
    }

    fn send(&mut self) -> Result<(), StopScan> {
        if self.table == BatchContents::Pairs {
            self.pairs.batch(&self.batch);
        }
        throttle::rest();
        let next = self.empty.try_recv().unwrap_or_default();
        let full = std::mem::replace(&mut self.batch, next);
        let is_sent = self.full.send((self.table, full)).is_ok();
        if is_sent {
            self.control.observer.copying(self.done, self.rows);
        }
        self.has_ended |= !is_sent || self.control.stopped();
        StopScan::when(self.has_ended)
    }

    fn finish(mut self) -> ReadSummary {
        if !self.batch.is_empty() {
            // If the writer has ended early, it returns its own error.
            let _ = self.send();
        }
        self.keys.batch(&self.key_batch);
        ReadSummary {
            rows_digest: self.pairs.finish(),
            keys_digest: self.keys.finish(),
            idempotency_digest: self.idempotency.finish(),
            sample: self.sample,
        }
    }
}

/// Sleeps if a test asked for a delay (`ASPEN_TEST_SLOW_MS_PER_STEP`), so that the test can act
/// during the copy; compiled into debug builds only.
#[cfg(debug_assertions)]
pub(crate) fn test_delay(done: u64, rows: u64, control: &CopyControl<'_>) {
    const ROWS_PER_STEP: u64 = 20;
    static PAUSE: std::sync::LazyLock<Option<u64>> = std::sync::LazyLock::new(|| {
        std::env::var("ASPEN_TEST_SLOW_MS_PER_STEP")
            .ok()?
            .parse()
            .ok()
    });
    if let Some(pause) = *PAUSE
        && done.is_multiple_of(ROWS_PER_STEP)
        && !control.stopped()
    {
        std::thread::sleep(std::time::Duration::from_millis(pause));
        control.observer.copying(done, rows);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sampled(rows: u64) -> Vec<u64> {
        let control = CopyControl::unwatched(&std::sync::Arc::default());
        let scan = |sender: &mut RowSender<'_>| {
            let all = (0..rows).try_for_each(|row| sender.row(&format!("{row:05}"), ""));
            all.unwrap();
            Ok::<_, SourceError>(())
        };
        let take = |mut feed: Feed| {
            while feed.advance() {}
            Ok(())
        };
        let ((), read) = stream_rows(scan, rows, &control, take).unwrap();
        read.sample.into_iter().map(|row| row.number).collect()
    }

    #[test]
    fn however_many_rows_there_are_few_of_them_are_in_memory_at_once() {
        const ROWS: u64 = 5_000;
        let control = CopyControl::unwatched(&std::sync::Arc::default());
        let value = "v".repeat(1_000);
        let scan = |sender: &mut RowSender<'_>| {
            let all = (0..ROWS).try_for_each(|row| sender.row(&format!("{row:05}"), &value));
            all.unwrap();
            Ok::<_, SourceError>(())
        };
        let take = |mut feed: Feed| {
            while feed.advance() {
                assert!(feed.batch.bytes() < 2 * BATCH_BYTES);
            }
            Ok(())
        };
        let ((), read) = stream_rows(scan, ROWS, &control, take).unwrap();
        assert_eq!(read.rows_digest.rows, ROWS);
    }

    /// Regression test: with 199 rows, only the first hundred were compared.
    #[test]
    fn the_sample_is_spread_over_all_rows() {
        for rows in [1, 99, 100, 101, 199, 299, 1234] {
            let sample = sampled(rows);
            assert_eq!(sample.len() as u64, rows.min(SAMPLE_KEYS));
            let next = sample.iter().copied().skip(1).chain([rows + 1]);
            let longest = sample.iter().zip(next).map(|(one, next)| next - one).max();
            assert_eq!(sample[0], 1);
            assert!(longest <= Some(rows.div_ceil(SAMPLE_KEYS)), "{sample:?}");
        }
    }

    #[test]
    fn rows_do_not_pile_up_behind_one_that_fills_a_batch() {
        let control = CopyControl::unwatched(&std::sync::Arc::default());
        let value = "v".repeat(BATCH_BYTES);
        let scan = |sender: &mut RowSender<'_>| {
            let all = ["a", "b", "c"].map(|key| sender.row(key, &value));
            assert!(all.iter().all(Result::is_ok));
            Ok::<_, SourceError>(())
        };
        let take = |mut feed: Feed| {
            let mut largest = 0;
            while feed.advance() {
                largest = largest.max(feed.batch.bytes());
            }
            Ok(largest)
        };
        let (largest, _) = stream_rows(scan, 3, &control, take).unwrap();
        assert!(largest < 2 * BATCH_BYTES, "{largest}");
    }
}
