//! The directories in which files are set aside.

use std::path::{Path, PathBuf};

use crate::error::CtlError;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
pub(in crate::host) use aspen_base::fs::names::SET_ASIDE;

/// The name of such a directory until all files are in it.
pub(super) const SETTING_ASIDE: &str = "set-aside.unfinished";

pub(in crate::host) fn is_setting_aside(dir: &DataDir) -> bool {
    durable::exists(&dir.path().join(SETTING_ASIDE))
}

/// The regular files in `dir` whose names `is_wanted` accepts.
pub(super) fn files_in(
    dir: &Path,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<PathBuf>, CtlError> {
    let mut names = durable::list(dir).map_err(CtlError::file("list", dir))?;
    names.retain(|name| is_wanted(&name.to_string_lossy()));
    let paths = names.iter().map(|name| dir.join(name));
    Ok(paths
        .filter(|path| durable::require_file(path).is_ok())
        .collect())
}
