//! What a node reports about the integrity of its state machine. In these types, "damage" means
//! corruption.

use std::fmt;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use utoipa::ToSchema;

use crate::model::rfc3339;
use crate::protocol::advice::{NodeState, RepairCommand, next_step};

/// How the message of an error begins if corruption is its cause. Other releases match these words.
pub const CORRUPT: &str = "the state machine is damaged";

/// What a node does about its damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Repair {
    /// It fetches the data of an intact member, and serves no keys from its own copy.
    Repairing,
    /// It is alone, or all members are damaged. It serves what it can read.
    NoSoundMember,
    /// The damage has come back after each repair. It serves no keys from its own copy.
    GaveUp,
}

/// The damage of a node's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// What was found.
    pub cause: String,
    pub repair: Repair,
    /// Why the last attempt at a repair has failed.
    #[schema(required)]
    pub obstacle: Option<String>,
    /// Whether an entry could not be applied. No later one is applied until the repair.
    pub blocks_writes: bool,
    /// Whether confirmed writes may be among those entries. The node then serves only stale reads.
    #[serde(default)]
    pub lacks_writes: bool,
    /// The command that rebuilds the state machine from the node's own Raft log.
    #[serde(default)]
    pub repair_command: Option<String>,
    /// For the advice. A reader of the API copies it from [`Integrity`].
    #[serde(skip)]
    pub log_meets_backup: Option<bool>,
}

impl Damage {
    /// `None` while the node repairs itself.
    fn state(&self) -> Option<NodeState> {
        let command = self.repair_command.as_deref().unwrap_or("aspenctl repair");
        let repair = RepairCommand::new(command.to_owned(), self.log_meets_backup != Some(false));
        match self.repair {
            Repair::Repairing if self.obstacle.is_none() => None,
            Repair::Repairing => Some(NodeState::WaitingForCopy {
                repair: command.to_owned(),
            }),
            Repair::NoSoundMember => Some(NodeState::ServingCorruptData { repair }),
            Repair::GaveUp => Some(NodeState::CorruptAgain),
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{CORRUPT} ({}). ", self.cause)?;
        let reason = self.obstacle.as_ref();
        let reason = reason.map_or(String::new(), |reason| format!(" ({reason})"));
        match self.repair {
            Repair::Repairing => write!(
                f,
                "This node serves no keys from its own copy until it has the data of an intact member{reason}"
            )?,
            Repair::NoSoundMember => {
                let limits = match (self.blocks_writes, self.lacks_writes) {
                    (false, _) => "what it can read, and takes no conditional writes",
                    (true, false) => "what it can read, and takes no writes",
                    (true, true) => "stale reads at most, and takes no writes",
                };
                if self.obstacle.is_some() {
                    write!(f, "No member has an intact copy{reason}. ")?;
                }
                write!(f, "This node serves {limits}")?;
            }
            Repair::GaveUp => f.write_str(
                "The corruption came back after each repair, so this node has given up and serves \
                 no keys from its own copy",
            )?,
        }
        match self.state() {
            Some(state) => write!(f, ". {}", next_step(&state)),
            None => Ok(()),
        }
    }
}

/// Damage that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Repaired {
    /// When it ended, in seconds since 1970.
    pub ended_at: u64,
    /// What was found.
    pub cause: String,
    /// What has ended it.
    pub how: String,
}

impl fmt::Display for Repaired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = OffsetDateTime::from_unix_timestamp(self.ended_at.cast_signed());
        let at = rfc3339(at.unwrap_or(OffsetDateTime::UNIX_EPOCH));
        write!(f, "recovered from corruption at {at} ({})", self.how)
    }
}

/// The damage that a node's data has ever had. It is kept across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DamageHistory {
    /// How often damage was found.
    pub findings: u64,
    /// How often it has ended.
    pub repairs: u64,
    /// How often the disk has failed an access, and the next attempt has succeeded.
    pub disk_errors: u64,
    /// Null before the first repair.
    #[schema(required)]
    pub last_repair: Option<Repaired>,
}

impl DamageHistory {
    /// The last repair, for as long as a line of status mentions it: a week.
    pub fn recent_repair(&self) -> Option<&Repaired> {
        let since = OffsetDateTime::now_utc() - time::Duration::WEEK;
        let is_recent = |it: &&Repaired| it.ended_at.cast_signed() > since.unix_timestamp();
        self.last_repair.as_ref().filter(is_recent)
    }
}

/// A scrub that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Scrubbed {
    /// When it ended, in seconds since 1970.
    pub ended_at: u64,
    /// How long it took.
    pub milliseconds: u64,
    /// How many keys it checked; 0 if it found damage.
    pub keys: u64,
    /// Null if the state machine, and what a repair of it would need, are intact; else what is wrong.
    #[schema(required)]
    pub damage: Option<String>,
}

/// The integrity of a node's state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Integrity {
    /// Null if the node knows of no damage.
    #[schema(required)]
    pub damage: Option<Damage>,
    /// Null before the first scrub.
    #[schema(required)]
    pub last_scrub: Option<Scrubbed>,
    /// The progress of a running scrub, 0 to 100; else null.
    #[schema(required)]
    pub scrub_percent: Option<u8>,
    #[serde(default)]
    pub history: DamageHistory,
    /// Whether the Raft log has all entries, or reaches back to the node's last backup. If so,
    /// `aspenctl repair` has a source.
    #[serde(default)]
    pub log_meets_backup: Option<bool>,
    /// Whether each page of the SQLite database has a checksum. The node adds them as soon as it can. Null
    /// for another backend.
    #[serde(default)]
    pub page_checksums: Option<bool>,
}

impl Integrity {
    /// What was found, and what to do about it.
    pub fn problem(&self) -> Option<String> {
        let mut corruption = self.damage.clone()?;
        corruption.log_meets_backup = self.log_meets_backup;
        Some(corruption.to_string())
    }
}
