//! Finds running nodes by the files that they have open, and reads what they really use.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use procfs::process::{Process, all_processes};

use super::wrapper;
use crate::host::systemd::running::launch_of;
use aspen_base::config::launch::Launch;
use aspen_base::fs::{durable, names};
use aspen_base::os::open_files::OpenFiles;

/// Programs that stay between systemd and a node only to start it. Any other may be a supervisor, whose
/// unit runs more than this node.
const STARTERS: [&str; 14] = [
    "sh", "bash", "dash", "ash", "ksh", "zsh", "busybox", "runuser", "su", "sudo", "flock",
    "timeout", "time", "tini",
];

/// A process that uses a data directory.
#[derive(Clone, Debug)]
pub(in crate::host) struct NodeProcess {
    pub(crate) pid: i32,
    pub(crate) data_dir: PathBuf,
    /// Only this release and its predecessors take the lock of the directory.
    pub(crate) is_legacy: bool,
    /// The names of the files that it has open there.
    pub(crate) open_files: Vec<String>,
    /// Its listening TCP sockets.
    pub(crate) listens_on: Vec<SocketAddr>,
    pub(crate) has_own_network: bool,
    /// The system service to which it belongs.
    pub(crate) unit: Option<String>,
    pub(crate) launch: Launch,
    /// The file of its program, if that has been removed or overwritten since the start.
    pub(crate) lost_program: Option<PathBuf>,
}

impl NodeProcess {
    /// One for each data directory that is in use.
    pub(crate) fn all() -> Vec<Self> {
        let processes = all_processes().into_iter().flatten().flatten();
        let others = processes.filter(|it| it.pid.cast_unsigned() != std::process::id());
        let mut found: Vec<_> = others.filter_map(|it| Self::of(&it)).collect();
        // A node's children inherit its files, and this release also holds a legacy node's lock.
        found.sort_by_key(|it| {
            (
                it.data_dir.clone(),
                it.is_legacy,
                !it.launch.has_flags(),
                it.pid,
            )
        });
        found.dedup_by(|a, b| a.data_dir == b.data_dir);
        found
    }

    fn of(process: &Process) -> Option<Self> {
        let open = OpenFiles::of(process)?;
        let paths = &open.paths;
        let with_name = |name: &str| paths.iter().find(|path| path.ends_with(name));
        let lock = with_name(names::LOCK);
        let data_dir = lock.or(with_name(names::LEGACY_METADATA))?.parent()?;
        let in_dir = paths
            .iter()
            .filter_map(|path| path.strip_prefix(data_dir).ok());
        let program = process.exe().ok()?;
        let program = program.to_string_lossy();
        let unit = unit_of(process);
        let mut launch = launch_of(process)?;
        if let Some(unit) = unit.as_ref().filter(|_| lock.is_some()) {
            launch.add_variables_of_drop_in(unit);
        }
        Some(Self {
            pid: process.pid,
            data_dir: data_dir.to_owned(),
            is_legacy: lock.is_none(),
            open_files: in_dir.map(|name| name.display().to_string()).collect(),
            listens_on: open.listening(process),
            has_own_network: network_of(process)
                != Process::myself().ok().as_ref().and_then(network_of),
            unit,
            launch,
            lost_program: program.strip_suffix(" (deleted)").map(PathBuf::from),
        })
    }

    /// Where we find what it sees as `path`. It may have mounts or a root of its own.
    fn path_from_outside(&self, path: &Path) -> PathBuf {
        format!("/proc/{}/root{}", self.pid, path.display()).into()
    }

    /// Whether its data is in the directory that the rest of the machine sees as `dir`.
    pub(crate) fn has_data_in(&self, dir: &Path) -> bool {
        durable::is_same_dir(&self.path_from_outside(&self.data_dir), dir)
    }

    /// Its program, by the name that started it. The kernel knows only where a link leads, or the interpreter.
    pub(crate) fn program(&self) -> Option<PathBuf> {
        let named = wrapper::follow(&self.launch, &|text| text).program;
        if durable::exists(&named) {
            return Some(named);
        }
        let executed = Process::new(self.pid).and_then(|process| process.exe());
        self.lost_program.clone().or(executed.ok())
    }

    /// Whether it has a state machine or a Raft log open.
    pub(crate) fn has_data_open(&self) -> bool {
        self.open_files.iter().any(|name| names::is_data_file(name))
    }

    /// Whether the unit whose main process is `main_pid` is there for this node alone.
    pub(crate) fn is_purpose_of(&self, main_pid: i32) -> bool {
        if main_pid == self.pid || main_pid == 0 {
            return true;
        }
        let program = Process::new(main_pid).and_then(|main| main.exe());
        program.is_ok_and(|program| {
            STARTERS
                .iter()
                .any(|name| program.ends_with(Path::new(name)))
        })
    }
}

fn network_of(process: &Process) -> Option<u64> {
    let namespaces = process.namespaces().ok()?.0;
    Some(namespaces.get(std::ffi::OsStr::new("net"))?.identifier)
}

fn unit_of(process: &Process) -> Option<String> {
    // A host may have several hierarchies, of which systemd uses only some.
    let groups = process.cgroups().ok()?.0;
    let path = groups
        .iter()
        .map(|it| &it.pathname)
        .rfind(|it| it.contains(".service"))?;
    let unit = path.split('/').rfind(|it| it.ends_with(".service"))?;
    let is_shared = path.contains("/user@") || unit == "rc-local.service";
    (!is_shared).then(|| unit.to_owned())
}
