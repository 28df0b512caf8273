//! Whether a Raft log and a state machine belong together. Nothing here touches a file.
//!
//! `raft` repeats this check once it has opened both files, because a program that embeds a node makes no
//! plan.

use super::stored_log::after;
use crate::migration::detect::start_problem::LogMismatch;
use aspen_base::config::values::Backend;
use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::raft_metadata::LogId;

/// The positions and IDs of a Raft log and of a state machine, by which the two are compared.
#[derive(Clone, Debug, Default)]
pub struct LogAndState {
    /// The last entry that the state machine has applied.
    pub applied: Option<LogId>,
    /// Whether the state machine has applied no entry and holds no key.
    pub is_state_empty: bool,
    /// The cluster that the state machine names.
    pub cluster: Option<String>,
    /// The last entry that was purged from the log.
    pub purged: Option<LogId>,
    /// The log's first entry that is not purged, if it is known.
    pub first: Option<LogId>,
    /// The log's last entry, or else `purged`.
    pub last: Option<LogId>,
    /// The log's entry at the last applied index, if it has one.
    pub at_applied: Option<LogId>,
    /// The last entry of the snapshot that was installed last, or was about to be installed.
    pub installing: Option<LogId>,
    /// The identity that the log records.
    pub identity: Option<NodeIdentity>,
    /// An applied entry whose write the state machine does not hold: see
    /// [`first_differing`](super::last_writes::first_differing).
    pub differing_entry: Option<LogId>,
}

impl LogAndState {
    /// Compares positions, last writes and clusters. `backend` stores the state machine.
    pub fn mismatch(&self, backend: Backend) -> Option<LogMismatch> {
        let expected = after(self.purged);
        if let Some(first) = self.first.filter(|first| first.index > expected) {
            let first = first.index;
            return Some(LogMismatch::LogBeginsLate { first, expected });
        }
        if let Some(purged) = self.purged
            && self.is_state_empty
            && backend != Backend::Memory
        {
            return Some(LogMismatch::StateEmpty { purged });
        }
        if let Some(mismatch) = self.position_mismatch() {
            return Some(mismatch);
        }
        if let (Some(applied), Some(entry)) = (self.applied, self.differing_entry) {
            return Some(LogMismatch::OtherValues { applied, entry });
        }
        self.cluster_mismatch()
    }

    /// Every applied entry must be in the log or purged from it, and no other entry may be purged.
    pub(crate) fn position_mismatch(&self) -> Option<LogMismatch> {
        if let Some(applied) = self.applied {
            // The log may end before the state machine in one case: the node installed a snapshot,
            // and crashed before it purged the log up to that snapshot.
            let is_installed = self.installing == Some(applied);
            if !is_installed && self.last.is_none_or(|last| last.index < applied.index) {
                let last = self.last;
                return Some(LogMismatch::LogEndsEarly { applied, last });
            }
            if let Some(in_log) = self.at_applied.filter(|in_log| *in_log != applied) {
                return Some(LogMismatch::OtherEntry { applied, in_log });
            }
        }
        let purged = self.purged?;
        let applied = self.applied;
        if applied.is_none_or(|applied| applied.index < purged.index) {
            return Some(LogMismatch::StateTooOld { applied, purged });
        }
        None
    }

    /// Compares the cluster IDs of the two files. They may differ while either ID is unknown, and while
    /// the state machine has yet to apply the entry that renames its cluster (see
    /// [`NodeIdentity::since`]).
    pub(crate) fn cluster_mismatch(&self) -> Option<LogMismatch> {
        let identity = self.identity.as_ref().filter(|it| !it.provisional)?;
        let found = self.cluster.as_ref()?;
        let applied_index = self.applied.map(|last| last.index);
        if *found == identity.cluster_id || applied_index < identity.since {
            return None;
        }
        Some(LogMismatch::OtherCluster {
            found: found.clone(),
            recorded: identity.cluster_id.clone(),
        })
    }
}
