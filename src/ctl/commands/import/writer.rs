//! Sends the pairs of an import in batches, sorted within a window of the file.
//!
//! Each batch is one transaction, which writes every page that it has changed. With keys in no
//! order, that is one page of the index for almost every key, once the index has more pages than a
//! batch has keys. Sorted, a whole window writes each page about once.

use std::collections::BTreeMap;

use super::missing;
use crate::ctl::commands::keys::{KEYS_PER_REQUEST, require_ttls, write_batch};
use crate::ctl::connection::client::Client;
use crate::ctl::error::CtlError;
use crate::protocol::api::requests::Pair;

/// The memory for pairs that wait to be sent.
const WINDOW_BYTES: usize = 16 << 20;
/// What a pair takes in the window beside its text.
const PAIR_OVERHEAD_BYTES: usize = 100;
/// The maximum bytes of keys and values in one batch: an eighth of the API's limit, so that no
/// other client waits long. A larger pair is sent in a batch of its own.
const BATCH_BYTES: usize = 1 << 20;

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

pub(super) struct SortingWriter<'a> {
    client: &'a Client,
    /// Of two pairs with one key, the later one stays. The API refuses a key that occurs twice.
    window: BTreeMap<String, (String, Option<u32>)>,
    bytes: usize,
    /// How many pairs have lost their place in the window to a later one.
    replaced: usize,
    tally: Tally,
    /// Whether the cluster has yet to show that it takes TTLs. Else an import could stop at its first one.
    needs_ttls: bool,
    missing_only: bool,
}

impl<'a> SortingWriter<'a> {
    /// With `missing_only`, no key may be added twice.
    pub(super) fn new(client: &'a Client, needs_ttls: bool, missing_only: bool) -> Self {
        Self {
            client,
            window: BTreeMap::new(),
            bytes: 0,
            replaced: 0,
            tally: Tally::default(),
            needs_ttls,
            missing_only,
        }
    }

    pub(super) fn add(&mut self, Pair { key, value, ttl }: Pair) -> Result<(), CtlError> {
        self.bytes += key.len() + value.len() + PAIR_OVERHEAD_BYTES;
        self.replaced += usize::from(self.window.insert(key, (value, ttl)).is_some());
        if self.bytes >= WINDOW_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the pairs that still wait.
    pub(super) fn finish(mut self) -> Result<Tally, CtlError> {
        self.flush()?;
        Ok(self.tally)
    }

    /// Adds to `error` how far the import has come, unless it says so already.
    pub(super) fn stopped_by(&self, error: CtlError) -> CtlError {
        match error {
            CtlError::Import { .. } => error,
            error => CtlError::Import {
                imported: self.tally.imported,
                source: Box::new(error),
            },
        }
    }

    fn flush(&mut self) -> Result<(), CtlError> {
        self.send_window().map_err(|error| self.stopped_by(error))?;
        self.tally.imported += self.replaced;
        (self.bytes, self.replaced) = (0, 0);
        Ok(())
    }

    fn send_window(&mut self) -> Result<(), CtlError> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (key, (value, ttl)) in std::mem::take(&mut self.window) {
            let length = key.len() + value.len();
            if batch.len() == KEYS_PER_REQUEST || bytes + length > BATCH_BYTES {
                self.send(std::mem::take(&mut batch))?;
                bytes = 0;
            }
            bytes += length;
            batch.push(Pair { key, value, ttl });
        }
        self.send(batch)
    }

    fn send(&mut self, batch: Vec<Pair>) -> Result<(), CtlError> {
        let Some(first) = batch.first() else {
            return Ok(());
        };
        let tally = &mut self.tally;
        if self.missing_only {
            // The conditions of its writes need the same feature level as TTLs.
            let before = tally.imported;
            missing::write(self.client, &batch, &mut |written| {
                tally.imported += written.len();
                tally.expiring += written.iter().filter(|it| it.ttl.is_some()).count();
            })?;
            tally.existing += batch.len() - (tally.imported - before);
            return Ok(());
        }
        if std::mem::take(&mut self.needs_ttls) {
            require_ttls(self.client, &first.key)?;
        }
        let expiring = batch.iter().filter(|it| it.ttl.is_some()).count();
        tally.imported += write_batch(self.client, batch, Vec::new())?.set;
        tally.expiring += expiring;
        Ok(())
    }
}
