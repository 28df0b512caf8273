//! What a state machine stores for a key with a TTL. No timestamp is stored, because clocks differ and
//! all members must have the same rows.

use std::collections::BTreeMap;

use super::digest::{Digester, RowsDigest};

/// The index of the entry that wrote a key, and the key's TTL in seconds.
pub type Expiry = (u64, u32);

/// All keys with a TTL. They fit into memory, since every node already keeps a timer for each.
pub type Expiries = BTreeMap<String, Expiry>;

/// The digest of all TTLs. It is `None` if no key has a TTL, so that such data compares and is stored
/// exactly as in releases without expiry.
pub fn digest(expiries: &Expiries) -> Option<RowsDigest> {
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
pub const TABLE: &str = "aspen_expiry";
