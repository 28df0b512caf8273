//! The programs of earlier releases, which `tests/previous-release build` makes.

use std::path::PathBuf;

use crate::needs::{skip, skip_until_release};
use crate::paths::target_dir;

const RELEASES: &str = include_str!("../../fixtures/previous-release");

/// The versions with their commits, the latest first.
fn releases() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = RELEASES.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' '))
}

/// Where `aspen-node` of the release before is; [`skip`]s if it is not built. `aspenctl` is beside it.
pub fn previous_release() -> Option<PathBuf> {
    let node = built_node(releases().next().unwrap().1);
    if node.is_none() {
        skip("the previous release");
    }
    node
}

/// The same for the older release `version`, which only `.ci/run --release` builds.
pub fn node_of_release(version: &str) -> Option<PathBuf> {
    let (_, commit) = releases().find(|(name, _)| *name == version).unwrap();
    let node = built_node(commit);
    if node.is_none() {
        skip_until_release("older releases");
    }
    node
}

fn built_node(commit: &str) -> Option<PathBuf> {
    let dir = target_dir().join("previous-release").join(commit);
    dir.join("aspenctl")
        .exists()
        .then(|| dir.join("aspen-node"))
}
