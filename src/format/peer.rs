//! What nodes say to each other, in the encoding of [`record`]:
//! bincode 1.3, little-endian, fixed-width. There are [versions](super::versions) of it.
//! Two nodes speak the highest that both know, so that a message never has to be guessed
//! at. Variants are only ever appended, and sent to those only whose version has them.
//!
//! Nothing here has been checked beyond its shape: who sent it may still lie.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, Request, Vote};
use super::record::{self, LogId, RecordError, StoredMembership};
use super::write_result::WriteResult;

/// From this version on, a node tells which vote it gave last: [`Call::ReadIndexWithVote`] and
/// [`Call::LastVote`].
pub const TELLS_VOTES: u32 = 3;

/// Which data a node has, and which process works on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Drawn at random with the data directory.
    pub incarnation: u128,
    /// Drawn at random at each start.
    pub session: u128,
    /// The highest feature level that its release reads.
    #[serde(default)]
    pub feature_level: u32,
    /// How often the data was started, this time included; 0 if that is not told.
    #[serde(default)]
    pub starts: u64,
}

impl Process {
    /// The session in short.
    #[must_use]
    #[allow(clippy::cast_possible_truncation)] // as random as the rest
    pub fn mark(&self) -> u64 {
        self.session as u64
    }
}

/// The first message on a connection, from the one who connects.
///
/// This and [`Verdict`] are JSON, so that releases which speak different versions understand
/// them: fields that are not known are passed over, and new ones have a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest and the highest version that it speaks; the highest that both have is spoken.
    pub protocols: [u32; 2],
    /// The cluster that it belongs to.
    pub cluster: String,
    /// Its node id.
    pub from: u64,
    /// The node that it means to reach.
    pub to: u64,
    /// Who speaks.
    pub process: Process,
    /// What for.
    #[serde(default)]
    pub purpose: Purpose,
    /// Whether the cluster has not agreed on the id in `cluster` yet, as far as this node knows.
    #[serde(default)]
    pub provisional: bool,
    /// Index of the membership that it knows.
    #[serde(default)]
    pub members_at: Option<u64>,
    /// The addresses of `from` and `to` in that membership.
    #[serde(default)]
    pub addresses: [String; 2],
    /// The feature level of its cluster.
    #[serde(default)]
    pub feature_level: u32,
    /// Whether this process has led, or followed a leader: a majority has let it in.
    #[serde(default)]
    pub admitted: bool,
    /// The [marks](Process::mark) of the last processes on its data, its own first.
    #[serde(default)]
    pub history: Vec<u64>,
}

/// What somebody connects for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// To send requests.
    #[default]
    Requests,
    /// To hear who answers at this address; nothing follows.
    Identify,
    /// To tell this process of the node that it is barred, and why; nothing follows.
    Bar(Process, String),
}

/// The answer to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// There will be no connection, and why.
    Refused(String),
    /// The same, because the one who listens is of another cluster.
    OtherCluster(String),
    /// Say hello once more, to prove that the process still runs.
    Again,
    /// Requests may follow.
    Accepted {
        /// The version that is spoken.
        protocol: u32,
        /// Who listens.
        process: Process,
        /// The cluster of both.
        cluster: String,
        /// Whether the cluster has agreed on that id.
        agreed: bool,
        /// As in [`Hello::history`].
        #[serde(default)]
        history: Vec<u64>,
    },
    /// There will be no connection, and the one who connected takes no part any more.
    Barred(String),
    /// There will be no connection yet: the one who listens migrates its data.
    Migrating(MigrationProgress),
}

/// How far a node's migration is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationProgress {
    /// What is done of it, in percent.
    pub percent: u8,
    /// About how many seconds it still takes, once that can be told.
    #[serde(default)]
    pub seconds_left: Option<u64>,
}

/// A request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    /// What the candidate asks for.
    pub vote: Vote,
    /// Its last entry.
    pub last_log_id: Option<LogId>,
    /// Whether the leader has asked it to take over.
    pub transfer: bool,
}

/// A request with one answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Vote for me; answered by [`Answer::Voted`].
    Vote(Candidacy),
    /// Would you vote for me; answered by [`Answer::Voted`].
    PreVote(Candidacy),
    /// The leader hands over; answered by [`Answer::Transferred`].
    Transfer {
        /// The leader that hands over.
        from: Vote,
        /// Who shall lead.
        to: u64,
        /// What it must have for that.
        last_log_id: Option<LogId>,
    },
    /// Writes for the leader; answered by [`Answer::Written`].
    Write(Vec<Request>),
    /// Which entry must be applied before a read; answered by [`Answer::ReadIndex`].
    ReadIndex,
    /// What an operator wants, for the leader; answered by [`Answer::Commanded`].
    Command(Command),
    /// As [`Call::ReadIndex`], confirmed by the leader's lease.
    LeaseRead,
    /// Does your disk take writes, and could you lead; answered by [`Answer::Disk`].
    Disk,
    /// What do you hold at the entry of this index; asked again until it is known, and answered by
    /// [`Answer::Held`].
    Hold(u64),
    /// What the members hold; answered by [`Answer::Noted`].
    Compared(Comparison),
    /// How are you; answered by [`Answer::Condition`].
    Condition,
    /// As [`Call::ReadIndex`], and the vote that the one who asks gave last.
    ReadIndexWithVote(Option<Vote>),
    /// Which vote did you give last; answered by [`Answer::LastVote`].
    LastVote,
}

