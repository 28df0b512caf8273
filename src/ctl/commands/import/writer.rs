//! Sends the pairs of an import in batches, sorted within a window of the file.
//!
//! Each batch is one transaction, which writes every page that it has changed. With keys in no
//! order, that is one page of the index for almost every key, once the index has more pages than a
//! batch has keys. Sorted, a whole window writes each page about once.

use std::collections::BTreeMap;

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

pub(super) struct SortingWriter<'a> {
    client: &'a Client,
    /// Of two pairs with one key, the later one stays. The API refuses a key that occurs twice.
    window: BTreeMap<String, (String, Option<u32>)>,
    bytes: usize,
    added: usize,
    /// How many of the added pairs are confirmed.
    imported: usize,
    /// Whether the cluster has yet to show that it takes TTLs. Else an import could stop at its first one.
    needs_ttls: bool,
}

impl<'a> SortingWriter<'a> {
    pub(super) fn new(client: &'a Client, needs_ttls: bool) -> Self {
        Self {
            client,
            window: BTreeMap::new(),
            bytes: 0,
            added: 0,
            imported: 0,
            needs_ttls,
        }
    }

    pub(super) fn add(&mut self, Pair { key, value, ttl }: Pair) -> Result<(), CtlError> {
        self.added += 1;
        self.bytes += key.len() + value.len() + PAIR_OVERHEAD_BYTES;
        self.window.insert(key, (value, ttl));
        if self.bytes >= WINDOW_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes all pairs that wait. Returns how many were added since the beginning.
    pub(super) fn flush(&mut self) -> Result<usize, CtlError> {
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
        self.send(batch)?;
        (self.bytes, self.imported) = (0, self.added);
        Ok(self.imported)
    }

    fn send(&mut self, batch: Vec<Pair>) -> Result<(), CtlError> {
        if let Some(first) = batch.first() {
            let imported = self.imported;
            let failed = |error| CtlError::Import {
                imported,
                source: Box::new(error),
            };
            if std::mem::take(&mut self.needs_ttls) {
                require_ttls(self.client, &first.key).map_err(failed)?;
            }
            let done = write_batch(self.client, batch, Vec::new()).map_err(failed)?;
            self.imported += done.set;
        }
        Ok(())
    }
}
