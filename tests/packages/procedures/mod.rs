//! The commands of `aspenctl` that change a machine.

mod ansible;
mod both_ways;
mod changed_cluster;
mod cluster_interruptions;
mod clusters;
mod credentials;
mod emergencies;
mod empty_start;
mod failed_checks;
mod failures;
mod guide;
mod interruptions;
mod kept_unit;
mod legacy_node;
mod legacy_packages;
mod operations;
mod packages;
mod refusals;
mod released;
mod repair;
mod repeated;
mod replaced_package;
mod shapes;
mod states;
mod surroundings;
mod unit_settings;
