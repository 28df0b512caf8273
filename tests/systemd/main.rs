//! Nodes on machines with a real systemd.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod journal;
mod majority_lost;
mod power_cuts;
mod rolling_migration;
mod unit;
