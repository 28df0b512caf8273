//! The messages between nodes, in the encoding of [`raft_metadata`]: bincode 1.3, little-endian,
//! fixed-width. The protocol has [versions](crate::model::compatibility). Two nodes use the highest
//! version that both support, so that neither has to guess the format of a message. Variants are
//! only ever appended, and are sent only to peers whose version has them.
//!
//! Decoding checks only the structure of a message: its content may still be false.

mod previous;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::write_result::WriteResult;
use crate::model::entry::{Entry, Request, Vote};
use crate::model::raft_metadata::{self, LogId, RecordError, StoredMembership};

/// Identifies a node's data, and the process that runs on that data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Drawn at random when the data directory is created.
    pub incarnation: u128,
    /// Drawn at random at each start.
    pub session: u128,
    /// The highest feature level that its release reads.
    #[serde(default)]
    pub feature_level: u32,
    /// Number of starts on this data, this one included; 0 if it is not reported.
    #[serde(default)]
    pub starts: u64,
}

impl Process {
    /// A short form of the session.
    #[must_use]
    #[allow(clippy::cast_possible_truncation)] // the low 64 bits are random, too
    pub fn short_session(&self) -> u64 {
        self.session as u64
    }
}

/// The first message on a connection, from the connecting node.
///
/// This message and [`Verdict`] are JSON, so that releases with different protocol versions
/// understand them: unknown fields are ignored, and new fields have a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest and the highest version that the sender supports; the highest common one is used.
    pub protocols: [u32; 2],
    /// The sender's cluster.
    pub cluster: String,
    /// The sender's node id.
    pub from: u64,
    /// The node that the sender wants to reach.
    pub to: u64,
    /// The sender's process.
    pub process: Process,
    /// The purpose of the connection.
    #[serde(default)]
    pub purpose: Purpose,
    /// Whether the cluster has not agreed on the id in `cluster` yet, as far as the sender knows.
    #[serde(default)]
    pub provisional: bool,
    /// Log index of the membership that the sender knows; `None` if it knows none.
    #[serde(default)]
    pub members_at: Option<u64>,
    /// The addresses of `from` and `to` in that membership; empty for a node that is not in it.
    #[serde(default)]
    pub addresses: [String; 2],
    /// The feature level of the sender's cluster.
    #[serde(default)]
    pub feature_level: u32,
    /// Whether the sender's process has been the leader, or has followed a leader while that leader
    /// committed an entry. If so, it is not fenced as an older copy.
    #[serde(default)]
    pub admitted: bool,
    /// The [short sessions](Process::short_session) of the latest starts on the sender's data,
    /// newest first.
    #[serde(default)]
    pub history: Vec<u64>,
    /// Where the sender's API listens. The host may be a wildcard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The IDs in the membership at `members_at`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<u64>,
    /// Always set. Without it, a node of protocol 5 sends [`Verdict::Barred`] for [`Verdict::Replaced`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_replaced: bool,
}

/// Why a node connects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// To send requests.
    #[default]
    Requests,
    /// To learn which node listens at this address; nothing follows.
    Identify,
    /// To tell the receiver that it is fenced, with the reason. The receiver obeys only if it is
    /// the given process. Nothing follows.
    Bar(Process, String),
}

/// The response to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The connection is refused, with the reason.
    Refused(String),
    /// The connection is refused, because the listening node belongs to another cluster.
    OtherCluster(String),
    /// The connecting node must repeat its hello, to prove that its process still runs.
    Again,
    /// The connection is accepted. Requests follow if the purpose is [`Purpose::Requests`].
    Accepted {
        /// The negotiated protocol version.
        protocol: u32,
        /// The listening node's process.
        process: Process,
        /// The cluster of both nodes.
        cluster: String,
        /// Whether the cluster has agreed on that id.
        agreed: bool,
        /// As in [`Hello::history`].
        #[serde(default)]
        history: Vec<u64>,
        /// As in [`Hello::http`].
        #[serde(skip_serializing_if = "Option::is_none")]
        http: Option<String>,
        /// Why the listening node is fenced.
        #[serde(skip_serializing_if = "Option::is_none")]
        barred: Option<String>,
    },
    /// The connection is refused, with the reason, and the connecting node is fenced: it no longer
    /// takes part in the cluster.
    Barred(String),
    /// The connection is refused for now: the listening node is migrating its data.
    Migrating(MigrationProgress),
    /// As [`Verdict::Barred`], but for good: a restore or `new-cluster` on the listening node has
    /// replaced the connecting node's cluster with the one of this ID.
    Replaced(String),
}

