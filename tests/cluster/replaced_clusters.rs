//! A restore or `new-cluster` fences the cluster that it replaces, and goes on beyond its indexes.

use std::path::{Path, PathBuf};

use common::client::{eventually, put, send_request, value};
use common::cluster::Cluster;
use common::fixture::{Scratch, scratch};
use common::paths::node_program;
use common::previous_release::previous_release;
use common::{Run, ctl_at, ctl_command, ctl_ok, faketime_library, finished};
use serde_json::json;

const SECRET: &str = "ASPEN_CLUSTER__SECRET";

/// Starts `cluster` with a secret, and backs it up while `key` is `old`. Then `key` is `new`.
fn start_and_back_up(mut cluster: Cluster) -> (Cluster, Scratch, PathBuf) {
    cluster.environment = vec![(SECRET, "what-all-nodes-of-this-cluster-know".to_owned())];
    let cluster = cluster.started();
    let dir = scratch();
    put(cluster.address(1), "key", "old");
    for id in cluster.ids() {
        cluster.cluster_id(id);
    }
    let backup = dir.join("backup.db");
    let made = ctl_at(cluster.address(1), &["backup", backup.to_str().unwrap()]);
    assert_eq!(made.code, 0, "{made:?}");
    put(cluster.address(1), "key", "new");
    (cluster, dir, backup)
}

fn three_nodes() -> (Cluster, Scratch, PathBuf) {
    start_and_back_up(Cluster::new(&["sqlite"; 3]))
}

fn restore(backup: &Path, dir: &Path, options: &[&str], variables: &[(&str, String)]) -> Run {
    let mut command = ctl_command(&["restore", "--node-id=1", "--from"]);
    command.arg(backup).arg("--data-dir").arg(dir).args(options);
    finished(&command.envs(variables.iter().cloned()).output().unwrap())
}

fn restore_ok(backup: &Path, dir: &Path, options: &[&str]) {
    let restored = restore(backup, dir, options, &[]);
    assert_eq!(restored.code, 0, "{restored:?}");
}

fn new_cluster(cluster: &Cluster, id: u64) {
    let dir = cluster.data(id);
    ctl_ok(&["new-cluster", "--yes", "--data-dir", dir.to_str().unwrap()]);
}

fn assert_replaced(cluster: &Cluster, id: u64, successor: &str) {
    eventually("the old member is barred", || {
        cluster.status(id)["membership"] == "barred"
    });
    let reason = cluster.status(id)["barred"].to_string();
    assert!(
        reason.contains(successor) && reason.ends_with("again\""),
        "{reason}"
    );
    let write = json!({"value": "v"});
    for (method, path, body) in [
        ("PUT", "/api/kv/key", Some(&write)),
        ("GET", "/api/kv/key", None),
        ("GET", "/api/watch?wait=0", None),
    ] {
        let response = send_request(cluster.address(id), method, path, body);
        assert_eq!(response.status, 503, "{method} {path}: {response:?}");
    }
}

fn assert_no_stale_read(cluster: &Cluster, id: u64) {
    for path in ["/api/kv/key?consistency=stale", "/api/watch?after=1&wait=0"] {
        let read = common::node::get(cluster.address(id), path);
        assert_eq!(read.error_code(), "not_member", "{read:?}");
    }
}

/// Waits until a call to node 1 is refused for `reason`, and checks that the old members still serve.
fn assert_old_members_serve(cluster: &Cluster, reason: &str) {
    eventually("an old member has called", || {
        cluster.logged(2, reason) + cluster.logged(3, reason) > 0
    });
    put(cluster.address(3), "key", "newer");
    assert_eq!(value(cluster.address(2), "key").as_deref(), Some("newer"));
}

#[test(slow)]
fn a_restore_after_a_lost_disk_fences_the_other_members_until_an_operator_goes_back() {
    let (mut cluster, _dir, backup) = three_nodes();
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    restore_ok(&backup, &cluster.data(1), &[]);
    assert_eq!(value(cluster.start(1), "key").as_deref(), Some("old"));
    let successor = cluster.cluster_id(1);
    for id in [2, 3] {
        assert_replaced(&cluster, id, &successor);
        assert_no_stale_read(&cluster, id);
    }
    for id in [1, 2, 3] {
        cluster.stop(id);
    }
    for id in [2, 3] {
        cluster.start(id);
        assert_eq!(cluster.status(id)["membership"], "barred");
        assert_no_stale_read(&cluster, id);
    }
    let newest = [2, 3]
        .into_iter()
        .max_by_key(|id| cluster.status(*id)["last_log_index"].as_u64());
    let newest = newest.unwrap();
    cluster.stop(newest);
    new_cluster(&cluster, newest);
    assert_eq!(value(cluster.start(newest), "key").as_deref(), Some("new"));
}

#[test(slow)]
fn members_that_were_down_are_fenced_even_after_a_second_recovery_and_a_restart() {
    let (mut cluster, _dir, backup) = three_nodes();
    for id in [1, 2, 3] {
        cluster.stop(id);
    }
    new_cluster(&cluster, 1);
    restore_ok(&backup, &cluster.data(1), &["--replace", "--yes"]);
    cluster.start(1);
    cluster.stop(1);
    cluster.start(1);
    for id in [2, 3] {
        cluster.start(id);
        assert_replaced(&cluster, id, &cluster.cluster_id(1));
    }
}

