//! Legacy programs that a shell finds before the packaged ones.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::host::service::NODE_PROGRAM;
use aspen_base::fs::durable;
use aspen_base::fs::names::with_suffix;

/// The programs that both releases have.
pub(in crate::host) const SHARED_NAMES: [&str; 2] = ["aspen-node", "aspen-migrate"];
/// Where systemd looks for a program. A shell of root does too.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The name under which a legacy program is kept.
pub(in crate::host) fn kept_name(program: &Path) -> PathBuf {
    with_suffix(program, ".legacy")
}

/// The file that the command `name` runs. A legacy program that is set aside counts under its former name.
pub(in crate::host) fn find(name: &str, search_path: Option<&String>) -> PathBuf {
    let dirs = std::env::split_paths(search_path.map_or(SEARCH_PATH, String::as_str));
    let mut places = dirs.map(|dir| dir.join(name));
    let found = places.find(|it| durable::exists(it) || durable::exists(&kept_name(it)));
    found.unwrap_or_else(|| name.into())
}

/// Whether `program` leads to the packaged `aspen-node`.
pub(in crate::host) fn is_packaged_node(program: &Path) -> bool {
    is_same_file(program, Path::new(NODE_PROGRAM))
}

/// The paths at which a program could hide a packaged one: for systemd, or for the operator's shell.
pub(in crate::host) fn shadowing_paths() -> Vec<PathBuf> {
    let packaged = durable::parent(Path::new(NODE_PROGRAM));
    let own_path = std::env::var("PATH").unwrap_or_default();
    let mut places = Vec::new();
    for search_path in [SEARCH_PATH, &own_path] {
        let dirs = std::env::split_paths(search_path).filter(|dir| dir.is_absolute());
        for dir in dirs.take_while(|dir| !durable::is_same_dir(dir, packaged)) {
            places.extend(SHARED_NAMES.map(|name| dir.join(name)));
        }
    }
    places.retain(|place| {
        !is_same_file(place, &packaged.join(place.file_name().unwrap_or_default()))
    });
    places.sort();
    places.dedup();
    places
}

#[allow(clippy::disallowed_methods)] // a program may be reached through any links
fn is_same_file(a: &Path, b: &Path) -> bool {
    match (a.metadata(), b.metadata()) {
        (Ok(a), Ok(b)) => a.dev() == b.dev() && a.ino() == b.ino(),
        _ => false,
    }
}
