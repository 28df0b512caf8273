//! How a running node was started. The kernel tells that only to root, and to a user who could trace the node.

use procfs::process::{FDTarget, Process};

use crate::host::read_text;
use aspen_base::config::launch::Launch;
use aspen_base::fs::names;

/// That of the node in this control group. The group's main process may be a wrapper.
pub(in crate::host) fn launch_in(group: &str) -> Option<Launch> {
    let members = read_text(format!("/sys/fs/cgroup{group}/cgroup.procs").as_ref())?;
    let mut processes = members
        .lines()
        .filter_map(|pid| Process::new(pid.parse().ok()?).ok());
    let is_lock = |target| matches!(target, FDTarget::Path(path) if path.ends_with(names::LOCK));
    let node = processes.find(|process| {
        let mut descriptors = process.fd().into_iter().flatten().flatten();
        descriptors.any(|it| is_lock(it.target))
    })?;
    launch_of(&node)
}

pub(in crate::host) fn launch_of(process: &Process) -> Option<Launch> {
    let variables = process.environ().ok()?.into_iter();
    let variables =
        variables.map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    Some(Launch {
        arguments: process.cmdline().ok()?,
        variables: variables.collect(),
        directory: process.cwd().ok()?,
    })
}
