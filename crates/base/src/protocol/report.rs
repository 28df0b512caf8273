//! The progress that members report to each other, so that they can decide which of them should lead.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What a member has room for as a follower. Ordered from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SpaceLevel {
    /// Nothing. A node that is about to stop reports this, too.
    Nothing,
    Deletes,
    /// A member may have this level although less than its reserve is free. It must not lead then.
    #[default]
    Writes,
    /// At least twice the reserve is free.
    Ample,
}

/// How a member's Raft log stores entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogProgress {
    pub room: SpaceLevel,
    /// How long its current operation has taken so far.
    pub waited: Duration,
    /// The longest recent sync, the current one included.
    pub sync_time: Duration,
}

/// The default is a member of which nothing bad is known, and that does not offer to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub log: LogProgress,
    /// The longest recent wait for its state machine. `None` if the member must not lead.
    pub apply_time: Option<Duration>,
    /// Whether it reports a stalled disk to its operator.
    pub is_stalled: bool,
    /// From a leader: whether its cluster makes no progress at the moment, so that no TTL may run.
    pub is_paused: bool,
    /// From a leader: why no node of its cluster is ready. From another member: set if its leader has given
    /// it no service for long.
    pub outage: Option<String>,
    /// The other voters that have just answered the member, if it was asked for them.
    pub reaches: Option<BTreeMap<u64, LogProgress>>,
}

impl Report {
    /// Whether the member has too little room to take writes as the leader. A member that must not lead
    /// for another reason counts too, unless it has ample room.
    pub fn is_short_of_space(&self) -> bool {
        match self.log.room {
            SpaceLevel::Nothing | SpaceLevel::Deletes => true,
            SpaceLevel::Writes => self.apply_time.is_none(),
            SpaceLevel::Ample => false,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::protocol::peer::encode;

    #[test]
    fn a_report_keeps_its_bytes() {
        let report = Report {
            log: LogProgress {
                room: SpaceLevel::Ample,
                waited: Duration::new(1, 2),
                sync_time: Duration::new(3, 4),
            },
            apply_time: None,
            is_stalled: true,
            is_paused: false,
            outage: Some("x".to_owned()),
            reaches: Some(BTreeMap::new()),
        };
        let expected: [&[u8]; 6] = [
            &[3, 0, 0, 0],
            &[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0],
            &[3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0],
            &[0, 1, 0],
            &[1, 1, 0, 0, 0, 0, 0, 0, 0, b'x'],
            &[1, 0, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(encode(&report).unwrap(), expected.concat());
    }
}
