//! What a state machine stores for a key with a ttl. It holds no time of any clock, so all members
//! have the same rows.

use std::collections::BTreeMap;

use super::digest::{Digester, RowsDigest};

/// The index of the entry that wrote a key, and the key's ttl in seconds.
pub(crate) type Expiry = (u64, u32);

/// All keys with a ttl. Every node has a timer for each, so they fit into memory.
pub(crate) type Expiries = BTreeMap<String, Expiry>;

/// `None` if no key has a ttl: what is compared or stored is then as in releases without expiry.
pub(crate) fn digest(expiries: &Expiries) -> Option<RowsDigest> {
    let mut digester = Digester::default();
    for (key, (index, ttl)) in expiries {
        digester.row(
            key.as_bytes(),
            &[&index.to_le_bytes()[..], &ttl.to_le_bytes()].concat(),
        );
    }
    Some(digester.finish()).filter(|digest| digest.rows > 0)
}

/// The table that holds the TTLs, in both backends.
pub(crate) const TABLE: &str = "aspen_expiry";
