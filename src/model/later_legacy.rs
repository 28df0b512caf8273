//! Recognises what later versions of the legacy program stored. Aspen reads the formats up to that
//! of 7 December 2025; the later ones must be refused by name, and not as corruption.

use std::collections::BTreeSet;

use super::raft_metadata::LogId;

/// Why such a file is refused.
pub(crate) const UNSUPPORTED: &str = "an unsupported version of the legacy program wrote it, later \
    than that of 7 December 2025. The file is not corrupt, and was left as it is: \
    migrate/legacy-reference.md in the manual says how to import its keys";

/// What these versions added to a SQLite state machine.
pub(crate) const SCHEMA_OBJECTS: [&str; 4] = [
    "vault_metadata",
    "vault_access_log",
    "idx_kv_prefix",
    "idx_access_time",
];

/// The variants of an entry's payload.
const REQUEST: u32 = 1;
const MEMBERSHIP: u32 = 2;
/// `Set`, `SetMulti` and `Delete`. From here on, the legacy program's variants differ from ours.
const SHARED_REQUESTS: u32 = 3;
/// A member's id, its Iroh key, and the length of its list of addresses.
const IROH_MEMBER_BYTES: u64 = 8 + 32 + 8;

/// Whether an entry of a legacy Raft log is of a later version.
pub(crate) fn is_entry(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    match bincode::deserialize_from::<_, (LogId, u32)>(&mut rest) {
        Ok((_, REQUEST)) => bincode::deserialize(rest).is_ok_and(|it: u32| it >= SHARED_REQUESTS),
        Ok((_, MEMBERSHIP)) => has_iroh_members(rest),
        _ => false,
    }
}

/// Whether the stored membership of a state machine is of a later version.
pub(crate) fn is_membership(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    bincode::deserialize_from::<_, Option<LogId>>(&mut rest).is_ok() && has_iroh_members(rest)
}

/// Whether `rest` has valid sets of voters, and then a key where the first member's address belongs.
fn has_iroh_members(mut rest: &[u8]) -> bool {
    let start = bincode::deserialize_from::<_, (Vec<BTreeSet<u64>>, u64)>(&mut rest);
    start.is_ok_and(|(voters, members)| {
        let length = rest.len() as u64;
        let has_voters = voters.first().is_some_and(|it| !it.is_empty());
        let has_text = bincode::deserialize::<(u64, &str)>(rest).is_ok();
        has_voters && (1..=length / IROH_MEMBER_BYTES).contains(&members) && !has_text
    })
}
