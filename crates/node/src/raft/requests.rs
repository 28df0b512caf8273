//! What a caller asks of the node, and what it gets back.

use std::fs::File;
use std::time::Duration;

use super::error::RequestError;
use aspen_base::model::entry::Outcome;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::DropInBackground;
use aspen_base::protocol::peer::{MemberCondition, MigrationProgress};

/// How fresh a read is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that any node answered before the read began. To ensure this, a
    /// majority confirms that the leader still leads.
    Linearizable,
    /// Like `Linearizable`, but confirmed by responses that a majority has sent the leader in the last
    /// third of an election timeout. The module comment of `router` says how far this relies on clocks.
    Lease,
    /// The read sees every write that was committed at least this long before the read began.
    Bounded(Duration),
    /// The read sees what this node has applied.
    Stale,
}

/// The value and the TTL of a key, as they were after the entry at `index`.
pub(crate) struct KeyAt {
    pub(crate) index: u64,
    pub(crate) value: Option<String>,
    pub(crate) ttl: Option<u32>,
}

/// A write that is durable on a majority and applied on the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// Its index in the log.
    pub index: u64,
    /// What the write did. Never one of the `Replayed*` outcomes, and never [`Outcome::KeyReused`].
    pub outcome: Outcome,
    /// Whether this repeats an idempotent write: index and outcome are those of the first
    /// execution.
    pub(crate) replayed: bool,
}

impl AppliedWrite {
    /// The result of the entry at `index`, from its outcome. Fails if the write reused the
    /// idempotency key of a different request.
    pub(super) fn of(index: u64, outcome: Outcome) -> Result<Self, RequestError> {
        let (index, outcome, replayed) = match outcome {
            Outcome::ReplayedDone { index, deleted } => (index, Outcome::Done { deleted }, true),
            Outcome::ReplayedConflict { index, current } => {
                (index, Outcome::Conflict { current }, true)
            }
            Outcome::ReplayedLargeConflict { index } => (index, Outcome::LargeConflict, true),
            Outcome::ReplayedUnmet { index, condition } => (index, Outcome::Unmet(condition), true),
            Outcome::KeyReused => return Err(RequestError::KeyReused),
            outcome => (index, outcome, false),
        };
        Ok(Self {
            index,
            outcome,
            replayed,
        })
    }
}

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's node id.
    pub leader: u64,
    /// The term in which it leads.
    pub term: u64,
}

/// What a Raft snapshot covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDone {
    /// The last entry that the snapshot covers. The log may be purged up to this entry.
    pub(crate) last_log_id: Option<LogId>,
    /// The last entry that was purged.
    pub(crate) last_purged: Option<LogId>,
}

/// A consistent copy of the state machine, as a file without a name.
#[derive(Debug)]
pub(crate) struct BackupFile {
    /// The SQLite database, positioned at its first byte.
    pub file: DropInBackground<File>,
    /// The length of the file in bytes.
    pub length: u64,
    /// The last entry that was applied to the copy.
    pub last_applied: Option<LogId>,
}

/// The state that a member reports on request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberReport {
    /// The member runs, in this condition.
    Runs(MemberCondition),
    /// The member migrates its data, and takes no part in consensus until that is done.
    Migrates(MigrationProgress),
}
