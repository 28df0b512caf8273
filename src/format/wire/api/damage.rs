//! What a node tells about the integrity of its state machine.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DAMAGED} ({}). ", self.cause)?;
        match self.repair {
            Repair::Repairing => {
                f.write_str("This node serves no keys until it has the data of a sound member")?;
                self.obstacle
                    .iter()
                    .try_for_each(|why| write!(f, "; so far: {why}"))
            }
            Repair::NoSoundMember => write!(
                f,
                "No member has a sound copy, so this node serves what it can read{}. Restore a \
                 backup (aspenctl restore), save all that is readable (aspenctl salvage), or, if all \
                 rows can be read, accept them as they are (aspenctl scrub --accept)",
                if self.blocks_writes {
                    ", and takes no writes"
                } else {
                    ""
                }
            ),
            Repair::GaveUp => f.write_str(
                "The damage came back after each repair, so this node has given up and serves no \
                 keys. Check its disk and memory; a restart tries again",
            ),
        }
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
}
