//! Reads the machine, and changes nothing.
//!
//! - `processes` finds the nodes that run, and `nodes` joins them with what systemd says of the units.
//! - `wrapper` follows the command of a unit through shell scripts, and `hooks` searches its other commands.
//! - `programs` finds legacy programs that hide the packaged ones.
//! - `files` lists directories, and `start` makes the dry run of a start.

pub(super) mod files;
pub(super) mod hooks;
pub(super) mod nodes;
pub(super) mod processes;
pub(super) mod programs;
pub(super) mod start;
pub(super) mod wrapper;
