//! Compares a finished copy with what was read from its source. Each backend reads its copy back, and
//! passes what it finds to these comparisons.

use std::collections::BTreeMap;

use super::control::{CopyControl, VerifiedPart};
use super::metadata::Metadata;
use super::stream::{ReadSummary, SampledRow};
use super::write_error::TargetError;
use aspen_base::model::checksum::{CHECKSUM, RowSum};
use aspen_base::model::digest::RowsDigest;
use aspen_base::model::expiry::{self, Expiries};

/// Metadata records, by name.
pub(crate) type Records = BTreeMap<String, Vec<u8>>;

/// What a copy must hold.
#[derive(Clone, Copy)]
pub struct Expected<'a> {
    /// What was read from the source.
    pub read: &'a ReadSummary,
    /// The source's metadata.
    pub metadata: &'a Metadata,
}

impl Expected<'_> {
    /// Compares the number of rows, and reports it to the observer if it matches.
    pub(crate) fn compare_count(
        &self,
        found: u64,
        control: &CopyControl<'_>,
    ) -> Result<(), TargetError> {
        let wanted = self.read.rows_digest.rows;
        if found != wanted {
            return Err(TargetError::Count { wanted, found });
        }
        control.observer.verified(VerifiedPart::Count(found));
        Ok(())
    }

    /// Compares the digest of the copy's pairs with that of the source's pairs.
    pub(crate) fn compare_rows(&self, found: RowsDigest) -> Result<(), TargetError> {
        if found != self.read.rows_digest {
            let (wanted, found) = (self.read.rows_digest.to_string(), found.to_string());
            return Err(TargetError::Digest { wanted, found });
        }
        Ok(())
    }

    /// Compares the sampled rows with the values that `get` finds in the copy. Unlike a digest, a
    /// mismatch here names a key.
    pub(crate) fn compare_sample(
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
    pub(crate) fn report_rows(&self, control: &CopyControl<'_>) {
        control.observer.verified(VerifiedPart::Rows {
            sampled: self.read.sample.len() as u64,
            of: self.read.rows_digest.rows,
        });
    }

    pub(crate) fn compare_expiries(&self, found: &Expiries) -> Result<(), TargetError> {
        if *found != self.metadata.expiries {
            let record = expiry::TABLE.to_owned();
            return Err(TargetError::Metadata { record });
        }
        Ok(())
    }

    pub(crate) fn compare_idempotency(&self, found: RowsDigest) -> Result<(), TargetError> {
        if found != self.read.idempotency_digest {
            let (wanted, found) = (self.read.idempotency_digest.to_string(), found.to_string());
            return Err(TargetError::Idempotency { wanted, found });
        }
        Ok(())
    }
}

/// Compares metadata records. The error names the first record that differs, or that one side lacks. The
/// record of the row checksum is skipped, because a copy gets a newly computed row checksum.
pub(crate) fn compare_records(wanted: &Records, found: &Records) -> Result<(), TargetError> {
    let mut names = wanted.keys().chain(found.keys());
    let differs = names.find(|&name| name != CHECKSUM && wanted.get(name) != found.get(name));
    differs.map_or(Ok(()), |record| {
        let record = record.clone();
        Err(TargetError::Metadata { record })
    })
}
