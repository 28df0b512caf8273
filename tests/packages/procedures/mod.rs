//! The commands of `aspenctl` that change a machine.

mod interruptions;
mod legacy_node;
mod refusals;
mod shapes;
mod states;
