//! Recognises data that later versions of the legacy program stored. Aspen reads the legacy formats up
//! to that of 7 December 2025. A later format must be refused as unsupported, not reported as
//! corruption.

use std::collections::BTreeSet;

use super::raft_metadata::LogId;

/// Why such a file is refused.
pub const UNSUPPORTED: &str = "an unsupported version of the legacy program wrote it, later \
    than that of 7 December 2025. The file is not corrupt, and was left as it is: \
    migrate/legacy-reference.md in the manual says how to import its keys";

/// The tables and indexes that the later versions added to a SQLite state machine.
pub const SCHEMA_OBJECTS: [&str; 4] = [
    "vault_metadata",
    "vault_access_log",
    "idx_kv_prefix",
    "idx_access_time",
];

/// The variant numbers of an entry's payload: a request, and a membership.
const REQUEST: u32 = 1;
const MEMBERSHIP: u32 = 2;
/// How many request variants Aspen shares with the legacy program: `Set`, `SetMulti` and `Delete`.
/// Higher variant numbers have different meanings in the two programs.
const SHARED_REQUESTS: u32 = 3;
/// The minimum size of a member in a later version: its ID, its Iroh key, and the length of its list of
/// addresses.
const IROH_MEMBER_BYTES: u64 = 8 + 32 + 8;

/// Whether an entry of a legacy Raft log is of a later version.
pub fn is_entry(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    match bincode::deserialize_from::<_, (LogId, u32)>(&mut rest) {
        Ok((_, REQUEST)) => bincode::deserialize(rest).is_ok_and(|it: u32| it >= SHARED_REQUESTS),
        Ok((_, MEMBERSHIP)) => has_iroh_members(rest),
        _ => false,
    }
}

/// Whether the stored membership of a state machine is of a later version.
pub fn is_membership(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    bincode::deserialize_from::<_, Option<LogId>>(&mut rest).is_ok() && has_iroh_members(rest)
}

/// Whether the encoded membership in `rest` has valid sets of voters, followed by members that have an
/// Iroh key where the supported format has an address as text.
fn has_iroh_members(mut rest: &[u8]) -> bool {
    let start = bincode::deserialize_from::<_, (Vec<BTreeSet<u64>>, u64)>(&mut rest);
    start.is_ok_and(|(voters, members)| {
        let length = rest.len() as u64;
        let has_voters = voters.first().is_some_and(|it| !it.is_empty());
        let has_text = bincode::deserialize::<(u64, &str)>(rest).is_ok();
        has_voters && (1..=length / IROH_MEMBER_BYTES).contains(&members) && !has_text
    })
}
