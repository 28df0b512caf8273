//! Reads or counts all keys with a prefix, a page at a time.
//!
//! Each page shows its keys at its own index. Before a page joins the earlier ones in a spool, a watch
//! brings those to its index. So all pairs are of the moment of the last page, the node holds no
//! transaction open, and its history of changes must last only from one page to the next.
//!
//! All pages of a stale listing come from one node, as long as that node runs.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use indicatif::ProgressBar;

use crate::connection::client::{Client, HttpRequest, encoded};
use crate::error::CtlError;
use aspen_base::protocol::api::responses::{KeyCount, KeyPage, KeyValue, Page};
use aspen_base::protocol::api::watch::{self, Changes};
use aspen_migration::sqlite::pair_spool::PairSpool;

/// The API's limit for a page.
const PAGE_KEYS: usize = 1000;
/// How often a listing begins, if it misses changes.
const ATTEMPTS: usize = 5;
/// The pause before a node that has yet to apply an entry is asked again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Listing<'a> {
    client: &'a Client,
    prefix: &'a str,
    query: String,
    is_stale: bool,
    /// The run of the node that has sent the last page, if the listing is stale.
    run: RefCell<Option<String>>,
}

/// What a listing reads of each key. The other fields of its pairs mean nothing.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fields {
    Key,
    KeyAndValue,
    All,
}

impl<'a> Listing<'a> {
    /// A `stale` read needs only one node, not a majority.
    pub(super) fn new(client: &'a Client, prefix: &'a str, stale: bool) -> Self {
        let mut query = format!("prefix={}", encoded(prefix));
        if stale {
            query += "&consistency=stale";
        }
        Self {
            client,
            prefix,
            query,
            is_stale: stale,
            run: RefCell::default(),
        }
    }

    /// Calls `take` for each pair that existed at one moment during the call. The pairs rest in `dir`
    /// until all are read, and `bar` counts them.
    pub(super) fn at_one_moment(
        &self,
        fields: Fields,
        dir: &Path,
        bar: &ProgressBar,
        take: impl FnMut(KeyValue<'_>) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        let failed = CtlError::file("keep the keys in a temporary file in", dir);
        for _ in 0..ATTEMPTS {
            let spool = PairSpool::new(dir).map_err(failed)?;
            bar.reset();
            if self.fill(&spool, fields, bar, failed)? {
                bar.finish_and_clear();
                return spool.for_each(failed, take);
            }
        }
        Err(CtlError::Transient(format!(
            "the keys change too fast to be read at one moment: {ATTEMPTS} times, changes had left the \
             node's history before they were read; try again, give a longer prefix, or use \
             `aspenctl backup`"
        )))
    }

    /// Returns `false` if changes were missed.
    fn fill(
        &self,
        spool: &PairSpool,
        fields: Fields,
        bar: &ProgressBar,
        failed: impl Fn(io::Error) -> CtlError + Copy,
    ) -> Result<bool, CtlError> {
        let mut page = self.page_with(fields, None)?;
        loop {
            for pair in &page.pairs {
                spool
                    .set(&pair.key, &pair.value, pair.ttl)
                    .map_err(failed)?;
            }
            bar.inc(page.pairs.len() as u64);
            let (Some(last_key), mut index) = (page.next, page.index) else {
                return Ok(true);
            };
            page = self.page_with(fields, Some(&last_key))?;
            // A stale read has gone on at a node that is behind.
            if page.index < index {
                return Ok(false);
            }
            while index < page.index {
                let Some(next) = self.changes_between(index, page.index)? else {
                    return Ok(false);
                };
                let changes = next.changes.into_iter();
                for change in changes.filter(|it| it.index <= page.index && *it.key <= *last_key) {
                    let applied = match change.value {
                        Some(_) if fields == Fields::Key => spool.set(&change.key, "", None),
                        Some(value) => spool.set(&change.key, &value, change.ttl),
                        None => spool.remove(&change.key),
                    };
                    applied.map_err(failed)?;
                }
                if next.index <= index {
                    sleep(CATCH_UP_PAUSE);
                }
                index = index.max(next.index);
            }
        }
    }

    /// The response may end before `until`. Returns `None` if the cluster does not have these changes.
    fn changes_between(&self, after: u64, until: u64) -> Result<Option<Changes>, CtlError> {
        let prefix = encoded(self.prefix);
        let target = format!(
            "{}?prefix={prefix}&after={after}&until={until}",
            watch::PATH
        );
        match self.client.request(HttpRequest::get(&target)) {
            Err(error) if error.has_code("history_gone") => Ok(None),
            changes => changes.map(Some),
        }
    }

    /// Calls `take` for every page. Keys can change between pages.
    pub(super) fn keys(
        &self,
        mut take: impl FnMut(Vec<String>) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        let mut after = None;
        loop {
            let page = self.page_with(Fields::Key, after.as_deref())?;
            take(page.pairs.into_iter().map(|it| it.key.into()).collect())?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    pub(super) fn count(&self) -> Result<u64, CtlError> {
        let target = format!("/api/count?{}", self.query);
        let KeyCount { count } = self.client.request(HttpRequest::get(&target))?;
        Ok(count)
    }

    fn page_with(&self, fields: Fields, after: Option<&str>) -> Result<Page<'static>, CtlError> {
        if fields == Fields::Key {
            return self.page("/api/keys", after).map(with_empty_values);
        }
        self.page("/api/kv", after)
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
        let (page, run) = self
            .client
            .get_from_run(&target, self.run.take().as_deref())?;
        self.run.replace(run.filter(|_| self.is_stale));
        Ok(page)
    }
}

fn with_empty_values(page: KeyPage) -> Page<'static> {
    let pairs = page.keys.into_iter().map(|key| KeyValue {
        key: key.into(),
        value: "".into(),
        ttl: None,
    });
    Page {
        pairs: pairs.collect(),
        next: page.next.map(Into::into),
        index: page.index,
    }
}
