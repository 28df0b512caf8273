//! Runs one test in a process of its own, and ends it if it hangs.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::NamedTempFile;
use wait_timeout::ChildExt as _;

use crate::needs;

/// A test that takes this long counts as hung: many times what the longest needs on a busy machine.
const LIMIT: Duration = Duration::from_secs(15 * 60);

/// Returns what the test needs and this machine lacks, or the output of a test that failed.
pub(super) fn run(name: &str, capture: bool) -> Result<BTreeSet<String>, String> {
    let [output, missing] = [(); 2].map(|()| NamedTempFile::new().unwrap());
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.env(super::ONLY, name).stdin(Stdio::null());
    command.env(needs::REPORT_FILE, missing.path());
    if capture {
        let file = || output.as_file().try_clone().unwrap();
        command.stdout(file()).stderr(file());
    }
    let began = Instant::now();
    let mut child = command.spawn().unwrap();
    let long_forms = ["ASPEN_TEST_SOAK_MINUTES", "ASPEN_TEST_EXHAUSTIVE"];
    let status = match long_forms.iter().any(|name| std::env::var(name).is_ok()) {
        true => Some(child.wait().unwrap()),
        false => child.wait_timeout(LIMIT).unwrap(),
    };
    record_time(name, began.elapsed());
    let read = |file: &NamedTempFile| {
        String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).into_owned()
    };
    match status {
        Some(status) if status.success() => Ok(read(&missing).lines().map(Into::into).collect()),
        Some(status) => Err(format!("{}{status}", read(&output))),
        None => {
            kill_with_descendants(Pid::from_raw(child.id().cast_signed()));
            child.wait().unwrap();
            Err(format!("{}hung: not done after {LIMIT:?}", read(&output)))
        }
    }
}

/// Appends a line to the file that `ASPEN_TEST_TIMES` names.
fn record_time(name: &str, took: Duration) {
    if let Some(path) = std::env::var_os("ASPEN_TEST_TIMES") {
        let file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(path);
        let line = format!("{:.1} {name}\n", took.as_secs_f64());
        file.unwrap().write_all(line.as_bytes()).unwrap();
    }
}

/// A process group for each test would be simpler, but Ctrl-C would not reach it.
fn kill_with_descendants(pid: Pid) {
    let processes = procfs::process::all_processes().unwrap().flatten();
    let stats = processes.filter_map(|process| process.stat().ok());
    let children: Vec<_> = stats.filter(|stat| stat.ppid == pid.as_raw()).collect();
    let _ = kill(pid, Signal::SIGKILL);
    for child in children {
        kill_with_descendants(Pid::from_raw(child.pid));
    }
}
