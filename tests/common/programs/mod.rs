//! Finds, starts and watches Aspen's programs, without a service manager.

pub mod cluster;
pub mod hold;
pub mod memory;
pub mod node;
pub mod operator;
pub mod paths;
pub mod previous_release;
pub mod python;
