//! The mounts that this process sees.

use std::path::{Path, PathBuf};

use procfs::process::Process;

pub struct Mount {
    pub point: PathBuf,
    /// The directory of its file system that the mount shows.
    pub(crate) root: PathBuf,
}

/// The mounts at `dir` and above it, the outermost one first. Empty if `/proc` is hidden.
pub fn above(dir: &Path) -> Vec<Mount> {
    let Ok(all) = Process::myself().and_then(|process| process.mountinfo()) else {
        return Vec::new();
    };
    let unescaped = |path: &str| PathBuf::from(path.replace("\\040", " "));
    let mounts = all.into_iter().map(|mount| Mount {
        point: unescaped(&mount.mount_point.to_string_lossy()),
        root: unescaped(&mount.root),
    });
    let mut mounts = Vec::from_iter(mounts.filter(|mount| dir.starts_with(&mount.point)));
    mounts.sort_by(|one, other| one.point.cmp(&other.point));
    mounts
}