/// The progress of a node's migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationProgress {
    /// The completed part, in percent.
    pub percent: u8,
    /// Estimated seconds until the end, once an estimate is possible.
    #[serde(default)]
    pub seconds_left: Option<u64>,
}

/// A request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    /// The vote that the candidate asks for.
    pub vote: Vote,
    /// Its last entry.
    pub last_log_id: Option<LogId>,
    /// Whether the leader has asked it to take over.
    pub transfer: bool,
}

/// A request with one response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Asks for a vote; answered by [`PeerResponse::Voted`].
    Vote(Candidacy),
    /// Asks whether the receiver would grant a vote; answered by [`PeerResponse::Voted`].
    PreVote(Candidacy),
    /// Transfers leadership; answered by [`PeerResponse::Transferred`].
    Transfer {
        /// The current leader.
        from: Vote,
        /// The next leader.
        to: u64,
        /// The entry that the next leader must have.
        last_log_id: Option<LogId>,
    },
    /// No node sends this. The numbers of the later variants depend on it.
    Unused3,
    /// As [`Call::Unused3`].
    Unused4,
    /// An operator's command for the leader; answered by [`PeerResponse::Commanded`].
    Command(Command),
    /// As [`Call::ReadIndex`], but the leader may rely on its lease instead of asking a majority.
    LeaseRead,
    /// Asks whether the receiver's disk accepts writes, and whether the receiver could lead;
    /// answered by [`PeerResponse::Disk`].
    Disk,
    /// Asks for the digests of the receiver's data as of the entry with this index; answered by
    /// [`PeerResponse::Digests`]. The sender repeats the call while the receiver still computes them.
    DigestsAt(u64),
    /// The result of comparing the members' data; answered by [`PeerResponse::Noted`].
    Compared(Comparison),
    /// Asks for the receiver's condition; answered by [`PeerResponse::Condition`].
    Condition,
    /// Asks the leader which entry must be applied before a read, and gives the sender's last vote;
    /// answered by [`PeerResponse::ReadIndex`].
    ReadIndex(Option<Vote>),
    /// Asks for the receiver's last vote; answered by [`PeerResponse::LastVote`].
    LastVote,
    /// Writes that a node forwards to the leader; answered by [`PeerResponse::Written`]. An idempotent
    /// write may have an index that was committed before its first copy was sent.
    Write(Vec<(Request, Option<u64>)>),
}

/// A node's report on itself, for an operator who queries another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCondition {
    /// Its release.
    pub version: String,
    /// Its backend.
    pub backend: String,
    /// The last entry that it has applied.
    pub applied: Option<u64>,
    /// Bytes that are free on its disk, for users other than root.
    pub free_bytes: Option<u64>,
    /// When `aspenctl backup` last reported a verified backup of it, in seconds since 1970.
    pub last_backup: Option<u64>,
}

/// The result of comparing the members' data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Index of the entry after which the data was compared.
    pub at: u64,
    /// The members that were compared; those in one group hold the same data.
    pub groups: Vec<Vec<u64>>,
}

/// The digests of a node's data at an entry, or why there are none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestReply {
    /// The node is still reading its data.
    Reading,
    /// The node has already applied later entries, does not reach that entry, or cannot read its
    /// data.
    NotThere,
    /// Row count and digest: first of its pairs, then of its records of idempotent writes and its
    /// ttls together.
    Digests([(u64, u128); 2]),
}

/// What an operator wants the leader to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Transfer leadership to the voter with this id. With `None`, the leader chooses among the
    /// other available voters the one with the most entries.
    Lead(Option<u64>),
    /// List the members and their states.
    Members,
    /// Add a node, change its address, or make it a voter.
    SetMember {
        /// Its id.
        id: u64,
        /// Where its peers reach it.
        peer: String,
        /// Whether it shall vote.
        voter: bool,
    },
    /// Remove the node with this id from the cluster.
    RemoveMember(u64),
    /// Say whether the node with this id may restart now.
    MayRestart(u64),
    /// Raise the feature level to this one, for a client.
    RaiseLevel(u32),
}

