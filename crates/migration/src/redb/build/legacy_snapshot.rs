//! The snapshot in a legacy redb state machine: all pairs a second time, as one value.
//!
//! A legacy node that finds a purged log and no snapshot makes a snapshot. On redb, it gives that
//! snapshot a position far ahead of its log. So its next start installs the snapshot, and drops every
//! write since. A snapshot with the true position prevents this until the node makes its next snapshot.
//!
//! The value consists of the records [`LAST_APPLIED`] and [`LAST_MEMBERSHIP`], a snapshot ID, and a
//! JSON object of the pairs. The ID and the JSON object are each preceded by their length (u64,
//! little-endian).

use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};

use crate::rows::expected::Records;
use aspen_base::model::digest::{Digester, RowsDigest};
use aspen_base::model::raft_metadata::{LAST_APPLIED, LAST_MEMBERSHIP};

/// The snapshot's key in its table.
pub(crate) const KEY: &str = "current";
/// The longest value that redb stores.
pub(crate) const MAX_BYTES: u64 = 3 << 30;
/// The snapshot's ID. Any text will do: legacy nodes compare snapshots by their positions.
const ID: &[u8] = b"aspen-migrate";
/// The bytes to use if the metadata lacks a record: the encodings of "no log ID" and of an empty
/// membership (no log ID, no voters, no addresses).
const DEFAULTS: [(&str, &[u8]); 2] = [(LAST_APPLIED, &[0]), (LAST_MEMBERSHIP, &[0; 17])];
const LENGTH_BYTES: usize = size_of::<u64>();

/// The start of the snapshot: the two metadata records, the length of the ID, and the ID.
fn header(records: &Records) -> Vec<u8> {
    let [applied, members] =
        DEFAULTS.map(|(name, default)| records.get(name).map_or(default, Vec::as_slice));
    [applied, members, &(ID.len() as u64).to_le_bytes(), ID].concat()
}

/// Appends a pair to the JSON object, with a comma behind it.
pub(crate) fn push_pair(json: &mut Vec<u8>, key: &str, value: &str) {
    for (text, separator) in [(key, b':'), (value, b',')] {
        // Writing a string to memory cannot fail.
        let _ = serde_json::to_writer(&mut *json, text);
        json.push(separator);
    }
}

/// Builds a snapshot in memory, one pair at a time.
pub(crate) struct Encoder {
    bytes: Vec<u8>,
    /// Where the JSON object begins in `bytes`. `finish` writes its length just before this offset.
    json_start: usize,
}

impl Encoder {
    pub(crate) fn new(records: &Records) -> Self {
        let mut bytes = header(records);
        bytes.extend([0; LENGTH_BYTES]);
        let json_start = bytes.len();
        bytes.push(b'{');
        Self { bytes, json_start }
    }

    /// Adds the next pair in key order.
    pub(crate) fn push(&mut self, key: &str, value: &str) {
        push_pair(&mut self.bytes, key, value);
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.bytes.pop_if(|last| *last == b',');
        self.bytes.push(b'}');
        let (before, json) = self.bytes.split_at_mut(self.json_start);
        before[self.json_start - LENGTH_BYTES..]
            .copy_from_slice(&(json.len() as u64).to_le_bytes());
        self.bytes
    }
}

/// The digest of the pairs in `snapshot`; `None` if it is malformed, or disagrees with `records`.
pub(crate) fn digest(snapshot: &[u8], records: &Records) -> Option<RowsDigest> {
    let rest = snapshot.strip_prefix(header(records).as_slice())?;
    let (length, json) = rest.split_first_chunk()?;
    let mut parser = serde_json::Deserializer::from_slice(json);
    let digest = parser.deserialize_map(DigestOfPairs).ok()?;
    (parser.end().is_ok() && u64::from_le_bytes(*length) == json.len() as u64).then_some(digest)
}

/// A serde visitor that computes the digest of a JSON object's pairs without collecting them.
struct DigestOfPairs;

impl<'de> Visitor<'de> for DigestOfPairs {
    type Value = RowsDigest;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<RowsDigest, A::Error> {
        let mut digester = Digester::default();
        while let Some((key, value)) = pairs.next_entry::<String, String>()? {
            digester.row(key.as_bytes(), value.as_bytes());
        }
        Ok(digester.finish())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use aspen_base::model::raft_metadata::{
        StoredMembership, encode_last_applied, encode_membership,
    };

    #[test]
    fn a_missing_record_is_encoded_as_an_empty_one() {
        let members = encode_membership(&StoredMembership::default());
        assert_eq!(DEFAULTS[0].1, encode_last_applied(None).unwrap());
        assert_eq!(DEFAULTS[1].1, members.unwrap());
    }

    #[test]
    fn a_snapshot_reads_back_as_its_pairs_unless_a_byte_has_changed() {
        let records = Records::new();
        for pairs in [&[][..], &[("", ","), ("\0\"\\", "é\n")]] {
            let (mut encoder, mut digester) = (Encoder::new(&records), Digester::default());
            for (key, value) in pairs {
                encoder.push(key, value);
                digester.row(key.as_bytes(), value.as_bytes());
            }
            let (snapshot, wanted) = (encoder.finish(), Some(digester.finish()));
            assert_eq!(digest(&snapshot, &records), wanted);
            for at in 0..snapshot.len() {
                let mut changed = snapshot.clone();
                changed[at] ^= 1;
                assert_ne!(digest(&changed, &records), wanted, "byte {at}");
            }
        }
    }
}
