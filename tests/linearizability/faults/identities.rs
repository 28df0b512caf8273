//! Faults of identity: a member comes back with old data, or runs twice, or is restored as a
//! separate cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::linearizability::faults::{Fault, random_duration, victim};
use crate::linearizability::testbed::Testbed;
use common::client::Client;
use common::client::wait_for;
use common::fixture::{Scratch, scratch};
use common::node::{Node, bare_node, exchange};
use common::paths::ctl_program;

/// A member is restored from an older copy of its directory: it takes no part, and a new node takes
/// its place.
pub(crate) const OLDER_COPY: Fault = Fault {
    name: "older copy",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.kill(victim);
        let copy = copy_of(&testbed.data(victim));
        testbed.start(victim);
        testbed.until_ready();
        std::thread::sleep(random_duration(rng));
        testbed.kill(victim);
        std::fs::remove_dir_all(testbed.data(victim)).unwrap();
        std::fs::rename(copy.join("data"), testbed.data(victim)).unwrap();
        common::forget_positions(&testbed.dir);
        testbed.start(victim);
        until_fenced("an older copy", || testbed.status(victim));
        replace(testbed, rng, victim);
    },
};

/// A copy of a member runs beside it: neither counts until the copy is gone.
pub(crate) const TWIN: Fault = Fault {
    name: "twin",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.kill(victim);
        let copy = copy_of(&testbed.data(victim));
        testbed.start(victim);
        let (twin, http) = start_beside(testbed, victim, &copy, &copy.join("data"), 7001);
        until_fenced("the copy", || {
            let answer = Client::new(http).request("GET", "/status", None);
            answer.ok().map(|answer| answer.json())
        });
        until_fenced("the member", || testbed.status(victim));
        std::thread::sleep(random_duration(rng));
        twin.signal(Signal::SIGKILL);
        twin.end().killed();
        testbed.kill(victim);
        testbed.start(victim);
    },
};

/// A member that was removed is started again with what it had.
pub(crate) const REMOVED: Fault = Fault {
    name: "removed",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.kill(victim);
        testbed.remove_member(victim);
        testbed.start(victim);
        std::thread::sleep(random_duration(rng));
        testbed.forget(victim);
        testbed.add_voter();
    },
};

/// An operator puts an old backup in the place of a member's state machine, with its Raft log or
/// without. It is refused, and the member goes on with its own data.
pub(crate) const OLD_BACKUP: Fault = Fault {
    name: "old backup",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let backup = backup_of(testbed, victim);
        std::thread::sleep(random_duration(rng));
        testbed.kill(victim);
        let (data, copy) = (testbed.data(victim), copy_of(&testbed.data(victim)));
        let mut replaced = vec!["state-machine.redb", "state-machine.db-wal"];
        if rng.random() {
            replaced.extend(["raft-log.redb", "raft-log.journal"]);
        }
        for name in replaced {
            // Not every node has all of them.
            let _ = std::fs::remove_file(data.join(name));
        }
        std::fs::write(data.join("state-machine.db"), backup).unwrap();
        let config = testbed.log(victim).with_extension("toml");
        let refused = bare_node().config(&config).start().end();
        // A node on redb refuses any SQLite file.
        assert!(matches!(refused.code(), Some(65 | 78)), "{refused:?}");
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::rename(copy.join("data"), &data).unwrap();
        testbed.start(victim);
    },
};

/// An operator tests an old backup on the machine of a member that has lost its data. That is a cluster
/// of its own at the member's address, and nothing of it gets into the other one.
pub(crate) const RESTORED: Fault = Fault {
    name: "restored",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let dir = scratch();
        let backup = dir.join("backup.db");
        let data = dir.join("drill");
        std::fs::write(&backup, backup_of(testbed, victim)).unwrap();
        std::thread::sleep(random_duration(rng));
        testbed.kill(victim);
        std::fs::remove_dir_all(testbed.data(victim)).unwrap();
        let mut restore = Command::new(ctl_program());
        restore.args(["restore".as_ref(), "--from".as_ref(), backup.as_os_str()]);
        restore.args(["--data-dir".as_ref(), data.as_os_str()]);
        restore.arg(format!("--node-id={victim}"));
        let restored = restore.output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
        let (node, http) = start_beside(testbed, victim, &dir, &data, 7000);
        // No recorded client wrote this value: a read of it in the real cluster fails the check.
        let body = serde_json::json!({ "value": "4000000000 of another cluster" });
        let written = Client::new(http).request("PUT", "/api/kv/contended/0", Some(&body));
        assert_eq!(written.unwrap().status, 200);
        std::thread::sleep(random_duration(rng));
        node.signal(Signal::SIGKILL);
        node.end().killed();
        replace(testbed, rng, victim);
    },
};

/// Starts a node as member `id` once more, on `data`, with its API where no client looks for it.
fn start_beside(
    testbed: &Testbed,
    id: u64,
    dir: &Path,
    data: &Path,
    peer_port: u16,
) -> (Node, SocketAddr) {
    let config = std::fs::read_to_string(testbed.log(id).with_extension("toml")).unwrap();
    let config = config
        .replace(testbed.data(id).to_str().unwrap(), data.to_str().unwrap())
        .replace(
            testbed.log(id).to_str().unwrap(),
            dir.join("log").to_str().unwrap(),
        );
    let is_sqlite = data.join("state-machine.db").exists();
    let lines = config.lines().map(|line| match line.split(' ').next() {
        Some("listen") => line.replace(":8080", ":8081"),
        Some("peer_listen") => line.replace(":7000", &format!(":{peer_port}")),
        // A restore makes SQLite of any backup.
        Some("storage_backend") if is_sqlite => line.replace("redb", "sqlite"),
        _ => line.to_owned(),
    });
    let lines: Vec<_> = lines.collect();
    std::fs::write(dir.join("toml"), lines.join("\n")).unwrap();
    let mut node = bare_node().config(&dir.join("toml")).start();
    let mut http = testbed.http(id);
    http.set_port(8081);
    node.probe(http);
    node.ready();
    (node, http)
}

/// What a member holds now.
fn backup_of(testbed: &Testbed, id: u64) -> Vec<u8> {
    wait_for("no backup is ever made", || {
        let (head, backup) = exchange(testbed.http(id), "GET", "/admin/backup", &[], "");
        head.starts_with("HTTP/1.1 200").then_some(backup)
    })
}

/// A new node takes the place of a member that takes no part.
fn replace(testbed: &mut Testbed, rng: &mut StdRng, victim: u64) {
    std::thread::sleep(random_duration(rng));
    testbed.remove_member(victim);
    testbed.forget(victim);
    testbed.add_voter();
}

fn copy_of(data: &Path) -> Scratch {
    let copy = scratch();
    std::fs::create_dir(copy.join("data")).unwrap();
    for entry in std::fs::read_dir(data).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), copy.join("data").join(entry.file_name())).unwrap();
    }
    copy
}

fn until_fenced(who: &str, status: impl Fn() -> Option<serde_json::Value>) {
    wait_for(
        &format!("{who} is never told that it takes no part"),
        || (status()?["membership"] == "barred").then_some(()),
    );
}
