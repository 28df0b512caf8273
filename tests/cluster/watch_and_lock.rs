//! `aspenctl watch` and `lock` in a shell, and the recipes of `docs/coordination.md` as written.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command};

use common::client::{eventually, put, value};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::{Scratch, scratch};
use common::paths::ctl_program;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

/// The manual's script that contains `what`.
fn recipe(what: &str) -> &'static str {
    common::manual::block(include_str!("../../docs/coordination.md"), what)
}

struct Shell {
    dir: Scratch,
    endpoints: String,
}

/// Dropping it kills all its processes.
struct Script(Child);

impl Script {
    fn id(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }

    fn code(&mut self) -> i32 {
        self.0.wait().unwrap().code().unwrap()
    }

    fn has_processes(&self) -> bool {
        killpg(self.id(), None).is_ok()
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = killpg(self.id(), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

impl Shell {
    fn on(cluster: &Cluster) -> Self {
        let endpoints = cluster
            .ids()
            .into_iter()
            .map(|id| format!("{} ", cluster.address(id)))
            .collect();
        Self {
            dir: scratch(),
            endpoints,
        }
    }

    fn define(&self, program: &str, script: &str) {
        std::fs::write(self.dir.join(program), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(
            self.dir.join(program),
            std::fs::Permissions::from_mode(0o755),
        )
        .unwrap();
    }

    fn start(&self, script: &str) -> Script {
        let programs = Path::new(ctl_program()).parent().unwrap().display();
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", script])
            .current_dir(&*self.dir)
            .process_group(0);
        shell
            .env("PATH", format!(".:{programs}:/usr/bin:/bin"))
            .env("ASPENCTL_ENDPOINTS", &self.endpoints);
        Script(shell.spawn().unwrap())
    }

    fn lines(&self, file: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.dir.join(file)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn until_lines(&self, file: &str, count: usize) -> Vec<String> {
        eventually(&format!("{count} lines in {file}"), || {
            self.lines(file).len() >= count
        });
        self.lines(file)
    }
}

#[test]
fn exit_codes_tell_a_failed_condition_a_held_lock_and_the_result_of_its_command() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    for (command, code) in [
        ("put k 1 --expect-absent --ttl 10m", 0),
        ("put k 2 --expect-absent", 1),
        ("put k 2 --expect 0", 1),
        ("put k 2 --ttl 0", 64),
        ("put k 2 --expect 1", 0),
        ("lock k --wait 0 -- true", 75),
        ("delete k --expect 1", 1),
        ("delete k --expect 2", 0),
        ("watch k --after 0 | head -n 3 | cut -f 2- >seen", 0),
        ("lock k --wait 0 -- sh -c 'exit 7'", 7),
        ("lock k --wait 0 -- no-such-program", 127),
        ("lock k -- aspenctl delete k", 75),
        ("get k", 1),
    ] {
        assert_eq!(
            shell.start(&format!("aspenctl {command}")).code(),
            code,
            "{command}"
        );
    }
    assert_eq!(shell.lines("seen"), ["put\tk\t1", "put\tk\t2", "delete\tk"]);
}

#[test]
fn a_lost_lock_or_a_signal_ends_all_processes_of_the_command() {
    let cluster = Cluster::all(&["sqlite"]);
    let (shell, address) = (Shell::on(&cluster), cluster.address(1));
    let holding = |name: &str, before: &str| {
        let command = format!("{before} (sleep 600 &); sleep 600 & echo >{name}; wait");
        let script = shell.start(&format!(
            "exec env --default-signal aspenctl lock {name} --ttl 10 -- sh -c '{command}'"
        ));
        shell.until_lines(name, 1);
        script
    };
    let mut stopped = holding("stopped", "");
    kill(stopped.id(), Signal::SIGTERM).unwrap();
    assert_eq!((stopped.code(), stopped.has_processes()), (143, false));
    assert_eq!(value(address, "stopped"), None);
    for (signal, end) in [
        (Signal::SIGUSR1, (Some(138), None)),
        (Signal::SIGINT, (None, Some(2))),
    ] {
        let mut script = holding(signal.as_str(), "");
        kill(script.id(), signal).unwrap();
        let status = script.0.wait().unwrap();
        assert_eq!(
            ((status.code(), status.signal()), script.has_processes()),
            (end, false)
        );
    }
    let [mut taken, mut cut_off] =
        ["taken", "cut-off"].map(|name| holding(name, "trap \"\" TERM;"));
    put(address, "taken", "by another");
    assert_eq!((taken.code(), taken.has_processes()), (75, false));
    assert_eq!(value(address, "taken").unwrap(), "by another");
    cluster.pause(1);
    assert_eq!((cut_off.code(), cut_off.has_processes()), (75, false));
}

#[test]
fn a_watch_on_a_node_that_is_cut_off_ends_with_an_error() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "k", "v");
    let mut events = Events::open(cluster.address(1), "key=quiet", "");
    (2..=3).for_each(|id| drop(cluster.kill(id)));
    assert!(events.next().unwrap()["error"]["code"].is_string());
    assert_eq!(events.next(), None);
}

#[test]
fn the_recipe_reloads_on_each_change_and_outlasts_its_node() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let shell = Shell::on(&cluster);
    shell.define("systemctl", "cat myapp.conf >>reloaded");
    put(cluster.address(2), "config/myapp", "first\n");
    let _watching = shell.start(recipe("watch --initial"));
    assert_eq!(shell.until_lines("reloaded", 1), ["first"]);
    cluster.kill(1);
    put(cluster.address(2), "config/myapp", "second\n");
    eventually("a reload", || {
        shell.lines("reloaded").ends_with(&["second".into()])
    });
}

#[test]
fn the_recipe_for_a_lock_loses_no_increment_when_the_leader_dies() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let shell = Shell::on(&cluster);
    shell.define(
        "nightly-job",
        "touch count; n=$(wc -l <count); sleep 0.1; echo $n >>count",
    );
    let runs = format!(
        "for _ in 1 2 3 4; do until {}; do sleep 1; done; done",
        recipe("locks/nightly").trim()
    );
    let workers = [(); 3].map(|()| shell.start(&runs));
    shell.until_lines("count", 2);
    cluster.kill(cluster.leader());
    assert_eq!(workers.map(|mut worker| worker.code()), [0; 3]);
    let counts = shell.until_lines("count", 12);
    assert!(
        (0..).zip(&counts).all(|(n, count)| count.parse() == Ok(n)),
        "{counts:?}"
    );
}

#[test]
fn the_recipe_elects_another_leader_when_one_dies() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define(
        "scheduler",
        "echo $ASPENCTL_LOCK_INDEX >>terms; exec sleep 600",
    );
    let first = shell.start(recipe("leaders/scheduler"));
    shell.until_lines("terms", 1);
    let _second = shell.start(recipe("leaders/scheduler"));
    let mut renewals = Events::open(cluster.address(1), "", "");
    let renewed = renewals.next().unwrap()["index"].as_u64().unwrap();
    drop(first);
    assert!(shell.until_lines("terms", 2)[1].parse::<u64>().unwrap() > renewed);
}

#[test]
fn a_watch_passes_over_a_node_whose_history_is_too_short() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "k", "v");
    value(cluster.address(1), "k");
    cluster.stop(1);
    common::client::wait_until_ready(cluster.start(1));
    assert_eq!(
        Shell::on(&cluster)
            .start("aspenctl watch --after 0 | grep -q put")
            .code(),
        0
    );
}
