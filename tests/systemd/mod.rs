//! Nodes on machines with a real systemd.

mod configuration;
mod hardened_unit;
mod journal;
mod majority_lost;
mod power_cuts;
mod recorded_installations;
mod restarts;
mod rolling_migration;
mod torn_commit;
mod unit;
