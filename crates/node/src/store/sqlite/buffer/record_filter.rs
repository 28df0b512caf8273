//! Tells that an idempotency key has no record, as nearly every write's has not, without reading the
//! database.
//!
//! The filter keeps a hash of each record's key, in two generations. It drops the older generation once
//! the newer has [`MAX_RECORDS`] hashes, because all records before those are evicted then. It takes 5 MiB.
//! About one new key in 10,000 shares a hash, and is looked up in the database.

use std::collections::HashSet;

use rusqlite::Connection;
use xxhash_rust::xxh3::xxh3_64;

use crate::store::eviction::MAX_RECORDS;

#[derive(Default)]
pub(super) struct RecordFilter {
    newer: HashSet<u32>,
    older: HashSet<u32>,
}

impl RecordFilter {
    /// The filter of the records in the database, which must have their table.
    pub(super) fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let mut select = connection.prepare("SELECT key FROM aspen_idempotency")?;
        let hashes = select.query_map([], |row| Ok(hash(row.get_ref(0)?.as_str()?)))?;
        Ok(Self {
            newer: HashSet::new(),
            older: hashes.collect::<Result<_, _>>()?,
        })
    }

    /// Call this for each new record, and for nothing else.
    pub(super) fn insert(&mut self, key: &str) {
        if self.newer.len() as u64 >= MAX_RECORDS {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(hash(key));
    }

    pub(super) fn may_contain(&self, key: &str) -> bool {
        let hash = hash(key);
        self.newer.contains(&hash) || self.older.contains(&hash)
    }
}

#[allow(clippy::cast_possible_truncation)] // any 32 bits will do
fn hash(key: &str) -> u32 {
    xxh3_64(key.as_bytes()) as u32
}
