//! What the salvage of a corrupt state machine has saved and lost, for either engine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::metadata::Metadata;
use super::sink::StopScan;
use crate::model::checksum::{Coverage, RowSum};
use crate::model::expiry::Expiries;

/// Receives a key, its value and its ttl; an error ends the salvage.
pub(crate) type SalvagedSink<'a> =
    &'a mut dyn FnMut(&str, &str, Option<u32>) -> Result<(), StopScan>;

/// What a salvage could not save, or vouch for.
#[derive(Debug, Default)]
pub(crate) struct Salvaged {
    pub(crate) lost: Vec<LostKeys>,
    /// The same, with a range only where the file no longer names the keys.
    pub(crate) lost_one_by_one: Vec<LostKeys>,
    /// The saved keys whose value or TTL is on a page that fails its checksum, or may be outdated.
    pub(crate) suspect: BTreeSet<String>,
    /// Those of them on a page that is known to have wrong data: the rows do not match their checksum, and
    /// no other page fails.
    pub(crate) corrupt: BTreeSet<String>,
    /// Whether the checksums of the pages vouch for all saved keys that are not suspect.
    pub(crate) pages_confirm_rest: bool,
    pub(crate) other: OtherTables,
    /// Whether keys were saved from leaves that have lost their parent, and may be outdated.
    pub(crate) has_orphans: bool,
    pub(crate) has_all_ttls: bool,
    /// Whether the saved rows match the file's running checksum; `None` if it has none that can be read.
    pub(crate) matches_checksum: Option<bool>,
    /// Whether there may be later writes than those that were read, so that any row may be outdated.
    pub(crate) lacks_writes: bool,
}

impl Salvaged {
    /// How many of the `saved` keys are verified: none, or all that are not suspect.
    pub(crate) fn verified_of(&self, saved: u64) -> u64 {
        let is_confirmed = self.matches_checksum == Some(true) || self.pages_confirm_rest;
        if self.lacks_writes || !is_confirmed {
            return 0;
        }
        saved - self.suspect.len() as u64
    }
}

/// What is left of the tables beside the pairs.
#[derive(Debug, Default)]
pub(crate) struct OtherTables {
    /// The metadata. Any byte of it may be wrong.
    pub(crate) records: BTreeMap<String, Vec<u8>>,
    pub(crate) expiries: Expiries,
    /// Key and record by log index, as far as checksums vouch for them.
    pub(crate) idempotent_writes: BTreeMap<u64, (String, Vec<u8>)>,
}

/// A range of keys that cannot be read. It includes its bounds; `None` is no bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct LostKeys {
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

impl LostKeys {
    pub(crate) fn one(key: &str) -> Self {
        Self {
            from: Some(key.to_owned()),
            to: Some(key.to_owned()),
        }
    }

    pub(crate) fn is_one(&self) -> bool {
        self.from.is_some() && self.from == self.to
    }
}

impl fmt::Display for LostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.from, &self.to) {
            (Some(from), Some(to)) if from == to => write!(f, "the key {from:?}"),
            (Some(from), Some(to)) => write!(f, "the keys from {from:?} to {to:?}"),
            (Some(from), None) => write!(f, "keys from {from:?} on"),
            (None, Some(to)) => write!(f, "the keys up to {to:?}"),
            (None, None) => f.write_str("an unknown number of keys, which may be any"),
        }
    }
}

/// `rows` is the sum of the pairs and of the idempotent writes.
pub(crate) fn compare_with_checksum(metadata: &Metadata, rows: RowSum) -> Option<bool> {
    let checksum = metadata.checksum();
    let is_right = checksum.mismatch(metadata.sum_with(rows)).is_none();
    (checksum.coverage != Coverage::Changes).then_some(is_right)
}
