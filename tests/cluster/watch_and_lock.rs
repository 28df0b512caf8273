//! `aspenctl watch` and `lock` in a shell, and the recipes of `docs/develop/watches-locks-ttls.md` as written.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use common::client::{eventually, put, value};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::{Scratch, scratch};
use common::paths::ctl_program;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

/// The manual's script that contains `what`.
fn recipe(what: &str) -> &'static str {
    common::manual::block(
        include_str!("../../docs/develop/watches-locks-ttls.md"),
        what,
    )
}

pub(super) struct Shell {
    dir: Scratch,
    endpoints: String,
}

/// Dropping it kills all its processes.
pub(super) struct Script(Child);

impl Script {
    pub(super) fn id(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }

    pub(super) fn code(&mut self) -> i32 {
        self.0.wait().unwrap().code().unwrap()
    }

    pub(super) fn has_processes(&self) -> bool {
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
    pub(super) fn on(cluster: &Cluster) -> Self {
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

    pub(super) fn define(&self, program: &str, script: &str) {
        std::fs::write(self.dir.join(program), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(
            self.dir.join(program),
            std::fs::Permissions::from_mode(0o755),
        )
        .unwrap();
    }

    pub(super) fn start(&self, script: &str) -> Script {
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

    pub(super) fn lines(&self, file: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.dir.join(file)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(super) fn until_lines(&self, file: &str, count: usize) -> Vec<String> {
        eventually(&format!("{count} lines in {file}"), || {
            self.lines(file).len() >= count
        });
        self.lines(file)
    }
}

#[test(slow)]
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
        ("lock k -- sh -c 'exit 130'", 130),
        (
            "lock k --ttl 1d -- sh -c 'aspenctl delete k; exec sleep 6000'",
            75,
        ),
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

#[test(slow)]
fn a_lost_lock_or_a_signal_ends_all_processes_of_the_command() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    let address = cluster.address(1);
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

#[test(slow)]
fn a_value_that_ends_with_a_newline_can_be_expected_from_a_file() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    let manual = include_str!("../../docs/get-started/coming-from-etcd.md");
    for (script, code) in [
        ("echo red | aspenctl put color -", 0),
        ("aspenctl put color x --expect red 2>hinted", 1),
        ("aspenctl put color x --expect blue 2>plain", 1),
        ("aspenctl put color x --expect-file missing", 66),
        ("aspenctl put color x --expect-file /dev/zero", 65),
        ("echo red | aspenctl put color - --expect-file -", 64),
        (common::manual::block(manual, "--expect-file"), 0),
        ("aspenctl delete color --expect-file old", 1),
        (
            "aspenctl get --raw color | aspenctl delete color --expect-file -",
            0,
        ),
    ] {
        assert_eq!(shell.start(script).code(), code, "{script}");
    }
    assert!(shell.lines("hinted").concat().contains("--expect-file"));
    assert!(!shell.lines("plain").concat().contains("--expect-file"));
}

#[test(slow)]
fn a_logger_that_aspenctl_inherits_gets_no_signal_and_records_the_clean_up() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define(
        "job",
        "trap 'sleep 0.2; echo cleaned; exit 3' TERM; (echo begun; exec sleep 600) & wait",
    );
    let mut script =
        shell.start("mkfifo pipe; (cat pipe | cat >log) & exec aspenctl lock k -- job >pipe");
    shell.until_lines("log", 1);
    kill(script.id(), Signal::SIGTERM).unwrap();
    assert_eq!(script.code(), 3);
    assert_eq!(shell.until_lines("log", 2), ["begun", "cleaned"]);
}

#[test(slow)]
fn ctrl_c_ends_a_lock_that_no_node_can_release() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define(
        "job",
        "echo >>begun; until [ -e $1.end ]; do sleep 0.1; done",
    );
    let scripts = ["running", "releasing"].map(|name| {
        let lock = format!("aspenctl --timeout 1d lock {name} --ttl 1d -- job {name}");
        shell.start(&format!("exec env --default-signal {lock} 2>{name}"))
    });
    shell.until_lines("begun", 2);
    cluster.kill(1);
    std::fs::write(shell.dir.join("releasing.end"), "").unwrap();
    assert!(shell.until_lines("releasing", 1)[0].contains("trying for"));
    for mut script in scripts {
        kill(script.id(), Signal::SIGINT).unwrap();
        assert_eq!(script.0.wait().unwrap().signal(), Some(2));
    }
}

#[test(slow)]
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

#[test(slow)]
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

#[test(slow)]
fn a_watch_passes_over_a_node_whose_history_is_too_short() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    assert_eq!(
        Shell::on(&cluster)
            .start("aspenctl put k v --expect-absent")
            .code(),
        0
    );
    value(cluster.address(1), "k");
    cluster.kill(1);
    common::client::wait_until_ready(cluster.start(1));
    assert_eq!(
        Shell::on(&cluster)
            .start("aspenctl watch --after 0 | grep -q put")
            .code(),
        0
    );
}

#[test(slow)]
fn a_lock_is_held_until_the_last_process_of_its_command_has_exited() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    let address = cluster.address(1);
    shell.define(
        "work",
        "until [ -e $1.end ] || [ ! -e work ]; do sleep 0.1; done; echo >$1.done",
    );
    let [mut ending, mut interrupted] = ["ending", "interrupted"].map(|name| {
        let lock = format!("aspenctl lock {name} -- sh -c '(setsid work {name} &); exit 255'");
        shell.start(&format!("exec env --default-signal {lock} 2>{name}"))
    });
    for name in ["ending", "interrupted"] {
        assert!(shell.until_lines(name, 1)[0].contains("holding the lock"));
        assert!(value(address, name).is_some());
    }
    std::fs::write(shell.dir.join("ending.end"), "").unwrap();
    assert_eq!((ending.code(), shell.lines("ending.done").len()), (255, 1));
    kill(interrupted.id(), Signal::SIGINT).unwrap();
    assert_eq!(interrupted.0.wait().unwrap().signal(), Some(2));
    assert!(shell.lines("interrupted.done").is_empty());
    assert_eq!(
        ["ending", "interrupted"].map(|name| value(address, name)),
        [None, None]
    );
}

