//! What a live migration needs of a node, and what must wait for its switch.

use std::ops::Range;

use super::Node;
use crate::model::entry::Entry;
use crate::raft::RequestError;
use crate::store::StorageError;
use crate::telemetry::Chain;

impl Node {
    /// This node's [`ReadLog`](crate::store::ReadLog). It may wait for the disk.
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
