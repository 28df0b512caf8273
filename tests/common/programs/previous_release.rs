//! The programs of the release before this one, which `tests/previous-release build` makes.

use std::path::PathBuf;

use crate::paths::target_dir;
use crate::skip;

const COMMIT_FILE: &str = include_str!("../../fixtures/previous-release");

/// Where `aspen-node` of the release before is; [`skip`]s if it is not built.
pub fn previous_release() -> Option<PathBuf> {
    let mut lines = COMMIT_FILE.lines();
    let commit = lines.find(|line| !line.starts_with('#')).unwrap();
    let dir = target_dir().join("previous-release").join(commit);
    let program = Some(dir.join("aspen-node")).filter(|program| program.exists());
    if program.is_none() {
        skip("the previous release");
    }
    program
}
