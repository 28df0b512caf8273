//! What a run of entries has changed. Of several changes to one key, only the last is kept.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use crate::store::Query;
use crate::store::apply::Rows;
use crate::store::eviction::{Recollection, evicts};
use crate::store::pagination::Collector;
use aspen_base::model::expiry::{Expiries, Expiry};
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::LogId;

/// A key's new value; `None` if the key was deleted.
type Value = Option<Arc<str>>;

#[derive(Default)]
pub(in crate::store::sqlite) struct Changes {
    /// The last of the entries; `None` if there are none.
    pub last: Option<LogId>,
    pub values: BTreeMap<Arc<str>, Value>,
    /// The TTLs of the keys in `values`. Such a key that is missing here has no TTL.
    pub(super) expiries: Expiries,
    /// The new records of idempotent writes, by their key, with the index of their entry. Some may be
    /// evicted already: `newest` tells which.
    pub(super) records: HashMap<String, (u64, IdempotencyRecord)>,
    /// The newest of these records.
    pub(super) newest: Option<IdempotencyRecord>,
    /// The most bytes of disk space that the entries can take. That is four times their memory or more.
    pub(super) space: u64,
}

impl Changes {
    /// The TTL of `key`; the outer `None` if the key has not changed.
    pub(crate) fn expiry(&self, key: &str) -> Option<Option<Expiry>> {
        self.values.get(key)?;
        Some(self.expiries.get(key).copied())
    }

    /// Adds the changes of the entries that follow.
    pub(super) fn extend(&mut self, later: Self) {
        for (key, value) in later.values {
            self.expiries.remove(&*key);
            self.values.insert(key, value);
        }
        self.expiries.extend(later.expiries);
        self.records.extend(later.records);
        self.last = later.last.or(self.last);
        self.newest = later.newest.or(self.newest.take());
        self.space += later.space;
    }

    /// The changes that `query` can meet.
    pub(crate) fn for_query(&self, query: Query<'_>) -> Self {
        match query {
            Query::Keys(keys) => {
                let changed = |key: &String| self.values.get_key_value(key.as_str());
                self.only(keys.iter().filter_map(changed))
            }
            Query::Page(range) => {
                let from = (Collector::start(range), Bound::Unbounded);
                let values = self.values.range::<str, _>(from);
                self.only(values.take_while(|(key, _)| key.starts_with(&range.prefix)))
            }
        }
    }

    /// The changes of all keys.
    pub(crate) fn of_keys(&self) -> Self {
        self.only(self.values.iter())
    }

    fn only<'a>(&self, values: impl Iterator<Item = (&'a Arc<str>, &'a Value)>) -> Self {
        let values = values.map(|(key, value)| (Arc::clone(key), value.clone()));
        let values = BTreeMap::from_iter(values);
        let expiries = values
            .keys()
            .filter_map(|key| self.expiries.get_key_value(&**key));
        Self {
            last: self.last,
            expiries: expiries.map(|(key, ttl)| (key.clone(), *ttl)).collect(),
            values,
            ..Self::default()
        }
    }

    /// The records that a [`Recollection`] of `key` and `after` can name.
    pub(crate) fn for_recall(&self, key: &str, after: u64) -> Self {
        let records = [self.records.get_key_value(key), self.first_after(after)];
        let records = records.into_iter().flatten();
        Self {
            last: self.last,
            records: records.map(|(key, it)| (key.clone(), it.clone())).collect(),
            newest: self.newest.clone(),
            ..Self::default()
        }
    }

    fn first_after(&self, after: u64) -> Option<(&String, &(u64, IdempotencyRecord))> {
        let later = self.records.iter().filter(|(_, (index, _))| *index > after);
        later.min_by_key(|(_, (index, _))| *index)
    }

    /// Brings the database's answer for `key` and `after` up to date.
    pub(crate) fn update_recollection(
        &self,
        stored: Recollection,
        key: &str,
        after: u64,
    ) -> Recollection {
        let Some(last) = self.last.filter(|last| last.index > stored.applied) else {
            return stored;
        };
        let newest = self.newest.clone().or(stored.newest);
        let own = self.records.get(key).cloned().or(stored.own);
        let first_after = self.first_after(after).map(|(_, (_, it))| it.clone());
        Recollection {
            applied: last.index,
            own: own.filter(|(_, own)| !newest.as_ref().is_some_and(|it| evicts(it, own))),
            // This record may be evicted. That too makes `Recollection::outlasts` false.
            first_after: stored.first_after.or(first_after),
            newest,
        }
    }

    /// Brings the database's TTLs up to date.
    pub(crate) fn update_expiries(&self, stored: &mut Expiries) {
        stored.retain(|key, _| !self.values.contains_key(key.as_str()));
        stored.extend(self.expiries.clone());
    }

    /// Makes the changes in `rows`.
    pub(super) fn write_to<R: Rows>(&self, rows: &mut R) -> Result<(), R::Error> {
        for (key, value) in &self.values {
            rows.set_expiry(key, self.expiries.get(&**key).copied())?;
            match value {
                Some(value) => _ = rows.set(key, value)?,
                None => _ = rows.delete(key)?,
            }
        }
        let Some(newest) = &self.newest else {
            return Ok(());
        };
        // Evict first: a key that was used again after its eviction must not meet its old row.
        rows.evict_records(newest)?;
        let mut records = Vec::from_iter(&self.records);
        records.retain(|(_, (_, record))| !evicts(newest, record));
        records.sort_unstable_by_key(|(_, (index, _))| *index);
        for (key, (index, record)) in records {
            rows.insert_record(*index, key, record)?;
        }
        Ok(())
    }
}
