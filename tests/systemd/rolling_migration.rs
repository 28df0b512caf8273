//! The three nodes of a legacy cluster, each under a systemd of its own, moved to
//! SQLite by the guide's two strategies, and one of them back.

use std::process::Command;

use common::client::{send_request, until};
use common::paths::ctl_program;
use common::read::{Table, rows_sha256};
use common::retrying::{Retrying, clients, pairs, while_counting};
use common::rig::cluster::{Cluster, IDS, LEADER, api};
use common::rig::{Network, exec_prefix};
use common::{finished, fixture};
use serde_json::json;

/// Retries, because a disk that stalls for a second makes a node unhealthy for a moment.
fn assert_healthy(id: u64, storage: &str) {
    let response = until(
        || send_request(api(id), "GET", "/health", None),
        |response| response.status == 200,
    );
    let health = response.json();
    assert_eq!(
        (&health["status"], &health["storage"]),
        (&"healthy".into(), &storage.into()),
        "node {id}: {response:?}"
    );
}

/// The node has its data in SQLite, its old data as a backup, and says so everywhere.
fn assert_migrated(cluster: &Cluster, id: u64) {
    assert_healthy(id, "sqlite");
    let node = &cluster[id];
    // The redb backend upgraded the legacy file to format 3, and kept a backup too.
    // `raft-log.journal` appears only after some writes, so it is ignored.
    let names =
        "ls /var/lib/aspen | sed -E 's/[0-9]{8}-[0-9]{6}$/TIME/; /^raft-log.journal$/d' | uniq";
    let names = node.ok(names);
    let kept = [
        "aspen.lock",
        "migrations.jsonl",
        "raft-log.redb",
        "raft-log.redb.backup-TIME",
        "state-machine.db",
        "state-machine.db-shm",
        "state-machine.db-wal",
        "state-machine.db.applied",
        "state-machine.redb.backup-TIME",
    ];
    assert_eq!(names.lines().collect::<Vec<_>>(), kept, "node {id}");
    let config = node.ok("cat /etc/aspen/config.toml");
    assert!(config.starts_with("# Kept by hand."), "{config}");
    for line in [
        "storage_backend = \"sqlite\"  # the old one",
        "[cluster.migrated]",
    ] {
        assert_eq!(config.matches(line).count(), 1, "{config}");
    }
    assert_eq!(cluster.status(id)["migration"]["to"], "sqlite");
}

/// Asserts that every node has all acknowledged writes, and that all digests are equal.
fn assert_equal(cluster: &Cluster, clients: &[Retrying]) {
    for id in IDS {
        cluster.wait_until_caught_up(id);
    }
    let digest = |id| send_request(api(id), "GET", "/admin/digest", None);
    // The last commit may not have reached all nodes yet.
    until(
        || digest(1),
        |first| {
            [2, 3]
                .map(digest)
                .iter()
                .all(|other| other.json() == first.json())
        },
    );
    for client in clients {
        assert!(client.count() > 0);
        for id in IDS {
            client.check(api(id));
        }
    }
}

/// The rows of the legacy cluster are all there, as its leader had them.
fn assert_legacy_rows() {
    let rows = pairs(api(1), "").into_iter();
    let rows = rows.filter(|(key, _)| !key.starts_with("client-"));
    let rows: Table = rows
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let leader = fixture::one("golden", LEADER);
    assert_eq!(rows.len() as u64, leader.state().rows);
    assert_eq!(rows_sha256(&rows), leader.state().rows_sha256);
}

#[test]
fn no_client_notices_a_rolling_migration_with_a_rollback_of_one_node() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        cluster.systemctl_all("start");
        let leader = cluster.leader(1);
        for id in IDS {
            cluster.wait_until_caught_up(id);
            assert_healthy(id, "redb");
        }
        let mut clients = clients(6, &IDS.map(api));
        while_counting(&mut clients, || {
            let mut order = IDS.to_vec();
            order.sort_by_key(|id| *id == leader);
            for id in order {
                // Another node may have been elected meanwhile, and may hand over to this one.
                if id == leader {
                    assert!(
                        (0..20).any(|_| transfer_leadership(json!({})) != id),
                        "{id} leads on"
                    );
                }
                cluster.configure_sqlite(id);
                cluster.systemctl("restart", id);
                cluster.wait_until_caught_up(id);
                assert_migrated(&cluster, id);
            }
            roll_back(&cluster, leader);
            // Migrate again, this time as the leader of a mixed cluster and without a handover
            // first.
            assert_eq!(transfer_leadership(json!({ "id": leader })), leader);
            cluster.configure_sqlite(leader);
            cluster.systemctl("restart", leader);
            cluster.wait_until_caught_up(leader);
            assert_migrated(&cluster, leader);
        });
        // Every node was gone for a while.
        assert!(clients.iter().any(|client| client.retried > 0));
        assert_equal(&cluster, &clients);
        assert_legacy_rows();
    });
}

