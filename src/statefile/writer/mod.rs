//! Making the copy, in a temporary file, and verifying it.

mod error;
pub(crate) mod for_legacy;
pub(crate) mod legacy_snapshot;
pub(crate) mod raft_log;
pub(crate) mod redb;
mod redb_common;
pub(crate) mod redb_v2;
pub(crate) mod sqlite;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use self::error::TargetError;
use super::copy_rows::{ReadSummary, SampledRow};
use super::progress_and_cancel::{CopyControl, VerifiedPart};
use super::reader::Metadata;
use crate::format::checksum::{CHECKSUM, RowSum};
use crate::format::digest::RowsDigest;
use crate::format::expiry::Expiries;
use crate::format::redb::tables;

/// Metadata records, by name.
type Records = BTreeMap<String, Vec<u8>>;

/// What a copy must hold.
#[derive(Clone, Copy)]
pub(crate) struct Expected<'a> {
    /// What was read from the source.
    pub(crate) read: &'a ReadSummary,
    /// The source's metadata.
    pub(crate) metadata: &'a Metadata,
}

impl Expected<'_> {
    /// Compares the number of rows, and reports it to the observer if it matches.
    fn compare_count(&self, found: u64, control: &CopyControl<'_>) -> Result<(), TargetError> {
        let wanted = self.read.rows_digest.rows;
        if found != wanted {
            return Err(TargetError::Count { wanted, found });
        }
        control.observer.verified(VerifiedPart::Count(found));
        Ok(())
    }

    /// Compares the digest of the copy's pairs with that of the source's pairs.
    fn compare_rows(&self, found: RowsDigest) -> Result<(), TargetError> {
        if found != self.read.rows_digest {
            let (wanted, found) = (self.read.rows_digest.to_string(), found.to_string());
            return Err(TargetError::Digest { wanted, found });
        }
        Ok(())
    }

    /// Compares the sampled rows with the values that `get` finds in the copy. Unlike a digest, a
    /// mismatch here names a key.
    fn compare_sample(
        &self,
        get: impl Fn(&str) -> Result<Option<String>, TargetError>,
    ) -> Result<(), TargetError> {
        for SampledRow { number, key, hash } in &self.read.sample {
            if get(key)?.map(|value| RowSum::pair(key, &value)) != Some(*hash) {
                let number = *number;
                let key = key.clone();
                return Err(TargetError::Value { number, key });
            }
        }
        Ok(())
    }

    /// Reports that all rows match. The caller has compared them.
    fn report_rows(&self, control: &CopyControl<'_>) {
        control.observer.verified(VerifiedPart::Rows {
            sampled: self.read.sample.len() as u64,
            of: self.read.rows_digest.rows,
        });
    }

    fn compare_expiries(&self, found: &Expiries) -> Result<(), TargetError> {
        if *found != self.metadata.expiries {
            let record = tables::EXPIRY.to_owned();
            return Err(TargetError::Metadata { record });
        }
        Ok(())
    }

    fn compare_idempotency(&self, found: RowsDigest) -> Result<(), TargetError> {
        if found != self.read.idempotency_digest {
            let (wanted, found) = (self.read.idempotency_digest.to_string(), found.to_string());
            return Err(TargetError::Idempotency { wanted, found });
        }
        Ok(())
    }
}

/// Compares metadata; the error names the first record that differs, or that one side lacks. A
/// copy gets a checksum of its own.
fn compare_records(wanted: &Records, found: &Records) -> Result<(), TargetError> {
    let mut names = wanted.keys().chain(found.keys());
    let differs = names.find(|&name| name != CHECKSUM && wanted.get(name) != found.get(name));
    differs.map_or(Ok(()), |record| {
        let record = record.clone();
        Err(TargetError::Metadata { record })
    })
}
