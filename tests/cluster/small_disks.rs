//! A cluster whose members compact their data, or fill their disks.

use std::process::Command;

use serde_json::json;

use common::client::{eventually, flush, put, request_with_retry, send_request, until, value};
use common::cluster::Cluster;
use common::disk::is_root;
use common::finished;
use common::node::get;
use common::paths::ctl_program;

const MIB: u64 = 1 << 20;

#[test(slow)]
fn compact_names_what_each_endpoint_gave_back_and_the_members_that_it_left_out() {
    let cluster = Cluster::slow_to_elect(&["sqlite", "redb", "sqlite"]).started();
    let leader = cluster.address(cluster.leader());
    put(leader, "kept", "value");
    put(leader, "large", &"v".repeat(3_000_000));
    // Otherwise the value may never reach the file.
    assert!(value(cluster.address(1), "large").is_some());
    flush(cluster.address(1));
    assert_eq!(
        send_request(leader, "DELETE", "/api/kv/large", None).status,
        200
    );
    let mut compact = Command::new(ctl_program());
    for id in [1, 2] {
        assert_eq!(value(cluster.address(id), "large"), None);
        compact.args(["--endpoint", &format!("http://{}", cluster.address(id))]);
    }
    let run = finished(&compact.arg("compact").output().unwrap());
    assert_eq!(run.code, 0, "{run:?}");
    let lines: Vec<_> = run.out.lines().collect();
    assert!(
        lines[0].starts_with("node 1: from 2.") && lines[0].ends_with(" KiB"),
        "{run:?}"
    );
    assert!(lines[1].starts_with("node 2: from "), "{run:?}");
    assert!(
        lines[2].starts_with("Each member is compacted on its own machine")
            && lines[2].ends_with("node 3"),
        "{run:?}"
    );
    put(leader, "kept", "later");
    for id in cluster.ids() {
        assert_eq!(value(cluster.address(id), "kept").as_deref(), Some("later"));
    }
}

/// The leader has space, and goes on with the third member.
#[test(slow)]
fn a_follower_that_fills_up_falls_behind_and_can_still_stop_and_start() {
    if !is_root("a follower on a small disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], 256 * MIB);
    put(cluster.address(1), "first", "value");
    let follower = cluster.followers()[0];
    let other = cluster.address(cluster.others(follower)[0]);
    assert!(value(cluster.address(follower), "first").is_some());
    cluster.disk(follower).leave_free(14 * MIB);
    let body = json!({ "value": "v".repeat(100_000) });
    for n in 0..150 {
        let write = || send_request(other, "PUT", &format!("/api/kv/{n}"), Some(&body));
        until(write, |response| response.status == 200);
    }
    let health = || get(cluster.address(follower), "/health");
    until(health, |health| {
        health.json()["checks"]["disk"]["status"] == "degraded"
    });
    assert!(cluster.disk(follower).free() >= MIB);
    cluster.stop(follower);
    let address = cluster.start(follower);
    assert_eq!(get(address, "/api/kv/first?consistency=stale").status, 200);
    cluster.disk(follower).free_up();
    until(|| get(address, "/api/kv/149"), |read| read.status == 200);
}

/// Regression: it filled its disk with a part of the snapshot again and again, and called the disk healthy.
#[test(slow)]
fn a_member_without_room_for_a_snapshot_refuses_it_and_gives_both_figures() {
    if !is_root("a follower on a small disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], 512 * MIB);
    put(cluster.address(1), "first", "value");
    cluster
        .environment
        .push(("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned()));
    for id in cluster.ids() {
        cluster.stop(id);
        cluster.start(id);
    }
    let follower = cluster.followers()[0];
    cluster.stop(follower);
    let others = cluster.others(follower);
    let body = json!({ "value": "v".repeat(1_000_000) });
    for n in 0..60 {
        let write = || {
            send_request(
                cluster.address(others[0]),
                "PUT",
                &format!("/api/kv/{n}"),
                Some(&body),
            )
        };
        until(write, |response| response.status == 200);
    }
    for id in others {
        let purge = || send_request(cluster.address(id), "POST", "/admin/snapshot", None);
        until(purge, |response| response.status == 200);
    }
    cluster.disk(follower).leave_free(45 * MIB);
    let address = cluster.start(follower);

    let health = until(
        || get(address, "/health"),
        |health| health.json()["checks"]["disk"]["status"] == "degraded",
    );
    let reason = cluster.status(follower)["disk_full"].to_string();
    for part in ["snapshot does not fit", "MB needed", "MB free"] {
        assert!(reason.contains(part), "{reason}: {}", health.json());
    }
    assert!(cluster.disk(follower).free() >= 30 * MIB);

    cluster.disk(follower).free_up();
    until(
        || get(address, "/api/kv/59?consistency=stale"),
        |read| read.status == 200,
    );
    assert!(cluster.status(follower)["disk_full"].is_null());
}

#[test(slow)]
fn a_cluster_whose_disks_are_full_takes_renewals_and_expires_only_the_other_keys() {
    if !is_root("full disks") {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"; 3], 160 * MIB);
    let node = cluster.address(cluster.followers()[0]);
    let write = |key: &str, value: &str, ttl: Option<u64>| {
        let body = json!({ "value": value, "ttl": ttl });
        request_with_retry(node, "PUT", &format!("/api/kv/{key}"), Some(&body)).status
    };
    let long = "v".repeat(1000);
    assert_eq!(write("renewed", &long, Some(3600)), 200);
    assert_eq!(write("abandoned", "v", Some(3600)), 200);
    put(node, "permanent", "v");
    for id in cluster.ids() {
        cluster.disk(id).leave_free(9 * MIB);
    }
    eventually("a refusal", || write("permanent", "v", None) == 507);
    assert_eq!(write("abandoned", "short", Some(1)), 200);
    eventually("the expiry", || {
        assert_eq!(write("renewed", &long, Some(3600)), 200);
        value(node, "abandoned").is_none()
    });
    for (key, value, ttl) in [
        ("new", "v", Some(60)),
        ("permanent", "v", Some(60)),
        ("renewed", "v", None),
        ("renewed", &long.repeat(2), Some(60)),
    ] {
        assert_eq!(write(key, value, ttl), 507, "{key}");
    }
}
