//! Removes the TTLs of keys that the legacy program has overwritten in Aspen's database, so that those
//! keys become permanent. `detect::raft_log::stale_ttls` finds the keys.
//!
//! The row checksum is not updated. It dates from before the legacy program's writes, and so is not
//! compared with the rows.

use std::path::Path;

use crate::migration::MigrationError;
use crate::sqlite::expiry::ExpiryTable;
use crate::sqlite::{self, Access, OpenError};

/// Removes the TTLs of `keys` from `database`, in one durable transaction.
pub(in crate::migration) fn clear(database: &Path, keys: &[String]) -> Result<(), MigrationError> {
    let mut connection = sqlite::open(database, Access::Write)?;
    let mut remove = || {
        let transaction = connection.transaction()?;
        let mut ttls = ExpiryTable::of(&transaction)?;
        keys.iter().try_for_each(|key| ttls.set(key, None))?;
        transaction.commit()
    };
    let removed = remove().map_err(OpenError::sqlite(database));
    removed.map_err(|error| MigrationError::from(error).normalize(database, 0))
}
