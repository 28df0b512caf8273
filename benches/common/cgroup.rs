//! Limits the memory or the disk reads of a process with control groups (version 1 or 2). Needs
//! root.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::Result;

const MOUNTED: &str = "/sys/fs/cgroup";

/// A control group, with one directory in each hierarchy. Dropping it removes the directories.
#[derive(Default)]
pub(crate) struct Group {
    name: String,
    dirs: Vec<PathBuf>,
}

impl Group {
    /// Creates a group whose processes may use `bytes` of memory in total, including their page
    /// cache.
    pub(crate) fn with_memory(bytes: u64) -> Result<Self> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let mut group = Self {
            name: format!("aspen-bench-{}-{number}", std::process::id()),
            dirs: Vec::new(),
        };
        match Path::new(MOUNTED).join("memory").exists() {
            true => group.set("memory", "memory.limit_in_bytes", &bytes.to_string())?,
            false => group.set("", "memory.max", &bytes.to_string())?,
        }
        Ok(group)
    }

    /// Limits the group to `reads` read operations per second, of any size, on the disk that holds
    /// `file`.
    pub(crate) fn limit_reads(&mut self, file: &Path, reads: u32) -> Result<()> {
        let disk = disk_of(file)?;
        match Path::new(MOUNTED).join("blkio").exists() {
            true => {
                let limit = format!("{disk} {reads}");
                self.set("blkio", "blkio.throttle.read_iops_device", &limit)
            }
            false => self.set("", "io.max", &format!("{disk} riops={reads}")),
        }
    }

    fn set(&mut self, hierarchy: &str, setting: &str, value: &str) -> Result<()> {
        let dir = Path::new(MOUNTED).join(hierarchy).join(&self.name);
        let file = dir.join(setting);
        let failed = |error| format!("cannot set {}: {error}", file.display());
        if !self.dirs.contains(&dir) {
            std::fs::create_dir(&dir).map_err(failed)?;
            self.dirs.push(dir);
        }
        Ok(std::fs::write(&file, value).map_err(failed)?)
    }

    /// Returns the arguments to put before a command, so that the command runs in the group.
    pub(crate) fn prefix(&self) -> Vec<OsString> {
        let enter = |dir: &PathBuf| {
            let shell = ["sh", "-c", "echo $$ >\"$0\" && exec \"$@\""].map(OsString::from);
            shell.into_iter().chain([dir.join("cgroup.procs").into()])
        };
        self.dirs.iter().flat_map(enter).collect()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for dir in &self.dirs {
            let _ = std::fs::remove_dir(dir);
        }
    }
}

/// Returns `MAJOR:MINOR` of the whole disk that holds `file`. The kernel accepts no limit for a
/// partition.
fn disk_of(file: &Path) -> Result<String> {
    let device = file.metadata()?.dev();
    let (major, minor) = (nix::libc::major(device), nix::libc::minor(device));
    let mut dir = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    if dir.join("partition").exists() {
        dir.push("..");
    }
    Ok(std::fs::read_to_string(dir.join("dev"))?.trim().to_owned())
}
