//! What a live migration needs from a node, and the check for requests that must wait until the migration
//! has switched to SQLite.

use std::ops::Range;

use super::Node;
use crate::raft::RequestError;
use crate::store::StorageError;
use aspen_base::model::entry::Entry;
use aspen_base::telemetry::Chain;

impl Node {
    /// Reads the entries in `range` from the Raft log, up to about `bytes`, as a
    /// [`ReadLog`](crate::store::ReadLog) does. May wait for the disk.
    ///
    /// # Errors
    /// When the Raft log cannot be read.
    pub fn read_log(&self, range: Range<u64>, bytes: u64) -> Result<Vec<Entry>, String> {
        let entries = self.0.context.log.read(range, bytes);
        entries.map_err(|error| Chain(&error).to_string())
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.0.context.state_machine.is_migrating()
    }

    pub(super) fn require_switched(&self) -> Result<(), RequestError> {
        if self.is_migrating() {
            Err(RequestError::Storage(StorageError::Migrating.into()))
        } else {
            Ok(())
        }
    }
}
