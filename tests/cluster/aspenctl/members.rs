//! What `aspenctl` reports about the members, for any endpoint and any token.

use common::client::{put, send_request, until, value};
use common::cluster::Cluster;
use common::fixture::scratch;

use super::retry::until_printed;
use super::{ctl, printed, ready_cluster, start_ready, text};

#[test(slow)]
fn one_endpoint_is_enough_to_see_and_to_compare_all_members() {
    let mut cluster = ready_cluster();
    put(cluster.address(1), "key", "value");
    let all = until_printed(|| ctl(&cluster, &[1], &["status"], ""), 0, "");
    assert_eq!(all.matches("sqlite").count(), 3, "{all}");
    let compared = until_printed(|| ctl(&cluster, &[1], &["digest"], ""), 0, "");
    assert_eq!(compared.matches("http://").count(), 3, "{compared}");
    let down = cluster.others(cluster.leader())[0];
    cluster.kill(down);
    // Two equal digests are not enough while the third member is missing.
    for endpoints in [&cluster.ids()[..], &cluster.ids()[..1]] {
        let reason = format!("node {down} does not: http://");
        let digest = || ctl(&cluster, endpoints, &["digest"], "");
        assert_eq!(until_printed(digest, 69, &reason), "");
    }
}

#[test(slow)]
fn a_removed_node_as_the_first_endpoint_is_not_mistaken_for_the_cluster() {
    let cluster = ready_cluster();
    let removed = cluster.followers()[0];
    let left = cluster.others(removed);
    let remove = ["members", "remove", &removed.to_string()];
    printed(&ctl(&cluster, &left, &remove, ""), 0);
    let endpoints = [&[removed], &left[..]].concat();
    // The other nodes have no problem, so this is the only line with `!`.
    let only = format!("! node {removed} was removed: stop it, and leave it out of --endpoint");
    let status = || {
        let mut status = ctl(&cluster, &endpoints, &["status"], "");
        let problems = text(&status)
            .lines()
            .filter(|line| line.starts_with('!'))
            .count();
        status
            .stdout
            .extend(format!("\n{problems} problems").bytes());
        status
    };
    let report = until_printed(status, 1, "\n1 problems");
    assert!(report.lines().any(|line| line == only), "{report}");
    let compared = until_printed(|| ctl(&cluster, &endpoints, &["digest"], ""), 0, "");
    assert_eq!(compared.matches("http://").count(), 2, "{compared}");

    // The removed node's data is stale. Its backup must not replace good backups.
    put(cluster.address(left[0]), "later", "value");
    let dir = scratch();
    let backup = ["backup", dir.to_str().unwrap(), "--keep", "1"];
    printed(&ctl(&cluster, &[removed], &backup, ""), 75);
    assert!(printed(&ctl(&cluster, &endpoints, &backup, ""), 0).contains(": 1 key, verified"));
}

#[test(slow)]
fn without_a_majority_stale_reads_work_and_the_status_names_the_recovery() {
    let mut cluster = ready_cluster();
    let left = cluster.leader();
    put(cluster.address(left), "key", "value");
    // It may have been deposed, and a follower confirms a write before it applies it.
    assert!(value(cluster.address(left), "key").is_some());
    for id in cluster.others(left) {
        cluster.kill(id);
    }
    let address = cluster.address(left);
    until(
        || send_request(address, "GET", "/status", None),
        |response| response.json()["leader"].is_null(),
    );
    let members = send_request(address, "GET", "/admin/members", None).json();
    assert!(members["leader"].is_null(), "{members}");
    let ctl = |arguments: &[&str]| ctl(&cluster, &[left], arguments, "");
    assert_eq!(printed(&ctl(&["leader"]), 1), "no node leads\n");
    let status = printed(&ctl(&["status"]), 1);
    let longest = format!(
        "the most up-to-date log among the members that answer is that of node {left}, up to entry "
    );
    assert!(status.contains("! no node leads"), "{status}");
    assert!(status.contains(&longest), "{status}");
    assert_eq!(printed(&ctl(&["get", "key", "--stale"]), 0), "value\n");
    assert_eq!(printed(&ctl(&["list", "--stale"]), 0), "key\tvalue\n");
    let exported = "{\"key\":\"key\",\"value\":\"value\"}\n";
    assert_eq!(printed(&ctl(&["export", "-", "--stale"]), 0), exported);

    let (_, command) = status.split_once("run: aspenctl ").expect(&status);
    let mut words = Vec::from_iter(command.lines().next().unwrap().split(' '));
    words.push("--yes");
    cluster.stop(left);
    assert_eq!(common::ctl(&words).code, 0);
    assert!(value(cluster.start(left), "key").is_some());
    assert_eq!(
        cluster.status(left)["members"][0]["address"],
        cluster.peer_address(left)
    );
}

#[test(slow)]
fn the_ordinary_token_is_enough_for_the_status_and_a_missing_one_is_asked_for() {
    let dir = scratch();
    let token = dir.join("token");
    std::fs::write(&token, "the-token-of-clients\n").unwrap();
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.environment = vec![
        ("ASPEN_HTTP__TOKEN", "the-token-of-clients".to_owned()),
        ("ASPEN_HTTP__ADMIN_TOKEN", "the-token-of-admins".to_owned()),
    ];
    let cluster = start_ready(cluster);
    let token = format!("--token-file={}", token.display());
    for endpoints in [&[1][..], &[1, 2, 3]] {
        let status = until_printed(|| ctl(&cluster, endpoints, &[&token, "status"], ""), 0, "");
        assert_eq!(status.matches(" leader ").count(), 1, "{status}");
        let leader = printed(&ctl(&cluster, endpoints, &[&token, "leader"], ""), 0);
        assert!(["1\n", "2\n", "3\n"].contains(&&*leader), "{leader}");
        let refused = ctl(&cluster, endpoints, &["status"], "");
        assert_eq!(printed(&refused, 77), "");
        assert!(text(&refused).contains("--token-file"), "{refused:?}");
    }
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_migrating_node_is_reported_as_migrating_and_not_as_down() {
    let mut cluster = start_ready(Cluster::legacy("redb"));
    let one = cluster.followers()[0];
    cluster.stop(one);
    cluster.set_backend(one, "sqlite");
    let launch = cluster.launch(one, &cluster.members());
    let mut node = launch.env("ASPEN_TEST_SLOW_MS_PER_STEP", "1000").start();
    assert!(node.wait_for_notification(": copy"));
    let migrates = format!("! node {one} does not serve: the node is migrating its data (");
    let status = || ctl(&cluster, &cluster.ids()[..1], &["status"], "");
    until_printed(status, 1, &migrates);
    // Stop early: the migration would take a minute.
    node.stop().with(0);
}
