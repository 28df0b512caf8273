//! Sends the pairs of an import in batches, sorted within a window of the file.
//!
//! Each batch is one transaction, which writes every page that it has changed. With keys in no
//! order, that is one page of the index for almost every key, once the index has more pages than a
//! batch has keys. Sorted, a whole window writes each page about once.
//!
//! The next window fills as the last one is sent, so reading the file and writing overlap, and both
//! windows together take the memory of one.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::mem::take;

use parking_lot::Mutex;

use super::missing;
use crate::commands::keys::{KEYS_PER_REQUEST, require_ttls, write_batch};
use crate::commands::pipeline::{self, Pipeline};
use crate::connection::client::Client;
use crate::error::CtlError;
use aspen_base::protocol::api::requests::Pair;

/// The memory for pairs that wait to be sent.
const WINDOW_BYTES: usize = 16 << 20;
/// What a pair takes in the window beside its text.
const PAIR_OVERHEAD_BYTES: usize = 100;
/// The maximum bytes of keys and values in one batch, so that two batches can be in flight. A larger
/// pair is sent in a batch of its own.
const BATCH_BYTES: usize = pipeline::MAX_BYTES / 2;

/// What has become of the rows of an import.
#[derive(Default)]
pub(super) struct Tally {
    /// The confirmed pairs, including those that a later one with the same key has replaced.
    pub(super) imported: usize,
    /// How many keys were written with a TTL.
    pub(super) expiring: usize,
    /// The keys that `--missing-only` has left alone.
    pub(super) existing: usize,
    /// The rows that cannot be imported.
    pub(super) skipped: usize,
}

/// Takes the next pair of an import.
pub(super) type AddPair<'a> = &'a mut dyn FnMut(Pair) -> Result<(), CtlError>;

/// Writes the pairs that `read` adds. Of two with one key, the later one stays; with `missing_only`, no
/// key may be added twice. An error says how far the import has come.
pub(super) fn write<T>(
    client: &Client,
    needs_ttls: bool,
    missing_only: bool,
    read: impl FnOnce(AddPair<'_>) -> Result<T, CtlError>,
) -> Result<(T, Tally), CtlError> {
    let sender = BatchSender {
        client,
        missing_only,
        tally: Mutex::default(),
    };
    let written = pipeline::run(|pipeline| {
        let mut windows = Windows {
            sender: &sender,
            filling: BTreeMap::new(),
            draining: BTreeMap::new().into_iter().peekable(),
            bytes: 0,
            // The conditions of `--missing-only` need the same feature level as TTLs.
            needs_ttls: needs_ttls && !missing_only,
        };
        let done = read(&mut |pair| windows.add(pair, pipeline))?;
        while windows.bytes > 0 {
            windows.send_batch(pipeline)?;
        }
        Ok(done)
    });
    let tally = sender.tally.into_inner();
    match written {
        Ok(done) => Ok((done, tally)),
        Err(error) => Err(CtlError::Import {
            imported: tally.imported,
            source: Box::new(error),
        }),
    }
}

/// What a window has for a key. The API refuses a batch in which a key occurs twice.
#[derive(Default)]
struct Waiting {
    value: String,
    ttl: Option<u32>,
    /// How many earlier pairs have lost their place to this one.
    replaced: usize,
}

struct Windows<'a> {
    sender: &'a BatchSender<'a>,
    filling: BTreeMap<String, Waiting>,
    draining: Peekable<btree_map::IntoIter<String, Waiting>>,
    /// The memory that both windows take.
    bytes: usize,
    /// Whether the cluster has yet to show that it takes TTLs. Else an import could stop at its first one.
    needs_ttls: bool,
}

impl<'a> Windows<'a> {
    fn add(&mut self, pair: Pair, pipeline: &mut Pipeline<'_, 'a>) -> Result<(), CtlError> {
        let Pair { key, value, ttl } = pair;
        self.bytes += value.len();
        let waiting = self.filling.entry(key).and_modify(|it| it.replaced += 1);
        let waiting = waiting.or_insert_with_key(|key| {
            self.bytes += key.len() + PAIR_OVERHEAD_BYTES;
            Waiting::default()
        });
        self.bytes -= std::mem::replace(&mut waiting.value, value).len();
        waiting.ttl = ttl;
        while self.bytes >= WINDOW_BYTES {
            self.send_batch(pipeline)?;
        }
        Ok(())
    }

    fn send_batch(&mut self, pipeline: &mut Pipeline<'_, 'a>) -> Result<(), CtlError> {
        if self.draining.peek().is_none() {
            // The next window may have a later value for a key that is still in flight.
            pipeline.finish()?;
            self.draining = take(&mut self.filling).into_iter().peekable();
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut replaced = 0;
        while batch.len() < KEYS_PER_REQUEST
            && let Some((key, waiting)) = self.draining.next_if(|(key, waiting)| {
                batch.is_empty() || bytes + key.len() + waiting.value.len() <= BATCH_BYTES
            })
        {
            let Waiting { value, ttl, .. } = waiting;
            bytes += key.len() + value.len();
            replaced += waiting.replaced;
            batch.push(Pair { key, value, ttl });
        }
        self.bytes -= bytes + batch.len() * PAIR_OVERHEAD_BYTES;
        let sender = self.sender;
        if let Some(first) = batch.first()
            && take(&mut self.needs_ttls)
        {
            require_ttls(sender.client, &first.key)?;
        }
        pipeline.start(bytes, move || sender.send(batch, replaced))
    }
}

struct BatchSender<'a> {
    client: &'a Client,
    missing_only: bool,
    tally: Mutex<Tally>,
}

impl BatchSender<'_> {
    fn send(&self, batch: Vec<Pair>, replaced: usize) -> Result<(), CtlError> {
        if self.missing_only {
            let mut existing = batch.len();
            missing::write(self.client, &batch, &mut |written| {
                existing -= written.len();
                let expiring = written.iter().filter(|it| it.ttl.is_some()).count();
                self.count(written.len(), expiring);
            })?;
            self.tally.lock().existing += existing;
        } else {
            let expiring = batch.iter().filter(|it| it.ttl.is_some()).count();
            let done = write_batch(self.client, batch, Vec::new())?;
            self.count(done.set + replaced, expiring);
        }
        Ok(())
    }

    fn count(&self, imported: usize, expiring: usize) {
        let mut tally = self.tally.lock();
        tally.imported += imported;
        tally.expiring += expiring;
    }
}