#[test]
fn no_process_of_the_command_outlives_a_holder_that_is_killed_or_stopped() {
    let cluster = Cluster::all(&["sqlite"]);
    let shell = Shell::on(&cluster);
    shell.define("work", "trap '' TERM; echo $$ >>$1; exec sleep 600");
    shell.define("job", "echo $PPID >>$1; (setsid work $1 &); work $1");
    for victim in ["holder", "group", "keeper", "stopped"] {
        let ttl = if victim == "stopped" { "4" } else { "1d" };
        let mut script = shell.start(&format!(
            "exec aspenctl lock {victim} --ttl {ttl} -- job {victim}"
        ));
        let ids = shell.until_lines(victim, 3).into_iter();
        let ids = Vec::from_iter(ids.map(|id| Pid::from_raw(id.parse().unwrap())));
        match victim {
            "holder" => kill(script.id(), Signal::SIGKILL),
            "group" => killpg(script.id(), Signal::SIGKILL),
            "keeper" => kill(ids[0], Signal::SIGKILL),
            _ => kill(script.id(), Signal::SIGSTOP),
        }
        .unwrap();
        eventually(&format!("the end of the work, with {victim}"), || {
            ids[1..].iter().all(|id| kill(*id, None).is_err())
        });
        if victim == "keeper" {
            assert_eq!(script.code(), 137);
        }
    }
}

