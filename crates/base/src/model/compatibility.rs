//! The version numbers that determine which releases work together; the policy is
//! `docs/reference/compatibility.md`.
//!
//! Two nodes agree on a *protocol* at each connection: the highest that both speak.
//!
//! Every member must be able to read what is written, also a member that is down now. So a cluster
//! has a *feature level*. Its leader raises the level with a log entry when a client first needs
//! it, if all members read that level. A new format in the log, the state machine or snapshots is
//! written only once the cluster has reached the level that introduced it. The level never
//! decreases. A release that does not know the level refuses the data.

/// The lowest and the highest version of the peer protocol ([`peer`](crate::protocol::peer)) that this
/// release speaks. The lowest is the highest of the previous release.
const PROTOCOLS: [u32; 2] = [5, 6];

/// The highest feature level that this release reads. A cluster begins at level 0. Level 1 has
/// transactions and expiry.
const FEATURE_LEVEL: u32 = 1;

/// The lowest and the highest version of the peer protocol that this process speaks.
#[must_use]
pub fn protocols() -> [u32; 2] {
    [PROTOCOLS[0], PROTOCOLS[1] + releases_ahead()]
}

/// The highest feature level that this process reads.
#[must_use]
pub fn feature_level() -> u32 {
    FEATURE_LEVEL + releases_ahead()
}

/// The version to use with a peer that supports the range `theirs`, if there is a common one.
#[must_use]
pub fn common_protocol(theirs: [u32; 2]) -> Option<u32> {
    let ours = protocols();
    let highest = ours[1].min(theirs[1]);
    (highest >= ours[0].max(theirs[0])).then_some(highest)
}

/// For tests: how many releases ahead this process pretends to be (`ASPEN_TEST_RELEASES_AHEAD`).
/// Only the version numbers change.
fn releases_ahead() -> u32 {
    #[cfg(debug_assertions)]
    if let Some(ahead) = std::env::var("ASPEN_TEST_RELEASES_AHEAD")
        .ok()
        .and_then(|ahead| ahead.parse().ok())
    {
        return ahead;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_releases_speak_the_highest_protocol_that_both_know_or_none() {
        let [lowest, highest] = protocols();
        assert_eq!(common_protocol([lowest, highest + 5]), Some(highest));
        assert_eq!(common_protocol([1, lowest]), Some(lowest));
        assert_eq!(common_protocol([1, lowest - 1]), None);
        assert_eq!(common_protocol([highest + 1, highest + 2]), None);
        assert_eq!(common_protocol([highest, lowest - 1]), None);
    }
}
