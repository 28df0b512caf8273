//! Why consensus does not answer a request, or does not carry out a command.

use std::path::Path;
use std::sync::Arc;

use crate::store::StorageError;
use aspen_base::telemetry::Chain;
use aspen_base::telemetry::storage_failure::{self, Operation};

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RequestError {
    /// There is no leader, or it is unreachable, or it has no majority: nothing was done.
    #[error("the cluster has no leader at the moment, or this node does not reach it; try again")]
    NoLeader,
    /// This node is not a member, or is fenced: nothing was done.
    #[error("{0}")]
    NoMember(String),
    /// This node knows that its data is corrupt, and does not serve it: nothing was done.
    #[error("{0}")]
    Corrupt(String),
    /// The leader knows that its data is corrupt, and cannot decide this write: nothing was done.
    #[error("nothing was done: {0}")]
    CorruptLeader(String),
    /// The disk is full or nearly full: the request was refused, and nothing was done.
    #[error("{0}")]
    DiskFull(String),
    /// Another process's lock keeps entries from being applied: nothing was done.
    #[error("nothing was done: {0}")]
    Locked(String),
    /// The disk of the node that has to answer hangs: nothing was done.
    #[error("nothing was done: {0}")]
    Stalled(String),
    /// SQLite's write-ahead log cannot be emptied, because another user of the database still needs
    /// it.
    #[error("{0}")]
    CheckpointBusy(String),
    /// The write was not confirmed in time: it may or may not happen.
    #[error("the write was not confirmed in time; it may still happen")]
    Unconfirmed,
    /// The client may have given up while the write waited: nothing was done.
    #[error(
        "the node stood still, or the connection was closed, while the write waited; nothing was \
         done, send it again"
    )]
    Stale,
    /// This attempt of the write did nothing, but an earlier attempt may have been applied: the cluster no
    /// longer remembers.
    #[error(
        "the cluster no longer remembers whether an earlier attempt of this write was applied, so \
         it did not apply this one; read the keys before you write again"
    )]
    Forgotten,
    /// Another request had the same idempotency key: nothing was done.
    #[error(
        "another request was sent with this Idempotency-Key; give every request a key of its own"
    )]
    KeyReused,
    /// A read waited too long: for the leader, for entries to be applied, or for the disk.
    #[error("the read did not finish in time")]
    Timeout,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The state machine fails; the log messages have the reason.
    #[error("the state machine failed; see the node's log messages")]
    Storage(Arc<StorageError>),
    /// A member may be unable to read this write: nothing was done.
    #[error("nothing was done: {0}")]
    UpgradeNeeded(String),
}

impl RequestError {
    /// Whether the request was refused only because a live migration has not switched to SQLite yet.
    pub(crate) fn waits_for_switch(&self) -> bool {
        matches!(self, Self::Storage(reason) if matches!(**reason, StorageError::Migrating))
    }
}

/// Why a command of an operator is not carried out.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CommandError {
    /// Nothing was done: there is no such member.
    #[error("{0}")]
    NoMember(String),
    /// Nothing was done: the cluster must not change like that.
    #[error("{0}")]
    Refused(String),
    /// The command is not complete yet. A later retry may succeed.
    #[error("{0}")]
    NotYet(String),
    /// Nothing was done: the node that is to be added does not answer.
    #[error("{0}")]
    NewcomerUnreachable(String),
    /// The outcome is unknown, for example after a timeout, a lost connection or a change of
    /// leader: the command may or may not take effect.
    #[error("the command was not confirmed; it may still take effect: look at /status")]
    Unconfirmed,
    /// There is no leader, this node is not an active member, or it is stopping.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Logs why the state machine failed, and returns the error for the client. Three errors are not logged: a
/// closed state machine only means that the node stops, a live migration is no failure, and corruption is
/// logged once, by `CorruptionState`.
pub(super) fn report_storage_failure(
    operation: Operation,
    data_dir: &Path,
    error: StorageError,
) -> RequestError {
    if matches!(error, StorageError::Closed) {
        return RequestError::Stopping;
    }
    if matches!(error, StorageError::Migrating) || error.corruption().is_some() {
        return RequestError::Storage(Arc::new(error));
    }
    let path = error.path().unwrap_or(data_dir);
    storage_failure::report(operation, path, &Chain(&error));
    RequestError::Storage(Arc::new(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use aspen_base::telemetry::testing::json_of;

    #[test]
    fn a_failure_names_the_file_of_its_error_or_else_the_data_directory() {
        let file = "/data/state-machine.db";
        for (error, path) in [
            (StorageError::Replaced(file.into()), file),
            (StorageError::Diverged, "/data"),
        ] {
            let logged = json_of(|| {
                report_storage_failure(Operation::Scrub, Path::new("/data"), error);
            });
            assert_eq!(logged[0]["fields"]["ASPEN_OPERATION"], "scrub");
            assert_eq!(logged[0]["fields"]["ASPEN_PATH"], path);
        }
    }
}
