//! Reads the machine, and changes nothing.
//!
//! - `processes` finds the nodes that run, and `nodes` joins them with what systemd says of the units.
//! - `wrapper` follows the command of a unit through shell scripts.
//! - `programs` finds legacy programs that hide the packaged ones.
//! - `files` lists directories, and `start` makes the dry run of a start.

pub(super) mod files;
pub(super) mod nodes;
pub(super) mod processes;
pub(super) mod programs;
pub(super) mod start;
pub(super) mod wrapper;

use std::path::Path;

use crate::fs::durable;

/// No unit, environment file or wrapper script is longer. A program is.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// The content of a small text file, through links.
pub(super) fn read_text(path: &Path) -> Option<String> {
    let bytes = durable::read_regular_following_links(path, MAX_TEXT_BYTES).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