#[test(slow)]
fn a_lock_and_a_watch_of_one_key_outlast_the_replacement_of_their_token() {
    let (old, new) = ("old-0123456789abcdef", "new-0123456789abcdef");
    let settings = |tokens| format!("clients.app = {{ write = [\"k\"], {tokens} }}\n");
    let mut cluster = Cluster::new(&["sqlite"; 2]);
    cluster.settings[1] = settings(format!("token = {old:?}, second_token = {new:?}"));
    let mut cluster = cluster.started();
    let shell = Shell::on(&cluster);
    shell.define("app", "exec aspenctl --token-file token \"$@\"");
    let run = |script: &str| assert_eq!(shell.start(script).code(), 0, "{script}");
    run(&format!(
        "echo {old} | tee token >forgotten; app put k first; app put k2 other"
    ));
    let _watching = shell.start("app watch --initial --key k >seen");
    let mut forgotten =
        shell.start("aspenctl --token-file forgotten watch --initial --key k >>begun");
    let mut holding =
        shell.start("app lock k3 -- sh -c 'echo >>begun; until [ -e end ]; do sleep 0.1; done'");
    shell.until_lines("begun", 2);
    shell.until_lines("seen", 1);
    assert_eq!(cluster.logged(1, "denied"), 0);
    run(&format!("echo {new} >token"));
    cluster.settings[1] = settings(format!("token = {new:?}"));
    for id in cluster.ids() {
        cluster.configure(id, &cluster.members());
        cluster.reload(id);
    }
    assert_eq!(forgotten.code(), 77);
    run("app put k2 again; app put k second; touch end");
    assert!(shell.until_lines("seen", 2)[1].ends_with("\tk\tsecond"));
    assert_eq!(holding.code(), 0);
    run("app lock k3 --wait 0 -- true");
}

/// A relay that holds each request back.
pub(super) fn slow_relay(node: SocketAddr, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay = move |mut client: TcpStream| {
        let (mut to_node, mut buffer) = (TcpStream::connect(node)?, [0; 4096]);
        let (mut from_node, mut back) = (to_node.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from_node, &mut back));
        while client.peek(&mut buffer)? > 0 {
            std::thread::sleep(delay);
            let length = client.read(&mut buffer)?;
            to_node.write_all(&buffer[..length])?;
        }
        std::io::Result::Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || relay(client));
        }
    });
    address
}

#[test(slow)]
fn a_slow_cluster_does_not_cost_the_lock() {
    let cluster = Cluster::all(&["sqlite"]);
    let mut shell = Shell::on(&cluster);
    shell.endpoints = [(); 2]
        .map(|()| slow_relay(cluster.address(1), Duration::from_secs(3)).to_string())
        .join(",");
    assert_eq!(
        shell.start("aspenctl lock k --ttl 30 -- sleep 24").code(),
        0
    );
}

#[test(slow)]
fn no_index_of_a_lost_cluster_comes_again_after_a_restore_or_a_new_cluster() {
    let restore = "rm -r $DATA; aspenctl restore --from backup.db --node-id 1";
    let anew = "aspenctl new-cluster --yes";
    for (backend, recover) in [("sqlite", restore), ("redb", anew), ("memory", anew)] {
        let mut cluster = Cluster::all(&[backend]);
        let (shell, address) = (Shell::on(&cluster), cluster.address(1));
        let backed_up = put(address, "kept", "1");
        assert_eq!(shell.start("aspenctl backup backup.db").code(), 0);
        for _ in 0..2 {
            let lost = put(address, "later", "1");
            cluster.kill(1);
            let script = format!("DATA={:?}; {recover} --data-dir $DATA", cluster.data(1));
            assert_eq!(shell.start(&script).code(), 0);
            cluster.start(1);
            cluster.kill(1);
            assert!(put(cluster.start(1), "new", "1") > lost + 1000, "{backend}");
            assert_eq!(value(address, "kept").as_deref(), Some("1"));
            for after in [backed_up, lost] {
                assert_eq!(
                    common::node::get(address, &format!("/api/watch?after={after}")).status,
                    410
                );
            }
        }
    }
}
