//! How much memory is available for the page cache.
//!
//! The cached pages of the files that a process reads count against the memory limit of its control
//! group, like the process's own memory. That limit is `MemoryMax=` of a service, or the limit of a
//! container.

use std::path::{Path, PathBuf};

use crate::os::throttle::Throttle;

/// The most that throttled work counts on. It is slow and runs beside other work, so its pages may be
/// evicted before it needs them again. And to read a whole file ahead would make requests wait.
const THROTTLED_BYTES: u64 = 512 << 20;

/// The mount point of control groups, under systemd and in containers.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Bytes of memory available to this process and the files that it reads, together: the machine's
/// memory, or the limit of the process's control group or of an ancestor, whichever is lowest.
#[must_use]
pub fn total() -> u64 {
    #[cfg(debug_assertions)]
    if let Some(bytes) = std::env::var("ASPEN_TEST_MEMORY_BYTES")
        .ok()
        .and_then(|bytes| bytes.parse().ok())
    {
        return bytes;
    }
    let machine = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total());
    let machine = Throttle::current().map_or(machine, |_| machine.min(THROTTLED_BYTES));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    limit(Path::new(CGROUP_ROOT), &groups).map_or(machine, |limit| limit.min(machine))
}

/// Whether the kernel can cache `bytes` bytes of a file, with room left for other reads and writes.
#[must_use]
pub fn can_hold(bytes: u64) -> bool {
    bytes <= total() / 2
}

/// The lowest limit of the control groups listed in `groups` and of their ancestors.
fn limit(mounted: &Path, groups: &str) -> Option<u64> {
    let limit_of_line = |line: &str| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        let (root, files) = match controllers {
            "" => (mounted.to_owned(), ["memory.max", "memory.high"].as_slice()),
            _ if controllers
                .split(',')
                .any(|controller| controller == "memory") =>
            {
                (mounted.join("memory"), ["memory.limit_in_bytes"].as_slice())
            }
            _ => return None,
        };
        let group = root.join(path.trim_start_matches('/'));
        let ancestors = group.ancestors().take_while(|dir| dir.starts_with(&root));
        ancestors
            .flat_map(|dir| files.iter().map(move |file| dir.join(file)))
            .filter_map(|file: PathBuf| read(&file)?.trim().parse().ok())
            .min()
    };
    groups.lines().filter_map(limit_of_line).min()
}

/// Reads a file that the kernel provides.
#[allow(clippy::disallowed_methods)] // only the kernel creates files in /proc and /sys
fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Creates a temporary directory with these files, each given as path and content.
    fn mounted(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn the_least_limit_of_a_group_and_those_above_it_counts() {
        let dir = mounted(&[
            ("system.slice/memory.max", "5000\n"),
            ("system.slice/aspen.service/memory.max", "max\n"),
            ("system.slice/aspen.service/memory.high", "7000\n"),
            ("memory/a/memory.limit_in_bytes", "3000\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ]);
        let limit = |groups| limit(dir.path(), groups);
        assert_eq!(limit("0::/system.slice/aspen.service\n"), Some(5000));
        assert_eq!(
            limit("4:cpu,memory:/a/b\n1:name=systemd:/a\n0::/\n"),
            Some(3000)
        );
        assert_eq!(limit("0::/user.slice\n"), None);
    }
}
