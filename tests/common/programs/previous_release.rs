//! The programs of earlier releases, which `tests/previous-release build` makes.

use std::path::PathBuf;

use crate::paths::target_dir;
use crate::skip;

const RELEASES: &str = include_str!("../../fixtures/previous-release");

/// The versions with their commits, the latest first.
fn releases() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = RELEASES.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' '))
}

/// Where `aspen-node` of the release before is; [`skip`]s if it is not built. `aspenctl` is beside it.
pub fn previous_release() -> Option<PathBuf> {
    node_of_release(releases().next().unwrap().0)
}

/// The same for the release `version`.
pub fn node_of_release(version: &str) -> Option<PathBuf> {
    let (_, commit) = releases().find(|(name, _)| *name == version).unwrap();
    let dir = target_dir().join("previous-release").join(commit);
    if !dir.join("aspenctl").exists() {
        skip("the previous release");
        return None;
    }
    Some(dir.join("aspen-node"))
}
