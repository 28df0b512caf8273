//! A read in one consistent view of a state machine.

use super::{PairPage, Range};
use aspen_base::model::expiry::Expiry;
use aspen_base::model::raft_metadata::LogId;

/// What to read.
#[derive(Clone, Copy, Debug)]
pub enum Query<'a> {
    /// The values of these keys.
    Keys(&'a [String]),
    /// A page of pairs.
    Page(&'a Range),
}

/// What a read has found.
#[derive(Debug, Default)]
pub struct QueryResult {
    /// The index of the last entry that the view includes. It is 0 if no entry was applied, which is
    /// unambiguous because entry 0 changes no key.
    pub index: u64,
    /// The result of [`Query::Keys`].
    pub values: Vec<Option<String>>,
    /// The result of [`Query::Page`].
    pub page: PairPage,
    /// The TTL of each value or pair, in the same order.
    pub(crate) ttls: Vec<Option<u32>>,
}

impl Query<'_> {
    /// Runs the query with a backend's functions to read values, a page and a key's expiry. These
    /// functions and `last_applied` must all come from the same view.
    pub(super) fn run<E>(
        self,
        last_applied: Option<LogId>,
        get: impl FnOnce(&[String]) -> Result<Vec<Option<String>>, E>,
        scan: impl FnOnce(&Range) -> Result<PairPage, E>,
        expiry: impl Fn(&str) -> Result<Option<Expiry>, E>,
    ) -> Result<QueryResult, E> {
        let (keys, values, page) = match self {
            Self::Keys(keys) => (keys, get(keys)?, PairPage::default()),
            Self::Page(range) => (&[][..], Vec::new(), scan(range)?),
        };
        let keys = keys[..values.len()]
            .iter()
            .chain(page.pairs.iter().map(|(key, _)| key));
        let ttls = keys.map(|key| Ok(expiry(key)?.map(|(_, ttl)| ttl)));
        Ok(QueryResult {
            index: last_applied.map_or(0, |last| last.index),
            ttls: ttls.collect::<Result<_, E>>()?,
            values,
            page,
        })
    }
}