#[test(slow)]
fn members_of_the_previous_release_are_fenced_too() {
    let Some(previous) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.program = previous;
    let (mut cluster, _dir, backup) = start_and_back_up(cluster);
    cluster.stop(1);
    // As on a new machine, only the backup and the address tell whose place the node takes.
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    let peer = format!("--peer={}", cluster.peer_address(1));
    restore_ok(&backup, &cluster.data(1), &[&peer]);
    cluster.program = node_program().into();
    cluster.start(1);
    for id in [2, 3] {
        assert_replaced(&cluster, id, &cluster.cluster_id(1));
    }
}

#[test(slow)]
fn a_drill_in_another_directory_fences_nobody_even_at_the_address_of_a_member() {
    let (mut cluster, dir, backup) = three_nodes();
    cluster.stop(1);
    restore_ok(&backup, &dir.join("drill"), &[]);
    let config = cluster.configure(1, &cluster.members());
    let (name, secret) = &cluster.environment[0];
    let launch = common::node::node_on(&dir.join("drill")).config(&config);
    let mut drill = launch.env(name, secret).start();
    assert_eq!(value(drill.ready(), "key").as_deref(), Some("old"));
    assert_old_members_serve(&cluster, "keep the data of that node");
}

#[test(slow)]
fn a_restored_node_without_the_secret_fences_nobody() {
    let (mut cluster, _dir, backup) = three_nodes();
    cluster.stop(1);
    restore_ok(&backup, &cluster.data(1), &["--replace", "--yes"]);
    cluster.environment = vec![(SECRET, "the-secret-of-quite-another-cluster".to_owned())];
    cluster.start(1);
    assert_old_members_serve(&cluster, "cluster.secret");
}

/// The variables that set a program's clock `days` from now.
fn clock(library: &Path, days: i32) -> Vec<(&'static str, String)> {
    vec![
        ("LD_PRELOAD", library.display().to_string()),
        ("FAKETIME", format!("{days:+}d")),
        ("DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]
}

#[test(slow)]
fn with_a_clock_that_is_behind_a_restore_goes_beyond_the_last_one_or_is_refused() {
    let Some(library) = faketime_library() else {
        return;
    };
    let (mut cluster, dir, backup) = start_and_back_up(Cluster::new(&["sqlite"]));
    let refused = restore(&backup, &dir.join("new"), &[], &clock(library, -1));
    assert!(
        refused.code == 75 && refused.err.contains("clock"),
        "{refused:?}"
    );

    let mut last = 0;
    for (days, is_disk_lost) in [(30, false), (20, true), (-400, false), (0, true)] {
        cluster.kill(1);
        let mut options = &["--replace", "--yes"][..];
        if is_disk_lost {
            std::fs::remove_dir_all(cluster.data(1)).unwrap();
            options = &[];
        }
        cluster.environment = clock(library, days);
        let restored = restore(&backup, &cluster.data(1), options, &cluster.environment);
        assert_eq!(restored.code, 0, "{restored:?}");
        let index = put(cluster.start(1), "key", "restored");
        assert!(index > last + 1_000_000_000, "{days}: {index} after {last}");
        last = index;
    }
}

#[test(slow)]
fn a_recovery_on_a_removed_node_fences_no_member_that_has_missed_the_removal() {
    let mut cluster = Cluster::new(&["sqlite"; 4]).started();
    for id in cluster.ids() {
        cluster.cluster_id(id);
    }
    cluster.stop(2);
    let removed = ctl_at(cluster.address(1), &["members", "remove", "4"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    put(cluster.address(1), "key", "kept");
    for id in [4, 1, 3] {
        cluster.stop(id);
    }
    new_cluster(&cluster, 4);
    cluster.start(4);
    // Alone, node 2 cannot know of the removal.
    cluster.start(2);
    assert_replaced(&cluster, 2, &cluster.cluster_id(4));
    cluster.stop(2);
    for id in [2, 1] {
        cluster.start(id);
    }
    assert_eq!(value(cluster.address(2), "key").as_deref(), Some("kept"));
    cluster.stop(2);
    put(cluster.start(2), "key", "written by a quorum with node 2");
}

#[test(slow)]
fn an_older_copy_of_a_member_is_refused_at_any_path_even_if_no_peer_could_tell() {
    let (mut cluster, dir, _) = three_nodes();
    let copy = |from: &Path, to: &Path| {
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status();
        assert!(copied.unwrap().success());
    };
    cluster.stop(3);
    put(cluster.address(1), "key", "before the snapshot");
    cluster.pause(2);
    copy(&cluster.data(2), &cluster.dir.join("snapshot"));
    cluster.resume(2);
    put(cluster.address(1), "key", "acknowledged");
    for id in [2, 1] {
        cluster.kill(id);
    }
    let config = cluster.configure(2, &cluster.members());
    let elsewhere = common::node::node_on(&cluster.dir.join("snapshot")).config(&config);
    let (name, secret) = &cluster.environment[0];
    let refused = elsewhere.env(name, secret).dry_run();
    assert!(
        refused.code == 65 && format!("{refused:?}").contains("older copy"),
        "{refused:?}"
    );

    std::fs::rename(cluster.data(2), cluster.dir.join("newest")).unwrap();
    copy(&cluster.dir.join("snapshot"), &cluster.data(2));
    cluster.launch(2, &cluster.members()).start().end().with(65);
    assert!(cluster.logged(2, "is an older copy") > 0);

    // The newest data may be copied to another disk and back.
    std::fs::remove_dir_all(cluster.data(2)).unwrap();
    copy(&cluster.dir.join("newest"), &dir.join("moved"));
    copy(&dir.join("moved"), &cluster.data(2));
    for id in [2, 3] {
        cluster.start(id);
    }
    assert_eq!(
        value(cluster.address(3), "key").as_deref(),
        Some("acknowledged")
    );
}
