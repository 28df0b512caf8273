//! The limits of the legacy release that the data exceeds, or may come to exceed, after a rollback.
//!
//! None of them prevents a rollback: the operator weighs them. [`limits`] finds them, and `Display` gives
//! every command the same text for them.

use std::fmt;

use serde::Serialize;

use crate::rows::kind::FileKind;

/// The most pairs that the SQLite backend applies in one `SetMulti`.
const MAX_PAIRS: usize = 100;
/// The longest message between legacy nodes. A snapshot is one message.
const MAX_MESSAGE_BYTES: u64 = 10 << 20;
/// The longest value in SQLite. A snapshot is one value.
const MAX_SQLITE_VALUE_BYTES: u64 = 1_000_000_000;

/// The figures of the data that decide which limits matter.
#[derive(Clone, Copy, Debug)]
pub struct DataShape {
    /// The length of a legacy snapshot: all rows as JSON.
    pub snapshot_bytes: u64,
    /// The number of voters and learners.
    pub members: usize,
    /// The number of pairs in the largest `SetMulti` that the Raft log still holds.
    pub most_pairs: usize,
}

/// A limit of the legacy release, with the figures of this data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "limit", rename_all = "snake_case")]
pub enum LegacyLimit {
    /// On redb, a restart after a snapshot loses writes.
    RedbSnapshot,
    /// On SQLite, a `SetMulti` has at most [`MAX_PAIRS`].
    PairsPerWrite { most_pairs: usize },
    /// A snapshot must fit into one message between nodes.
    MessageSize { snapshot_bytes: u64, members: usize },
    /// On SQLite, a snapshot must fit into one value.
    ValueSize { snapshot_bytes: u64 },
}

/// The limits that `data` exceeds, or may come to exceed, on the legacy `backend`.
pub fn limits(backend: FileKind, data: DataShape) -> Vec<LegacyLimit> {
    let DataShape {
        snapshot_bytes,
        members,
        most_pairs,
    } = data;
    let mut limits = Vec::new();
    if backend == FileKind::Sqlite {
        limits.push(LegacyLimit::PairsPerWrite { most_pairs });
    } else {
        limits.push(LegacyLimit::RedbSnapshot);
    }
    if members > 1 || snapshot_bytes > MAX_MESSAGE_BYTES {
        limits.push(LegacyLimit::MessageSize {
            snapshot_bytes,
            members,
        });
    }
    if backend == FileKind::Sqlite && snapshot_bytes > MAX_SQLITE_VALUE_BYTES {
        limits.push(LegacyLimit::ValueSize { snapshot_bytes });
    }
    limits
}

impl LegacyLimit {
    /// Whether the data, or a write in its log, is beyond the limit already.
    pub(crate) fn is_exceeded(self) -> bool {
        match self {
            Self::RedbSnapshot => false,
            Self::PairsPerWrite { most_pairs } => most_pairs > MAX_PAIRS,
            Self::MessageSize { snapshot_bytes, .. } => snapshot_bytes > MAX_MESSAGE_BYTES,
            Self::ValueSize { snapshot_bytes } => snapshot_bytes > MAX_SQLITE_VALUE_BYTES,
        }
    }
}

impl fmt::Display for LegacyLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::RedbSnapshot => f.write_str(
                "on redb, the legacy release loses writes at a restart once it has made its next \
                 snapshot, which it does after 5,000 writes. Its SQLite backend does not: for that \
                 one, name the target state-machine.db",
            ),
            Self::PairsPerWrite { most_pairs } => {
                write!(
                    f,
                    "on SQLite, a SetMulti of more than {MAX_PAIRS} pairs stops a legacy node, \
                     which still reports itself healthy and cannot start again until it is \
                     upgraded. "
                )?;
                if self.is_exceeded() {
                    write!(
                        f,
                        "A client has sent one of {most_pairs} pairs: have it split its writes first"
                    )
                } else {
                    f.write_str("Make sure that no client sends one")
                }
            }
            Self::MessageSize {
                snapshot_bytes,
                members,
            } => {
                let consequence = if !self.is_exceeded() {
                    "Keep it below that limit, or a member that falls behind may never catch up"
                } else if members > 1 {
                    "A member that needs a snapshot never catches up: delete keys before you go back"
                } else {
                    "This node can serve alone, but no member that you add catches up"
                };
                write!(
                    f,
                    "a legacy node sends a snapshot as one message of at most 10 MiB \
                     ({MAX_MESSAGE_BYTES} bytes), and a snapshot of this data has {snapshot_bytes} \
                     bytes. {consequence}"
                )
            }
            Self::ValueSize { snapshot_bytes } => write!(
                f,
                "on SQLite, a legacy node keeps its snapshot as one value of at most 1 GB, and \
                 a snapshot of this data has {snapshot_bytes} bytes. It makes the snapshot at its first \
                 start: delete keys before you go back"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_exceeded_only_beyond_its_last_allowed_value() {
        let exceeded = |backend, snapshot_bytes, members, most_pairs| -> Vec<bool> {
            let data = DataShape {
                snapshot_bytes,
                members,
                most_pairs,
            };
            let limits = limits(backend, data).into_iter();
            limits.map(LegacyLimit::is_exceeded).collect()
        };
        let sqlite = FileKind::Sqlite;
        assert_eq!(exceeded(sqlite, 10 << 20, 1, 100), [false]);
        assert_eq!(exceeded(sqlite, 10 << 20, 3, 101), [true, false]);
        assert_eq!(exceeded(sqlite, (10 << 20) + 1, 1, 0), [false, true]);
        assert_eq!(exceeded(sqlite, 1_000_000_000, 3, 0), [false, true]);
        assert_eq!(exceeded(sqlite, 1_000_000_001, 3, 0), [false, true, true]);
        assert_eq!(
            exceeded(FileKind::Redb, 1_000_000_001, 3, 101),
            [false, true]
        );
    }
}