/// The response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The result of a request for a vote.
    Voted {
        /// The vote that is in effect now.
        vote: Vote,
        /// Whether the candidate got it.
        granted: bool,
        /// The voter's last entry.
        last_log_id: Option<LogId>,
    },
    /// The result of a leadership transfer.
    Transferred(Transferred),
    /// The result of each forwarded write, in the order of the call.
    Written(Vec<WriteResult>),
    /// The entry that has to be applied before a read; `None` if the answering node is not the
    /// leader, or could not verify with a majority that it still is.
    ReadIndex(Option<LogId>),
    /// The result of an operator's command.
    Commanded(Result<CommandOutcome, CommandRefusal>),
    /// Refuses the call: the caller is not a member, according to the membership at this log index.
    NoMember(u64),
    /// The state of the answering node's disk. A node that is about to stop sets neither flag.
    Disk {
        /// Whether the disk accepts writes.
        writes: bool,
        /// Whether the node could also lead.
        leads: bool,
    },
    /// The digests of the answering node's data, or why there are none.
    Digests(DigestReply),
    /// The comparison is recorded.
    Noted,
    /// The answering node's condition.
    Condition(MemberCondition),
    /// The vote that the answering node gave last.
    LastVote(Option<Vote>),
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// The current leader and its term.
    Leadership {
        /// Its id.
        leader: u64,
        /// Its term.
        term: u64,
    },
    /// The members, as the leader knows them.
    Members {
        /// The leader.
        leader: u64,
        /// The members, by id.
        members: Vec<MemberState>,
    },
    /// Why the node must not restart now; none if it may.
    Restart(Option<String>),
    /// The cluster has the feature level.
    LevelRaised,
}

/// A member, as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    /// Its id.
    pub id: u64,
    /// Where its peers reach it.
    pub address: String,
    /// Whether it votes.
    pub voter: bool,
    /// How many entries of the leader's log it does not have yet. `None` if the leader does not
    /// know, or if the list does not come from the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the leader last received a response from it; 0 for the leader itself.
    /// `None` if it has not answered yet, or if the list does not come from the leader.
    pub last_heard_ms: Option<u64>,
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandRefusal {
    /// Nothing was done: the answering node is not the leader.
    NotLeader,
    /// Nothing was done: there is no such member.
    NoMember(String),
    /// Nothing was done: the command is not allowed, or not in the present state of the cluster.
    Refused(String),
    /// The command is not complete yet; a later retry may complete it.
    NotYet(String),
    /// The command may or may not take effect.
    Unconfirmed,
    /// Nothing was done: the node that is to be added does not answer.
    NewcomerUnreachable(String),
}

/// The result of a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transferred {
    /// It is under way.
    Accepted,
    /// The vote has changed in the meantime.
    VoteChanged(Vote),
    /// The next leader has not yet made the required entries durable. The field is its last durable
    /// entry.
    Behind(Option<LogId>),
}

/// A message from the leader in a stream of them; each is answered by an [`Appended`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// The leader.
    pub vote: Vote,
    /// The entry before the first of `entries`.
    pub prev: Option<LogId>,
    /// The last entry that a majority has.
    pub committed: Option<LogId>,
    /// The entries to append; empty in a heartbeat.
    pub entries: Vec<Entry>,
}

/// The response to an [`Append`]. Every variant except the first ends the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All entries up to this one are durable.
    Upto(Option<LogId>),
    /// The follower's log does not have this entry, the `prev` of the [`Append`].
    Conflict(LogId),
    /// There is a newer leader or candidate.
    HigherVote(Vote),
}

/// The first message of a snapshot; its bytes follow, from the offset in the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHead {
    /// The leader.
    pub vote: Vote,
    /// The last entry that the snapshot includes.
    pub last_applied: Option<LogId>,
    /// The membership in it.
    pub membership: StoredMembership,
    /// The cluster's id in it.
    pub cluster: Option<String>,
    /// The feature level in it.
    pub feature_level: u32,
    /// Its length.
    pub bytes: u64,
    /// XXH3-128 of all its bytes, which also distinguishes it from every other snapshot.
    pub digest: u128,
}

/// The responses of the receiver of a snapshot: first the offset to begin at, and at the end its
/// vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotResponse {
    /// Send the bytes from this offset on.
    From(u64),
    /// The transfer is over: the snapshot is installed, is not needed, or came from a former
    /// leader. The field is the receiver's current vote, from which a former leader learns that it
    /// was replaced.
    Done(Vote),
}

/// Encodes a message.
///
/// # Errors
/// Never in practice, though bincode's functions can fail.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, RecordError> {
    raft_metadata::encode("message", message)
}

/// Reads a message.
///
/// # Errors
/// When the bytes are not exactly one such message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RecordError> {
    raft_metadata::decode("message from a peer", bytes)
}

#[cfg(test)]
mod tests;
