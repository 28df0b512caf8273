//! The container image, with real Podman and Docker Compose. The commands of
//! docs/operate/without-systemd.md run as they stand; `image.sh` gives them an engine of their own.

use std::collections::BTreeMap;
use std::process::Command;

use common::manual::steps;
use common::needs::skip_until_release;
use common::recorded::Installation;

use super::artifacts::target;

const PAGE: &str = include_str!("../../docs/operate/without-systemd.md");

/// The commands of the section with this heading.
fn section(heading: &str) -> String {
    steps(PAGE, heading).join("\n")
}

/// Runs `script` in the directory of a recorded legacy installation, and returns that. `None` without the tools.
fn run(script: &str) -> Option<Installation> {
    let tools = target().join("image-tools");
    if !tools.join("base.tar").exists() {
        skip_until_release("podman, Compose and a base image");
        return None;
    }
    if !common::disk::is_root("containers") || !common::has(&["curl", "ip", "openssl"]) {
        return None;
    }
    let installation = Installation::unpack("restarted");
    let status = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/packages/image.sh"
    ))
    .arg(script)
    .env("CARGO_TARGET_DIR", target())
    .current_dir(&*installation.dir)
    .status();
    assert!(status.unwrap().success());
    Some(installation)
}

#[test]
fn a_legacy_volume_is_migrated_and_serves_every_key() {
    let migrate = section("Migrating a legacy volume");
    let Some(installation) = run(&format!(
        "chown -R 1234:1234 data
         {migrate}
         docker logs aspen 2>&1 | grep Migrated
         docker exec aspen aspenctl export - >served.jsonl"
    )) else {
        return;
    };
    let mut rows = BTreeMap::new();
    let served = std::fs::read_to_string(installation.dir.join("served.jsonl")).unwrap();
    for line in served.lines() {
        let row: BTreeMap<String, String> = serde_json::from_str(line).unwrap();
        rows.insert(row["key"].clone(), row["value"].clone());
    }
    assert_eq!(rows, installation.expected());
}

#[test]
fn one_node_gets_its_backup_back_after_the_loss_of_its_volume() {
    let start = section("One node");
    let backup = section("Backing up").replace("docker compose exec -T node1", "docker exec aspen");
    let restore = section("Restoring one node");
    run(&format!(
        r#"exits_with 78 docker run --rm localhost/aspen
           {start}
           test "$(docker exec aspen sh -c 'cat /proc/1/comm; id -u')" = $'aspen-node\n10001'
           docker healthcheck run aspen
           {backup}
           docker stop aspen
           test "$(docker wait aspen)" = 0
           rm -r "$(docker volume inspect -f '{{{{.Mountpoint}}}}' aspen-data)"/*
           docker start aspen
           test "$(docker wait aspen)" = 65
           {restore}
           until docker exec aspen aspenctl health; do sleep 1; done
           test "$(docker exec aspen aspenctl get greeting)" = hello"#
    ));
}

#[test]
fn the_cluster_of_the_compose_file_outlasts_lost_volumes() {
    let start = section("A cluster of three");
    let backup = section("Backing up");
    let restore = section("Restoring the cluster");
    let replace = section("Replacing a member that has lost its volume");
    run(&format!(
        r#"all_have() {{
             for node in node1 node2 node3; do
               until docker compose exec $node aspenctl status; do sleep 1; done
               test "$(docker compose exec $node aspenctl get greeting)" = "$1"
             done
           }}
           {start}
           all_have hello
           {backup}
           docker compose exec node2 aspenctl put greeting lost
           {restore}
           all_have hello
           docker compose exec node3 aspenctl put greeting kept
           {replace}
           all_have kept

           # Two empty nodes form no cluster, and the survivor has the data.
           docker compose down
           docker volume rm aspen_data1 aspen_data3
           docker compose up -d node1 node3
           for node in node1 node3; do
             until {{ docker compose exec $node aspenctl status || :; }} | grep 'waits to be added'; do sleep 1; done
           done
           docker compose down
           docker compose run --rm node2 aspenctl new-cluster --data-dir /data --yes
           docker compose up -d
           for id in 1 3; do
             until docker compose exec node2 aspenctl members add $id node$id:7000; do sleep 1; done
           done
           all_have kept"#
    ));
}
