//! The result of a command is true of all members, and of all endpoints that were named.

use std::process::{Command, Stdio};

use common::client::{put, value};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::listing;
use common::node::reserved_address;
use common::paths::ctl_program;

use super::retry::{run_rolling, until_printed};
use super::{ctl, offline, printed, ready_cluster, text};

#[test(slow)]
fn endpoints_of_different_clusters_are_an_error_for_every_command() {
    // Both nodes have the id 1.
    let clusters = [(); 2].map(|()| Cluster::all(&["sqlite"]));
    let [one, other] = clusters.each_ref().map(|cluster| {
        cluster.cluster_id(1);
        format!("--endpoint=http://{}", cluster.address(1))
    });
    put(clusters[0].address(1), "key", "kept");
    let dir = scratch();
    let nobody = reserved_address().to_string();
    for command in [
        &["status"][..],
        &["get", "key"],
        &["put", "key", "changed"],
        &["delete", "key"],
        &["list"],
        &["export", "-"],
        &["import", "-"],
        &["members"],
        &["members", "add", "2", &nobody, "--learner"],
        &["members", "remove", "2"],
        &["leader"],
        &["leader", "1"],
        &["checkpoint"],
        &["snapshot"],
        &["digest"],
        &["backup", dir.to_str().unwrap()],
        &["rolling-restart", "--dry-run"],
        &["rolling-migrate", "--dry-run"],
    ] {
        let output = offline(&[&[&*one, &other], command].concat());
        printed(&output, if command == ["status"] { 1 } else { 69 });
        let report = text(&output);
        assert!(report.contains("nodes of different clusters"), "{report}");
    }
    assert_eq!(value(clusters[0].address(1), "key").unwrap(), "kept");
    assert_eq!(listing(&dir), [""; 0]);
}

/// Regression: one node was restarted, and the last line said that all were.
#[test]
fn a_rolling_restart_through_one_endpoint_restarts_all_members() {
    let dir = scratch();
    let file = dir.join("asked");
    let mut cluster = ready_cluster();
    let restart = format!(
        "echo {{url}} > {0}.new && mv {0}.new {0} && while test -e {0}; do sleep 0.05; done",
        file.display()
    );
    let (mut order, output) = run_rolling(&mut cluster, &file, None, |cluster| {
        let mut command = Command::new(ctl_program());
        command.arg(format!("--endpoint=http://{}", cluster.address(1)));
        command.args(["rolling-restart", "--restart", &restart]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    });
    assert!(printed(&output, 0).ends_with("All nodes are restarted\n"));
    order.sort_unstable();
    assert_eq!(order, [1, 2, 3]);
}

#[test(slow)]
fn maintenance_and_comparisons_cover_every_endpoint_or_fail() {
    let cluster = ready_cluster();
    put(cluster.address(1), "key", "value");
    let url = format!("http://{}", reserved_address());
    let down = format!("--endpoint={url}");
    for command in ["checkpoint", "snapshot", "digest"] {
        let report = until_printed(|| ctl(&cluster, &[1, 2, 3], &[command], ""), 0, "");
        assert_eq!(report.matches("http://").count(), 3, "{report}");
        let partly = || ctl(&cluster, &[1, 2, 3], &[&down, command], "");
        until_printed(partly, 69, &url);
    }
}