/// What a node says of itself, for an operator who asks another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCondition {
    /// Its release.
    pub version: String,
    /// Its engine.
    pub backend: String,
    /// The last entry that it has applied.
    pub applied: Option<u64>,
    /// Bytes that are free on its disk, for others than root.
    pub free_bytes: Option<u64>,
    /// When a backup of it was last kept, in seconds since 1970.
    pub last_backup: Option<u64>,
}

/// What a comparison of members has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Index of the last entry that all had applied.
    pub at: u64,
    /// The members that were compared; those in one group hold the same.
    pub groups: Vec<Vec<u64>>,
}

/// What a node holds at an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldData {
    /// It reads its data.
    Reading,
    /// It has applied more than that entry already, does not get there, or cannot read.
    NotThere,
    /// Count and digest of its keys, and of the idempotent writes that it remembers.
    Digests([(u64, u128); 2]),
}

/// What an operator wants the leader to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Hand leadership over: to this voter, or to the best one.
    Lead(Option<u64>),
    /// Who the members are and how they are.
    Members,
    /// Add this node, change its address, or make it a voter.
    SetMember {
        /// Its id.
        id: u64,
        /// Where its peers reach it.
        peer: String,
        /// Whether it shall vote.
        voter: bool,
    },
    /// Remove this node from the cluster.
    RemoveMember(u64),
    /// Say whether this node may restart now.
    MayRestart(u64),
}

/// The answer to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// To a request for a vote.
    Voted {
        /// The vote that is in effect now.
        vote: Vote,
        /// Whether the candidate got it.
        granted: bool,
        /// The voter's last entry.
        last_log_id: Option<LogId>,
    },
    /// To a transfer.
    Transferred(Transferred),
    /// To writes: what became of each, in their order.
    Written(Vec<WriteResult>),
    /// The entry that has to be applied before a read; `None` from one who does not lead.
    ReadIndex(Option<LogId>),
    /// To a command.
    Commanded(Result<CommandOutcome, Refusal>),
    /// To one who is not a member, according to the membership at this index.
    NoMember(u64),
    /// About this node's disk.
    Disk {
        /// Whether the disk takes writes.
        writes: bool,
        /// Whether this node could lead, too.
        leads: bool,
    },
    /// What this node holds.
    Held(HeldData),
    /// It is noted.
    Noted,
    /// How this node is.
    Condition(MemberCondition),
    /// The vote that this node gave last.
    LastVote(Option<Vote>),
}

/// What came of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// Who leads now, and in which term.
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
    /// How many entries of the leader's log it does not have yet.
    pub lag: Option<u64>,
    /// Milliseconds since the leader last had an answer of it.
    pub last_heard_ms: Option<u64>,
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Nothing was done: this is not the leader.
    NotLeader,
    /// Nothing was done: there is no such member.
    NoMember(String),
    /// Nothing was done: the cluster must not change like that.
    Refused(String),
    /// It is not done yet; asked again later, it may be.
    NotYet(String),
    /// It may or may not happen.
    Unconfirmed,
}

/// What became of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transferred {
    /// It is under way.
    Accepted,
    /// Another vote came between.
    VoteChanged(Vote),
    /// Entries that the new leader needs are not durable here yet; the last durable one.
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
    /// None in a heartbeat.
    pub entries: Vec<Entry>,
}

/// The answer to an [`Append`]. All but the first end the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All up to here is durable.
    Upto(Option<LogId>),
    /// This entry is not there.
    Conflict(LogId),
    /// There is a newer leader or candidate.
    HigherVote(Vote),
}

/// The first message of a snapshot; its bytes follow, from where the answer says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHead {
    /// The leader.
    pub vote: Vote,
    /// The last entry in it.
    pub last_applied: Option<LogId>,
    /// The membership in it.
    pub membership: StoredMembership,
    /// The cluster's id in it.
    pub cluster: Option<String>,
    /// The feature level in it.
    pub feature_level: u32,
    /// Its length.
    pub bytes: u64,
    /// XXH3-128 of all its bytes, which also tells it from every other one.
    pub digest: u128,
}

/// The answers to a snapshot: first where to begin, then, when it is installed, the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAnswer {
    /// Send the bytes from here.
    From(u64),
    /// It is installed, or not needed, or from a leader of the past, as the vote in effect tells.
    Done(Vote),
}

/// A message's bytes.
///
/// # Errors
/// Never in practice, though bincode's functions can fail.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, RecordError> {
    record::encode("message", message)
}

/// Reads a message.
///
/// # Errors
/// When the bytes are not exactly one such message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RecordError> {
    record::decode("message from a peer", bytes)
}

#[cfg(test)]
mod tests;
