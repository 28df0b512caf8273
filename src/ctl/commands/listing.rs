//! Reads or counts all keys with a prefix, a page at a time.
//!
//! A node before 0.7.0 lists only pairs. Any request may end up at such a node, so each falls back by itself.

use crate::ctl::connection::client::{Client, HttpRequest, encoded};
use crate::ctl::error::CtlError;
use crate::format::wire::api::responses::{KeyCount, KeyPage, KeyValue, Page};

/// The API's limit for a page.
const PAGE_KEYS: usize = 1000;

pub(super) struct Listing<'a> {
    client: &'a Client,
    query: String,
}

impl<'a> Listing<'a> {
    /// A `stale` read needs only one node, not a majority.
    pub(super) fn new(client: &'a Client, prefix: &str, stale: bool) -> Self {
        let mut query = format!("prefix={}", encoded(prefix));
        if stale {
            query += "&consistency=stale";
        }
        Self { client, query }
    }

    /// Calls `take` for every page. Returns the number of pairs.
    pub(super) fn pairs(
        &self,
        mut take: impl FnMut(Vec<KeyValue<'_>>) -> Result<(), CtlError>,
    ) -> Result<u64, CtlError> {
        let mut after: Option<String> = None;
        let mut count = 0;
        loop {
            let page: Page<'_> = self.page("/api/kv", after.as_deref())?;
            count += page.pairs.len() as u64;
            take(page.pairs)?;
            after = page.next.map(String::from);
            if after.is_none() {
                return Ok(count);
            }
        }
    }

    /// Calls `take` for every page.
    pub(super) fn keys(
        &self,
        mut take: impl FnMut(Vec<String>) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        let mut after: Option<String> = None;
        loop {
            let page = match self.page("/api/keys", after.as_deref()) {
                Err(error) if lacks_route(&error) => {
                    keys_of(self.page("/api/kv", after.as_deref())?)
                }
                page => page?,
            };
            take(page.keys)?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    pub(super) fn count(&self) -> Result<u64, CtlError> {
        let target = format!("/api/count?{}", self.query);
        match self.client.request(HttpRequest::get(&target)) {
            Ok(KeyCount { count }) => Ok(count),
            Err(error) if lacks_route(&error) => self.pairs(|_| Ok(())),
            Err(error) => Err(error),
        }
    }

    fn page<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        after: Option<&str>,
    ) -> Result<T, CtlError> {
        let mut target = format!("{path}?limit={PAGE_KEYS}&{}", self.query);
        if let Some(after) = after {
            target += &format!("&after={}", encoded(after));
        }
        self.client.request(HttpRequest::get(&target))
    }
}

fn keys_of(page: Page<'_>) -> KeyPage {
    KeyPage {
        keys: page.pairs.into_iter().map(|pair| pair.key.into()).collect(),
        next: page.next.map(String::from),
        index: page.index,
    }
}

/// A client with limited rights gets 403 for a path that the node does not know.
fn lacks_route(error: &CtlError) -> bool {
    matches!(
        error,
        CtlError::Refused {
            status: 403 | 404,
            ..
        }
    )
}
