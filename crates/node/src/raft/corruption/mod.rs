//! Corruption of the state machine, from detection to repair.
//!
//! A node becomes *corrupt* when its backend returns an error that indicates corruption
//! ([`Fault`](crate::store::Fault) decides which errors do), or when a *scrub*, a check of all its data,
//! fails. A corrupt node keeps running: it still votes and stores entries. It forwards reads to an intact
//! member, fetches a copy of an intact member's state machine, and then applies the missing entries from
//! its own log. If no member is intact, the node serves what it safely can until an operator repairs it.
//! The API's name for corruption is `damage`.
//!
//! - `state`: whether the node is corrupt, and how far the repair has come.
//! - `serving_rules`: which reads and writes a corrupt node may serve.
//! - `scrubber`: runs scrubs, which find corruption that no request has met.
//! - `periodic_comparison`: compares the digests of all members' data.
//! - `backup_reach`: whether the log reaches back to the last backup, so that `aspenctl repair` would work.
//! - `repair_source`: checks that log and a local backup in each scrub.
//! - `history`: the record of past corruption, which stays after a repair.
//! - `actions`: what a running node does to end corruption, and to answer reads until then.

pub(super) mod actions;
pub(super) mod backup_reach;
mod history;
pub(crate) mod periodic_comparison;
mod repair_source;
pub(super) mod scrubber;
mod serving_rules;
pub(crate) mod state;

/// The wall-clock time, for timestamps that must stay valid across a restart.
fn seconds_since_1970() -> u64 {
    let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed();
    elapsed.map_or(0, |it| it.as_secs())
}
