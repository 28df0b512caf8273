//! What a node tells about the integrity of its state machine.

use std::fmt;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use utoipa::ToSchema;

use crate::format::rfc3339;

/// How the message of a `storage_failed` error begins if damage is its cause.
pub(crate) const DAMAGED: &str = "the state machine is damaged";

/// What a node does about its damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Repair {
    /// It serves no keys, and fetches the data of a sound member.
    Repairing,
    /// It is alone, or all members are damaged. It serves what it can read.
    NoSoundMember,
    /// The damage has come back after each repair. It serves no keys.
    GaveUp,
}

/// The damage of a node's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Damage {
    /// What was found.
    pub(crate) cause: String,
    pub(crate) repair: Repair,
    /// Why the last attempt at a repair has failed.
    #[schema(required)]
    pub(crate) obstacle: Option<String>,
    /// Whether an entry could not be applied. No later one is applied until the repair.
    pub(crate) blocks_writes: bool,
    /// Whether confirmed writes may be among those entries. The node then serves only stale reads.
    #[serde(default)]
    pub(crate) lacks_writes: bool,
    /// The command that rebuilds the state machine from the node's own Raft log.
    #[serde(default)]
    pub(crate) repair_command: Option<String>,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DAMAGED} ({}). ", self.cause)?;
        let command = self.repair_command.as_deref().unwrap_or("aspenctl repair");
        match (self.repair, &self.obstacle) {
            (Repair::Repairing, None) => {
                f.write_str("This node serves no keys until it has the data of a sound member")
            }
            (Repair::Repairing, Some(why)) => write!(
                f,
                "This node serves no keys until it has the data of a sound member; so far: {why}. \
                 If no member can give it, run `{command}`"
            ),
            (Repair::NoSoundMember, obstacle) => {
                let limits = match (self.blocks_writes, self.lacks_writes) {
                    (false, _) => "what it can read, and takes no conditional writes",
                    (true, false) => "what it can read, and takes no writes",
                    (true, true) => "only stale reads, and takes no writes",
                };
                f.write_str("No member has a sound copy")?;
                if let Some(why) = obstacle {
                    write!(f, " ({why})")?;
                }
                write!(
                    f,
                    ", so this node serves {limits}. Run `{command}`, which loses no write. If that \
                     finds no source, restore a backup (aspenctl restore), or save all that is \
                     readable (aspenctl salvage). If you have edited the rows on purpose, accept \
                     them (aspenctl scrub --accept)"
                )
            }
            (Repair::GaveUp, _) => f.write_str(
                "The damage came back after each repair, so this node has given up and serves no \
                 keys. Check its disk and memory; a restart tries again",
            ),
        }
    }
}

/// Damage that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Repaired {
    /// When it ended, in seconds since 1970.
    pub(crate) ended_at: u64,
    /// What was found.
    pub(crate) cause: String,
    /// What has ended it.
    pub(crate) how: String,
}

impl fmt::Display for Repaired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = OffsetDateTime::from_unix_timestamp(self.ended_at.cast_signed());
        let at = rfc3339(at.unwrap_or(OffsetDateTime::UNIX_EPOCH));
        write!(f, "was damaged until {at}, when {}", self.how)
    }
}

/// The damage that a node's data has ever had. It is kept across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct DamageHistory {
    /// How often damage was found.
    pub(crate) findings: u64,
    /// How often it has ended.
    pub(crate) repairs: u64,
    /// How often the disk has failed an access, and the next attempt has succeeded.
    pub(crate) disk_errors: u64,
    /// Null before the first repair.
    #[schema(required)]
    pub(crate) last_repair: Option<Repaired>,
}

impl DamageHistory {
    /// The last repair, for as long as a line of status mentions it: a week.
    pub(crate) fn recent_repair(&self) -> Option<&Repaired> {
        let since = OffsetDateTime::now_utc() - time::Duration::WEEK;
        let is_recent = |it: &&Repaired| it.ended_at.cast_signed() > since.unix_timestamp();
        self.last_repair.as_ref().filter(is_recent)
    }
}

/// A scrub that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Scrubbed {
    /// When it ended, in seconds since 1970.
    pub(crate) ended_at: u64,
    /// How long it took.
    pub(crate) milliseconds: u64,
    /// How many keys it checked; 0 if it found damage.
    pub(crate) keys: u64,
    /// Null if the data is sound; else what is wrong.
    #[schema(required)]
    pub(crate) damage: Option<String>,
}

/// The integrity of a node's state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Integrity {
    /// Null if the node knows of no damage.
    #[schema(required)]
    pub(crate) damage: Option<Damage>,
    /// Null before the first scrub.
    #[schema(required)]
    pub(crate) last_scrub: Option<Scrubbed>,
    /// The progress of a running scrub, 0 to 100; else null.
    #[schema(required)]
    pub(crate) scrub_percent: Option<u8>,
    #[serde(default)]
    pub(crate) history: DamageHistory,
    /// Whether the Raft log has all entries, or reaches back to the node's last backup. If so,
    /// `aspenctl repair` has a source.
    #[serde(default)]
    pub(crate) log_meets_backup: Option<bool>,
}
