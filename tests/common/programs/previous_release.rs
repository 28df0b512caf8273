//! The programs of the previous release, which `tests/previous-release build` makes.

use std::path::PathBuf;

use crate::needs::skip;
use crate::paths::target_dir;

/// Its version and its commit.
const RELEASE: &str = include_str!("../../fixtures/previous-release");

/// Where `aspen-node` of the release before is; [`skip`]s if it is not built. `aspenctl` is beside it.
pub fn previous_release() -> Option<PathBuf> {
    let (_, commit) = RELEASE.trim().split_once(' ').unwrap();
    let dir = target_dir().join("previous-release").join(commit);
    if !dir.join("aspenctl").exists() {
        skip("the previous release");
        return None;
    }
    Some(dir.join("aspen-node"))
}
