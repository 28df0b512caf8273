//! The keys with a prefix, a page at a time.

use std::time::Duration;

use serde::Deserialize;

use crate::internal::request::{Answer, encoded};
use crate::{Client, Error};

/// The API's limit for a page.
const PAGE_KEYS: usize = 1000;

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The whole key, including the prefix.
    pub key: String,
    /// The value.
    pub value: String,
    /// The TTL with which the key was written, not the time that is left.
    pub ttl: Option<Duration>,
}

/// The iterator of [`Client::list`]. It ends after an error.
#[derive(Debug)]
#[must_use = "nothing is read until the iterator is used"]
pub struct List {
    client: Client,
    prefix: String,
    pairs: std::vec::IntoIter<Pair>,
    after: Option<String>,
    has_more_pages: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Pair {
    pub(crate) key: String,
    pub(crate) value: String,
    ttl: Option<u64>,
}

#[derive(Deserialize)]
pub(crate) struct Page {
    pub(crate) pairs: Vec<Pair>,
    pub(crate) next: Option<String>,
}

impl Pair {
    pub(crate) fn into_entry(self) -> Entry {
        Entry {
            key: self.key,
            value: self.value,
            ttl: self.ttl.map(Duration::from_secs),
        }
    }
}

impl Client {
    /// The keys with a prefix, in byte order. The iterator reads a page at a time, and keys can change
    /// between pages. For the keys of one moment, use [`snapshot`](Self::snapshot).
    pub fn list(&self, prefix: &str) -> List {
        List {
            client: self.clone(),
            prefix: prefix.to_owned(),
            pairs: Vec::new().into_iter(),
            after: None,
            has_more_pages: true,
        }
    }

    /// The number of keys with a prefix. Keys that are added or removed meanwhile may or may not be
    /// counted.
    pub fn count(&self, prefix: &str) -> Result<u64, Error> {
        #[derive(Deserialize)]
        struct Count {
            count: u64,
        }
        let target = format!("/api/count?prefix={}", encoded(prefix));
        let target = self.with_consistency(target);
        Ok(self.timed().get::<Count>(&target)?.body.count)
    }

    pub(crate) fn page(
        &self,
        prefix: &str,
        after: Option<&str>,
        run: Option<&str>,
    ) -> Result<Answer<Page>, Error> {
        let mut target = format!("/api/kv?limit={PAGE_KEYS}&prefix={}", encoded(prefix));
        if let Some(after) = after {
            target += &format!("&after={}", encoded(after));
        }
        self.timed()
            .get_from_run(&self.with_consistency(target), run)
    }
}

impl Iterator for List {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.pairs.as_slice().is_empty() && std::mem::take(&mut self.has_more_pages) {
            let page = match self.client.page(&self.prefix, self.after.as_deref(), None) {
                Ok(response) => response.body,
                Err(error) => return Some(Err(error)),
            };
            self.has_more_pages = page.next.is_some();
            (self.pairs, self.after) = (page.pairs.into_iter(), page.next);
        }
        self.pairs.next().map(|pair| Ok(pair.into_entry()))
    }
}
