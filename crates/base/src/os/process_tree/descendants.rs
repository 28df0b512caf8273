//! Finds the descendants of this process in `/proc`.
//!
//! That may be the `/proc` of an outer PID namespace, whose IDs differ from ours. With `hidepid`, it hides
//! programs such as `ssh-agent`, which then show only in their parent's list of children.

use nix::unistd::Pid;
use procfs::process::{Process, all_processes};

#[derive(PartialEq)]
pub(super) struct Descendant {
    /// In the PID namespace of this process.
    pub(super) id: Pid,
    /// Tells it from a later process with the same ID. `None` if it is hidden.
    started: Option<u64>,
    /// Its ID in `/proc`.
    listed: i32,
}

impl Descendant {
    /// Whether one of its threads runs, or waits for a processor.
    pub(super) fn is_running(&self) -> bool {
        let tasks = Process::new(self.listed).and_then(|it| it.tasks());
        let mut tasks = tasks.into_iter().flatten().flatten();
        tasks.any(|task| task.stat().is_ok_and(|stat| stat.state == 'R'))
    }
}

/// Without the `excluded` ones and theirs. A parent comes before its children.
pub(super) fn descendants(excluded: &[Descendant]) -> Vec<Descendant> {
    let Ok(own) = Process::myself() else {
        return Vec::new();
    };
    let depth = ids_by_namespace(own.pid()).map_or(1, |ids| ids.len());
    let all = all_processes().into_iter().flatten().flatten();
    let mut others = Vec::from_iter(all.filter_map(|process| process.stat().ok()));
    let mut found = Vec::new();
    let mut parents = vec![own.pid()];
    while let Some(parent) = parents.pop() {
        let visible = others.extract_if(.., |stat| stat.ppid == parent);
        let mut children = Vec::from_iter(visible.map(|stat| (stat.pid, Some(stat.starttime))));
        for listed in listed_children(parent) {
            if children.iter().all(|(id, _)| *id != listed) {
                let stat = Process::new(listed).and_then(|it| it.stat());
                children.push((listed, stat.ok().map(|it| it.starttime)));
            }
        }
        for (listed, started) in children {
            let id = match depth {
                ..=1 => Some(listed),
                _ => ids_by_namespace(listed).and_then(|ids| ids.get(depth - 1).copied()),
            };
            let child = id.map(|id| Descendant {
                id: Pid::from_raw(id),
                started,
                listed,
            });
            if let Some(child) = child.filter(|it| !excluded.contains(it)) {
                parents.push(listed);
                found.push(child);
            }
        }
    }
    found
}

/// The IDs of a process, from the namespace of `/proc` inwards.
fn ids_by_namespace(listed: i32) -> Option<Vec<i32>> {
    Process::new(listed).ok()?.status().ok()?.nspid
}

/// Not every kernel has these lists.
fn listed_children(parent: i32) -> Vec<i32> {
    let tasks = Process::new(parent).and_then(|it| it.tasks());
    let lists = tasks
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(|task| task.children());
    lists.flatten().map(u32::cast_signed).collect()
}
