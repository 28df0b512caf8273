//! The commands of `aspenctl` that change a machine.

mod cluster_interruptions;
mod clusters;
mod interruptions;
mod legacy_node;
mod refusals;
mod released;
mod repair;
mod shapes;
mod states;
