//! Corruption of the state machine, from detection to repair.
//!
//! - `state` knows whether the node is corrupt. [`Fault`](crate::store::Fault) decides which errors
//!   of a backend make it so, and `scrubber` looks for corruption that no request has met.
//! - `serving_rules` decides what a corrupt node may answer.
//! - `history` is the trace that stays, and `backup_reach` tells whether a repair would have a source.
//!   `repair_source` checks that source in each scrub.
//! - `actions` has what ends corruption. It needs the running node, whose other parts use the rest.

pub(super) mod actions;
pub(super) mod backup_reach;
mod history;
pub(crate) mod periodic_comparison;
mod repair_source;
pub(super) mod scrubber;
mod serving_rules;
pub(crate) mod state;

/// The wall clock, for what is kept across a restart.
fn seconds_since_1970() -> u64 {
    let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed();
    elapsed.map_or(0, |it| it.as_secs())
}