/// The same procedure with `aspenctl rolling-restart`. It follows the nodes' status, and stops if a
/// restart would make the cluster unavailable.
#[test]
fn a_cluster_is_migrated_by_the_script_that_restarts_it_and_no_client_notices() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        cluster.systemctl_all("start");
        for id in IDS {
            cluster.wait_until_caught_up(id);
        }
        let leader = cluster.leader(1);
        let script = |restart: &str| {
            let nodes = IDS.map(|id| format!("--endpoint=http://{}", api(id)));
            let mut command = Command::new(ctl_program());
            command.args(nodes).arg("rolling-restart");
            as_admin(command.args(["--timeout", "60", "--restart", restart]))
        };
        // In the place of ssh: a node at 10.0.0.N is on the machine node-N.
        cluster.install_migrate_command();
        let restart = format!(
            "host={{host}}; {} node-${{host##*.}} migrate",
            exec_prefix()
        );
        let mut clients = clients(6, &IDS.map(api));
        while_counting(&mut clients, || {
            let run = script(&restart);
            assert_eq!(run.code, 0, "{run:?}");
            assert!(run.out.ends_with("All nodes are restarted\n"), "{run:?}");
            // Each leader hands over before its restart, whichever node was elected meanwhile.
            let leaders = run.out.matches("(leader)\n").count();
            let handed_over = run.out.matches("leadership handed over").count();
            assert_eq!(handed_over, leaders, "{run:?}");
        });
        for id in IDS {
            assert_migrated(&cluster, id);
        }
        assert_equal(&cluster, &clients);
        assert_legacy_rows();

        let down = if leader == 1 { 2 } else { 1 };
        cluster.systemctl("stop", down);
        let run = script("echo not reached");
        assert_eq!(run.code, 69, "{run:?}");
        assert!(!run.out.contains("not reached\n"), "{run:?}");
    });
}

/// Runs `aspenctl` with the cluster's admin token.
fn as_admin(command: &mut Command) -> common::Run {
    let dir = common::fixture::scratch();
    std::fs::write(dir.join("token"), common::client::REMOTE_TOKEN).unwrap();
    command.arg("--token-file").arg(dir.join("token"));
    finished(&command.output().unwrap())
}

/// The guide's step that triggers a leader election. Returns the new leader. On a busy machine
/// another node may be elected first, and the request is then retried.
fn transfer_leadership(body: serde_json::Value) -> u64 {
    let response = until(
        || send_request(api(1), "POST", "/admin/leader", Some(&body)),
        |response| response.status != 503,
    );
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["leader"].as_u64().unwrap()
}

/// The guide's rollback, to the backup that the configuration names.
fn roll_back(cluster: &Cluster, id: u64) {
    let node = &cluster[id];
    cluster.systemctl("stop", id);
    node.ok(r#"cd /var/lib/aspen
           rm -f state-machine.db; rm -f state-machine.db-wal; rm -f state-machine.db-shm
           cp "$(sed -n 's/^backup = "\(.*\)"/\1/p' /etc/aspen/config.toml)" state-machine.redb"#);
    cluster.configure_redb(id);
    cluster.systemctl("start", id);
    assert_healthy(id, "redb");
    cluster.wait_until_caught_up(id);
}

#[test]
fn a_cluster_is_shut_down_and_migrated_by_hand_all_at_once_and_started_again() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        // The data is still as the legacy release left it.
        let outputs = cluster.on_all(
            "cd /var/lib/aspen
             aspen-migrate --source state-machine.redb --target state-machine.db --verify",
        );
        for output in outputs {
            assert!(output.contains("Verification passed!"), "{output}");
        }
        for id in IDS {
            cluster.configure_sqlite(id);
        }
        cluster.systemctl_all("start");
        for id in IDS {
            assert_healthy(id, "sqlite");
            cluster.wait_until_caught_up(id);
        }
        let mut clients = clients(3, &IDS.map(api));
        for client in &mut clients {
            client.increment();
        }
        assert_equal(&cluster, &clients);
        assert_legacy_rows();
        for id in IDS {
            assert_migrated(&cluster, id);
        }
    });
}

#[test]
fn a_rolling_migration_waits_for_the_switch_of_each_live_node() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        cluster.systemctl_all("start");
        IDS.into_iter()
            .for_each(|id| cluster.wait_until_caught_up(id));
        cluster.install_migrate_command();
        cluster.on_all("printf '%s\\n' ASPEN_MIGRATION__MODE=live ASPEN_TEST_SLOW_MS_PER_STEP=150 >/etc/default/aspen-node");
        let restart = format!(
            "host={{host}}; {} node-${{host##*.}} migrate",
            exec_prefix()
        );
        let mut command = Command::new(ctl_program());
        command.args(IDS.map(|id| format!("--endpoint=http://{}", api(id))));
        let run = as_admin(command.args(["rolling-migrate", "--restart", &restart]));
        assert_eq!(run.code, 0, "{run:?}");
        IDS.into_iter().for_each(|id| assert_migrated(&cluster, id));
        assert_legacy_rows();
    });
}
