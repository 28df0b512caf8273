//! The commands of `aspenctl` that change a machine.

mod changed_cluster;
mod cluster_interruptions;
mod clusters;
mod credentials;
mod failures;
mod interruptions;
mod legacy_node;
mod obstacles;
mod operations;
mod packages;
mod refusals;
mod released;
mod repair;
mod shapes;
mod states;
mod unit_settings;
