//! The tables of a redb state machine (legacy or current) and of the Raft log.

/// Keys and values: `&str` to `&str`.
pub const KV: &str = "sm_kv";
/// Raft metadata, as [`raft_metadata`](aspen_base::model::raft_metadata) encodes it: `&str` to `&[u8]`.
pub const META: &str = "sm_meta";
/// Legacy snapshots: `&str` to `&[u8]`. They are derived data, and wrong in every file that a legacy
/// node wrote (the recorded log ID is shifted by one byte), so Aspen never uses a source's snapshot.
pub const SNAPSHOTS: &str = "snapshots";
/// In the log's own file: the entries, as [`entry`](aspen_base::model::entry) encodes them: `u64` to `&[u8]`.
/// Legacy nodes created this table in the state machine too, always empty.
pub(crate) const RAFT_LOG: &str = "raft_log";
/// In the log's own file: its metadata, such as the vote and the committed and purged positions:
/// `&str` to `&[u8]`. Legacy nodes created this table in the state machine too, always empty.
pub(crate) const RAFT_META: &str = "raft_meta";
/// The records of idempotent writes: `u64` to `(&str, &[u8])`. The key is the index of the entry.
/// The value is the idempotency key and the record, as [`idempotency`](aspen_base::model::idempotency) encodes
/// it. Made with the first such write; legacy nodes have none.
pub const IDEMPOTENCY: &str = "aspen_idempotency";
/// Maps an idempotency key to its row in [`IDEMPOTENCY`]: `&str` to `u64`. Derived data, which is
/// rebuilt whenever the rows are copied to a new file.
pub const IDEMPOTENCY_KEYS: &str = "aspen_idempotency_keys";
/// The keys with a TTL: `&str` to [`Expiry`](aspen_base::model::expiry::Expiry). Created when the first key
/// gets a TTL.
pub(crate) const EXPIRY: &str = aspen_base::model::expiry::TABLE;

/// What a redb file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRole {
    /// Keys, values and their metadata.
    StateMachine,
    /// The Raft log.
    RaftLog,
}

impl FileRole {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::StateMachine => "state machine",
            Self::RaftLog => "Raft log",
        }
    }

    /// The tables that the file must have. redb's repair can turn a corrupt file into an empty
    /// database, which must not be accepted.
    pub(crate) fn required_tables(self) -> [&'static str; 2] {
        match self {
            Self::StateMachine => [KV, META],
            Self::RaftLog => [RAFT_LOG, RAFT_META],
        }
    }

    /// Whether a source may have rows in `table`. That is the case if a copy loses nothing: the table
    /// is copied, or its rows are derived from a copied table.
    pub(crate) fn may_have_rows(self, table: &str) -> bool {
        let optional = match self {
            Self::StateMachine => [IDEMPOTENCY, IDEMPOTENCY_KEYS, EXPIRY].as_slice(),
            Self::RaftLog => &[],
        };
        self.required_tables().contains(&table) || table == SNAPSHOTS || optional.contains(&table)
    }
}
