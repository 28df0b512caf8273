//! What the salvage of a corrupt state machine has saved and lost, for either backend.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::metadata::Metadata;
use super::sink::StopScan;
use aspen_base::model::checksum::{Coverage, RowSum};
use aspen_base::model::expiry::Expiries;

/// Receives a key, its value and its TTL; an error ends the salvage.
pub type SalvagedSink<'a> = &'a mut dyn FnMut(&str, &str, Option<u32>) -> Result<(), StopScan>;

/// The result of a salvage apart from the saved pairs: what was lost, and how far the saved pairs can be
/// trusted.
#[derive(Debug, Default)]
pub struct Salvaged {
    /// The keys that could not be saved, as ranges.
    pub lost: Vec<LostKeys>,
    /// The same keys as in `lost`, but listed singly. A range remains only where the file has lost the
    /// keys' names, too.
    pub lost_one_by_one: Vec<LostKeys>,
    /// The saved keys whose value or TTL is on a page that fails its page checksum, or that may be
    /// outdated.
    pub suspect: BTreeSet<String>,
    /// The suspect keys whose page is known to have wrong data: the rows do not match the row checksum, and
    /// no other page fails its page checksum.
    pub corrupt: BTreeSet<String>,
    /// Whether the page checksums confirm all saved keys that are not suspect.
    pub pages_confirm_rest: bool,
    pub other: OtherTables,
    /// Whether keys were saved from leaves that have lost their parent, and may be outdated.
    pub has_orphans: bool,
    /// Whether all TTLs could be read. If not, a key may be saved without its TTL.
    pub has_all_ttls: bool,
    /// Whether the saved rows match the file's row checksum; `None` if the file has no row checksum that
    /// can be read and covers all rows.
    pub matches_checksum: Option<bool>,
    /// Whether there may be later writes than those that were read, so that any row may be outdated.
    pub lacks_writes: bool,
}

impl Salvaged {
    /// How many of the `saved` keys are verified: none, or all that are not suspect.
    pub fn verified_of(&self, saved: u64) -> u64 {
        let is_confirmed = self.matches_checksum == Some(true) || self.pages_confirm_rest;
        if self.lacks_writes || !is_confirmed {
            return 0;
        }
        saved - self.suspect.len() as u64
    }
}

/// What could be saved of the tables other than the table of pairs.
#[derive(Debug, Default)]
pub struct OtherTables {
    /// The metadata. Any byte of it may be wrong.
    pub records: BTreeMap<String, Vec<u8>>,
    pub expiries: Expiries,
    /// The idempotent writes that checksums confirm: the client's key and the record, by log index.
    pub idempotent_writes: BTreeMap<u64, (String, Vec<u8>)>,
}

/// A range of keys that cannot be read. It includes its bounds; `None` is no bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct LostKeys {
    pub from: Option<String>,
    pub to: Option<String>,
}

impl LostKeys {
    pub fn one(key: &str) -> Self {
        Self {
            from: Some(key.to_owned()),
            to: Some(key.to_owned()),
        }
    }

    pub fn is_one(&self) -> bool {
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

/// Whether the saved rows match the row checksum in `metadata`; `None` if that checksum covers only recent
/// changes. `rows` is the row sum of the pairs and the idempotent writes.
pub(crate) fn compare_with_checksum(metadata: &Metadata, rows: RowSum) -> Option<bool> {
    let checksum = metadata.checksum();
    let is_right = checksum.mismatch(metadata.sum_with(rows)).is_none();
    (checksum.coverage != Coverage::Changes).then_some(is_right)
}
