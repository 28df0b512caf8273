//! The only place that emits the event `STORAGE_FAILED`, so that it always names an operation and a path.

use std::fmt::Display;
use std::path::Path;

use super::events;

/// What has failed. docs/operate/troubleshooting.md says what an operator does about each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    Scrub,
    Compaction,
    Checkpoint,
    /// Making a snapshot for another member.
    Snapshot,
    Backup,
    Digest,
    /// The dry run of a live migration.
    MigrationCheck,
    /// An access to the state machine, which has succeeded when it was tried again.
    Access,
    /// Reading all data for the periodic comparison of the members.
    Comparison,
    /// Removing a snapshot that was received in part.
    SnapshotRemoval,
    /// Removing old entries from the Raft log.
    Purge,
    /// The last flush of the write buffer, at a stop.
    Flush,
    /// A sync of one of SQLite's files, after which the process ends.
    Sync,
}

impl Operation {
    /// The value of `ASPEN_OPERATION`. Operators select by it, so it never changes.
    fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Scrub => "scrub",
            Self::Compaction => "compaction",
            Self::Checkpoint => "checkpoint",
            Self::Snapshot => "snapshot",
            Self::Backup => "backup",
            Self::Digest => "digest",
            Self::MigrationCheck => "migration-check",
            Self::Access => "access",
            Self::Comparison => "comparison",
            Self::SnapshotRemoval => "snapshot-removal",
            Self::Purge => "purge",
            Self::Flush => "flush",
            Self::Sync => "sync",
        }
    }
}

/// Logs that `operation` has failed at `path`: a file, or the data directory if the file is unknown.
pub fn report(operation: Operation, path: &Path, reason: &dyn Display) {
    let name = operation.name();
    let path = path.display();
    // A macro, because `tracing` needs a constant level and target.
    macro_rules! emit {
        ($level:ident, $target:literal, $($message:tt)+) => {
            tracing::event!(
                target: $target,
                tracing::Level::$level,
                MESSAGE_ID = events::STORAGE_FAILED,
                ASPEN_OPERATION = name,
                ASPEN_PATH = %path,
                $($message)+
            )
        };
    }
    match operation {
        // Only the first of these is a read, but operators have this target in their filters.
        Operation::Read
        | Operation::Scrub
        | Operation::Compaction
        | Operation::Checkpoint
        | Operation::Snapshot
        | Operation::Backup
        | Operation::Digest
        | Operation::MigrationCheck => emit!(
            ERROR,
            "aspen::raft::router",
            "The state machine failed during a {name}, at {path}: {reason}"
        ),
        Operation::Access => emit!(
            WARN,
            "aspen::raft::corruption",
            "The disk has failed an access to the state machine at {path} ({reason}), and works \
             again. Check it (journalctl -k)"
        ),
        Operation::Comparison => emit!(
            ERROR,
            "aspen::raft::corruption",
            "Cannot read this node's data at {path} for the comparison with other members: {reason}"
        ),
        Operation::SnapshotRemoval => emit!(
            WARN,
            "aspen::raft::snapshot",
            "The removal of the incomplete snapshot {path} failed: {reason}"
        ),
        Operation::Purge => emit!(
            ERROR,
            "aspen::raft::storage",
            "The Raft log could not be purged at {path}: {reason}"
        ),
        Operation::Flush => emit!(
            WARN,
            "aspen::store::sqlite",
            "This stop is not clean: the last flush to {path} failed. The latest writes are only in the \
             Raft log, and the next start applies them: {reason}"
        ),
        Operation::Sync => emit!(
            ERROR,
            "aspen::store::sqlite",
            "A sync of {path} failed. The node ends, and its next start copies the write-ahead log \
             again: {reason}"
        ),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::telemetry::testing::json_of;

    const PATH: &str = "/data/file";
    const READS: &str = "aspen::raft::router";
    /// Each operation with its name, level and target.
    #[rustfmt::skip]
    const ALL: [(Operation, &str, &str, &str); 14] = [
        (Operation::Read, "read", "ERROR", READS),
        (Operation::Scrub, "scrub", "ERROR", READS),
        (Operation::Compaction, "compaction", "ERROR", READS),
        (Operation::Checkpoint, "checkpoint", "ERROR", READS),
        (Operation::Snapshot, "snapshot", "ERROR", READS),
        (Operation::Backup, "backup", "ERROR", READS),
        (Operation::Digest, "digest", "ERROR", READS),
        (Operation::MigrationCheck, "migration-check", "ERROR", READS),
        (Operation::Access, "access", "WARN", "aspen::raft::corruption"),
        (Operation::Comparison, "comparison", "ERROR", "aspen::raft::corruption"),
        (Operation::SnapshotRemoval, "snapshot-removal", "WARN", "aspen::raft::snapshot"),
        (Operation::Purge, "purge", "ERROR", "aspen::raft::storage"),
        (Operation::Flush, "flush", "WARN", "aspen::store::sqlite"),
        (Operation::Sync, "sync", "ERROR", "aspen::store::sqlite"),
    ];

    #[test]
    fn every_failure_names_its_operation_and_path() {
        for (operation, name, level, target) in ALL {
            let logged = json_of(|| report(operation, Path::new(PATH), &"the reason"));
            assert_eq!(logged.len(), 1, "{name}");
            assert_eq!(logged[0]["level"], level, "{name}");
            assert_eq!(logged[0]["target"], target, "{name}");
            let fields = &logged[0]["fields"];
            assert_eq!(fields["ASPEN_EVENT"], "STORAGE_FAILED", "{name}");
            assert_eq!(fields["ASPEN_OPERATION"], name);
            assert_eq!(fields["ASPEN_PATH"], PATH, "{name}");
            // Text output has only the message.
            let message = fields["message"].as_str().unwrap();
            for part in name.split('-').chain([PATH, "the reason"]) {
                assert!(message.contains(part), "{message}");
            }
        }
    }

    #[test]
    fn the_manual_explains_every_operation() {
        let page = include_str!("../../../../docs/operate/troubleshooting.md");
        for (_, name, ..) in ALL {
            assert!(page.contains(&format!("`{name}`")), "{name}");
        }
    }
}
