//! Reads the pairs of a backup, or of any other file that `restore` takes.

use std::path::Path;

use super::decode::Decoded;
use crate::commands::verify_backup;
use crate::connection::client::{Client, HttpRequest};
use crate::error::CtlError;
use crate::{output, progress};
use aspen_base::input::excerpt::excerpt;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::limits;
use aspen_base::protocol::api::requests::Pair;
use aspen_base::protocol::api::responses::KeyPage;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::detect::standalone::{SourceOverrides, require_flushed};
use aspen_migration::migration::live;
use aspen_migration::rows::sink::StopScan;

/// A backup that was verified, and has been open and locked since.
pub(super) struct ImportedBackup {
    source: Source,
    /// Only those of keys with the prefix.
    expiries: Expiries,
    prefix: String,
    last_index: u64,
}

impl ImportedBackup {
    /// `name` is what the operator calls the file at `path`.
    pub(super) fn verify(path: &Path, name: &Path, prefix: &str) -> Result<Self, CtlError> {
        let path = verify_backup::resolve_path(path)?;
        live::require_finished(&path)?;
        require_flushed(&path)?;
        let (verified, source) = verify_backup::examine_and_keep(&path)?;
        let mut expiries = source.expiries()?;
        expiries.retain(|key, _| key.starts_with(prefix));
        for key in SourceOverrides::read(&path).stale_ttls {
            expiries.remove(&key);
        }
        let made = verified.backed_up_at.map(|at| format!(", made at {at}"));
        output::stderr_line(&format!(
            "aspenctl: {} is a backup of {}{}",
            name.display(),
            output::keys(verified.keys),
            made.unwrap_or_default()
        ));
        Ok(Self {
            source,
            expiries,
            prefix: prefix.to_owned(),
            last_index: verified.last_applied.map_or(0, |last| last.index),
        })
    }

    /// Refuses an import that takes the place of a restore. Only a restore keeps the log index, and so the
    /// fencing tokens, from going down.
    pub(super) fn require_no_restore(&self, client: &Client) -> Result<(), CtlError> {
        if !self.prefix.is_empty() {
            return Ok(());
        }
        match client.request::<KeyPage>(HttpRequest::get("/api/keys?limit=1")) {
            Ok(page) if page.keys.is_empty() && page.index < self.last_index => {
                Err(CtlError::Data(format!(
                    "nothing is imported, because the cluster is empty and at index {}, while the backup \
                     is at {}: fencing tokens would go down. To bring a whole backup back, run aspenctl \
                     restore. To copy some keys, give --prefix",
                    page.index, self.last_index
                )))
            }
            // A token for some prefixes may not list all keys. The writes report any other failure.
            _ => Ok(()),
        }
    }

    pub(super) fn has_ttl(&self) -> bool {
        !self.expiries.is_empty()
    }

    /// Hands the pairs with the prefix to `take`, in key order.
    pub(super) fn read(
        &self,
        take: &mut dyn FnMut(Decoded) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        let (mut taken, bar) = (Ok(()), progress::keys());
        self.source.scan(&mut |key, value| {
            if !key.starts_with(&self.prefix) {
                return StopScan::when(*key > *self.prefix);
            }
            // A legacy node accepted keys and values that no client may write any more.
            taken = take(match limits::check_pair(key, value) {
                Ok(()) => Decoded::Pair(Pair {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    ttl: self.expiries.get(key).map(|(_, ttl)| *ttl),
                }),
                Err(invalid) => Decoded::Skipped(format!(
                    "the key {:?} cannot be imported: {invalid}",
                    excerpt(key)
                )),
            });
            bar.inc(1);
            StopScan::when(taken.is_err())
        })?;
        bar.finish_and_clear();
        taken?;
        Ok(self.source.require_unchanged()?)
    }
}
