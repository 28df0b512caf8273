//! Writes and reads of keys.

use super::Node;
use crate::raft::corruption::actions::forwarded_read::ReadTarget;
use crate::raft::{AppliedWrite, Consistency, KeyAt, RequestError, Requester};
use crate::store::{
    PairPage, Query, QueryResult, Range, StateMachine, StorageError, without_row_check,
};
use aspen_base::model::entry::Request;
use aspen_base::os::blocking_pool::SCANS;
use aspen_base::telemetry::storage_failure::Operation;

/// `count_keys` reads at most this many keys or [`COUNTED_BYTES`] at a time, which takes a few
/// milliseconds.
const COUNTED_KEYS: usize = 10_000;
const COUNTED_BYTES: usize = 1 << 20;

impl Node {
    /// Executes a write. Returns once it is durable on a majority and applied on the leader.
    ///
    /// # Errors
    /// See [`RequestError`]. After `Unconfirmed`, the write may still be applied. After any other
    /// error, it is never applied.
    pub async fn write(&self, request: Request) -> Result<AppliedWrite, RequestError> {
        self.write_for(Requester::on(None), request).await
    }

    /// The value of a key.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn get(
        &self,
        key: String,
        consistency: Consistency,
    ) -> Result<Option<String>, RequestError> {
        Ok(self.read_key(key, consistency).await?.value)
    }

    pub(crate) async fn read_key(
        &self,
        key: String,
        consistency: Consistency,
    ) -> Result<KeyAt, RequestError> {
        let read = self.0.reads.get(key.clone(), consistency);
        let target = ReadTarget::Key(key);
        let mut found = match self.if_servable(consistency, read).await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => Box::pin(self.read_during_row_check(target, consistency)).await?,
            Err(error) => self.read_elsewhere(error, target, consistency).await?,
        };
        Ok(KeyAt {
            index: found.index,
            value: found.values.pop().flatten(),
            ttl: found.ttls.pop().flatten(),
        })
    }

    /// A page of pairs.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn scan(
        &self,
        range: Range,
        consistency: Consistency,
    ) -> Result<PairPage, RequestError> {
        Ok(self.read_page(range, consistency).await?.page)
    }

    pub(crate) async fn read_page(
        &self,
        range: Range,
        consistency: Consistency,
    ) -> Result<QueryResult, RequestError> {
        self.page_by(range, consistency, |machine, range| {
            machine.read(Query::Page(range))
        })
        .await
    }

    /// See [`StateMachine::read_keys`].
    pub(crate) async fn read_keys(
        &self,
        range: Range,
        consistency: Consistency,
    ) -> Result<QueryResult, RequestError> {
        self.page_by(range, consistency, |machine, range| {
            machine.read_keys(range)
        })
        .await
    }

    /// Counts the keys with `prefix`. It reads a page at a time, because one long read would hold up
    /// checkpoints, and with them the writes. A key that is added or removed meanwhile may or may not be
    /// counted.
    pub(crate) async fn count_keys(
        &self,
        prefix: String,
        consistency: Consistency,
    ) -> Result<u64, RequestError> {
        let mut range = Range {
            prefix,
            after: None,
            limit: COUNTED_KEYS,
            max_bytes: COUNTED_BYTES,
        };
        let mut count = 0;
        loop {
            let mut page = self.read_keys(range.clone(), consistency).await?.page;
            count += page.pairs.len() as u64;
            match page.pairs.pop() {
                Some((last, _)) if page.more => range.after = Some(last),
                _ => return Ok(count),
            }
        }
    }

    async fn page_by(
        &self,
        range: Range,
        consistency: Consistency,
        scan: fn(&StateMachine, &Range) -> Result<QueryResult, StorageError>,
    ) -> Result<QueryResult, RequestError> {
        let target = ReadTarget::Page(range.clone());
        let read = Box::pin(async {
            if let Some(confirmation) = self.0.router.confirmation(consistency) {
                self.0.router.confirm_shared(confirmation).await?;
            }
            self.run_on(&SCANS, Operation::Read, move |machine| {
                without_row_check(|| scan(machine, &range))
            })
            .await
        });
        match self.if_servable(consistency, read).await {
            Ok(Some(found)) => Ok(found),
            Ok(None) => Box::pin(self.read_during_row_check(target, consistency)).await,
            Err(error) => self.read_elsewhere(error, target, consistency).await,
        }
    }

    /// Whether this node's data has any key; `false` if the data cannot be read.
    pub(crate) async fn has_keys(&self) -> bool {
        let first = Range {
            limit: 1,
            max_bytes: 1,
            ..Range::default()
        };
        let page = self.scan(first, Consistency::Stale).await;
        page.is_ok_and(|page| !page.pairs.is_empty())
    }

    /// How many keys have a TTL.
    pub(crate) fn expiring_keys(&self) -> usize {
        self.0.context.timers.count()
    }
}
