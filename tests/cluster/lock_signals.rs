//! A signal reaches every process of the job of `aspenctl lock`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use common::client::value;
use common::cluster::Cluster;
use common::disk::is_root;
use common::fixture::scratch;
use common::paths::ctl_program;
use nix::sys::signal::{Signal, kill};

use super::watch_and_lock::Shell;

#[test(slow)]
fn ctrl_c_in_a_terminal_reaches_a_job_in_a_process_group_of_its_own() {
    if !common::has(&["script"]) {
        return;
    }
    let (cluster, dir) = (Cluster::all(&["sqlite"]), scratch());
    let (program, node) = (ctl_program(), cluster.address(1));
    let job = "timeout 1d sh -c 'touch begun; exec sleep 6000'";
    let lock = format!("exec env --default-signal {program} --endpoint {node} lock k -- {job}");
    let mut terminal = Command::new("script");
    terminal
        .args(["-qec", &lock, "/dev/null"])
        .env("SHELL", "/bin/sh");
    let mut terminal = terminal
        .current_dir(&*dir)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    common::client::eventually("the job", || dir.join("begun").exists());
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"\x03").unwrap();
    assert!(!terminal.wait().unwrap().success());
    assert_eq!(value(node, "k"), None);
}

#[test(slow)]
fn sigterm_reaches_the_children_of_a_job_that_keeps_forking() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define(
        "job",
        "for n in $(seq 400); do sleep 6000 & echo >>$1; done; wait",
    );
    for name in ["a", "b", "c"] {
        let mut script = shell.start(&format!("exec aspenctl lock {name} -- job {name}"));
        shell.until_lines(name, 1);
        kill(script.id(), Signal::SIGTERM).unwrap();
        assert_eq!((script.code(), script.has_processes()), (143, false));
    }
}

#[test(slow)]
fn a_signal_reaches_the_job_if_proc_is_that_of_an_outer_namespace() {
    if !is_root("a PID namespace") {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define("job", "(setsid sleep 6000 &); echo >begun; exec sleep 6000");
    shell.define(
        "stop",
        "aspenctl lock k -- job & until [ -e begun ]; do sleep 0.1; done; kill $!; wait $!",
    );
    assert_eq!(shell.start("unshare --pid --fork stop").code(), 143);
    assert_eq!(value(cluster.address(1), "k"), None);
}
