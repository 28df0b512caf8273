//! Which files exist. A plan asks this listing, and not the disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use aspen_base::fs::durable;
use aspen_base::fs::names::{parent, with_suffix};

/// The names in some directories.
#[derive(Clone, Debug, Default)]
pub(in crate::host) struct FileListing {
    dirs: BTreeSet<PathBuf>,
    paths: BTreeSet<PathBuf>,
}

impl FileListing {
    /// A directory that is missing counts as empty.
    pub(crate) fn read(dirs: BTreeSet<PathBuf>) -> Self {
        let mut paths = BTreeSet::new();
        for dir in &dirs {
            let names = durable::list(dir).unwrap_or_default();
            paths.extend(names.iter().map(|name| dir.join(name)));
        }
        Self { dirs, paths }
    }

    #[cfg(test)]
    pub(crate) fn with_paths(dirs: BTreeSet<PathBuf>, paths: BTreeSet<PathBuf>) -> Self {
        Self { dirs, paths }
    }

    pub(crate) fn has(&self, path: &Path) -> bool {
        debug_assert!(self.dirs.contains(parent(path)), "{path:?} was not listed");
        self.paths.contains(path)
    }

    pub(crate) fn in_dir(&self, dir: &Path) -> impl Iterator<Item = &PathBuf> {
        debug_assert!(self.dirs.contains(dir), "{dir:?} was not listed");
        self.paths.iter().filter(move |path| parent(path) == dir)
    }

    /// `path`, with a number if that name is taken.
    pub(crate) fn unused_name(&self, path: PathBuf) -> PathBuf {
        let mut name = path.clone();
        for number in 2_u32.. {
            if !self.has(&name) {
                break;
            }
            name = with_suffix(&path, &format!("-{number}"));
        }
        name
    }
}
