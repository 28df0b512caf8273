//! Members that differ in their settings are noticed, and a member says what it waits for.

use std::process::Output;

use common::client::{eventually, put};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{node_on, request};

use super::retry::until_printed;
use super::{ctl, offline, printed, text};

const ADMIN_TOKEN: &str = "admin-0123456789abcdef0123456789abcdef";
const APP_TOKEN: &str = "app-0123456789abcdef0123456789abcdef";

fn admin_and_app() -> String {
    format!(
        "admin_token = \"{ADMIN_TOKEN}\"\n[http.clients.app]\ntoken = \"{APP_TOKEN}\"\nwrite = [\"\"]\n"
    )
}

fn ctl_as(token: &str, cluster: &Cluster, ids: &[u64], arguments: &[&str]) -> Output {
    let dir = scratch();
    let file = dir.join("token");
    std::fs::write(&file, token).unwrap();
    let option = ["--token-file", file.to_str().unwrap()];
    ctl(cluster, ids, &[&option, arguments].concat(), "")
}

/// Has node `id` reload with these lines in `[http]`.
fn reload_with(cluster: &mut Cluster, id: u64, http: String) {
    let reloads = cluster.logged(id, "Reloaded: ");
    cluster.settings[1] = http;
    cluster.configure(id, &cluster.members());
    cluster.reload(id);
    eventually("a reload", || cluster.logged(id, "Reloaded: ") > reloads);
}

#[test(slow)]
fn a_new_member_without_tokens_is_named_by_the_command_the_status_the_log_and_a_metric() {
    let mut cluster = Cluster::new(&["sqlite"; 2]);
    cluster.settings[1] = admin_and_app();
    let mut first = cluster.launch(1, &cluster.members()[..1]).start();
    let address = first.ready();
    cluster.settings = ["join = true\n".to_owned(), String::new()];
    let mut second = cluster.launch(2, &[]).start();
    assert!(second.wait_for_notification("STATUS=Waiting to be added: aspenctl members add 2 "));
    let endpoint = format!("--endpoint=http://{address}");
    let run = |arguments: &[&str]| {
        ctl_as(
            ADMIN_TOKEN,
            &cluster,
            &[],
            &[&[&*endpoint], arguments].concat(),
        )
    };

    let warning = "2 protects less than other members: it needs no token, neither for keys nor";
    let added = run(&["members", "add", "2", &cluster.peer_address(2)]);
    printed(&added, 0);
    assert!(text(&added).contains(warning), "{}", text(&added));
    assert!(second.wait_for_notification("STATUS=Ready: "));
    until_printed(|| run(&["status"]), 1, &format!("! node {warning}"));
    for id in [1, 2] {
        eventually("a warning", || cluster.logged(id, warning) > 0);
    }
    let bearer = format!("Bearer {ADMIN_TOKEN}");
    let metrics = || request(address, "GET", "/metrics", &[("Authorization", &bearer)]).body;
    let series = "aspen_raft_member_settings_differ{member=\"2\"} 1";
    eventually("the metric", || metrics().contains(series));

    cluster.settings[1] = admin_and_app();
    cluster.configure(2, &[]);
    second.signal(nix::sys::signal::Signal::SIGHUP);
    eventually("a reload", || cluster.logged(2, "Reloaded: ") > 0);
    // At once, and not only after the members' next comparison.
    let status = [&*endpoint, "status"];
    printed(&ctl_as(ADMIN_TOKEN, &cluster, &[], &status), 0);
}

#[test(slow)]
fn a_member_that_lacks_a_client_or_has_another_token_is_named_and_the_next_node_is_asked() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[1] = admin_and_app();
    let mut cluster = cluster.started();
    until_printed(|| ctl_as(ADMIN_TOKEN, &cluster, &[2], &["status"]), 0, "");

    reload_with(&mut cluster, 1, admin_and_app().replace("admin-", "other-"));
    let refuses = "! node 1 refuses a token that other members accept";
    until_printed(
        || ctl_as(ADMIN_TOKEN, &cluster, &[2], &["status"]),
        1,
        refuses,
    );

    let other_client = admin_and_app().replace("app", "web");
    reload_with(&mut cluster, 1, other_client);
    let lacks = "! node 1 differs from other members: it lacks http.clients.app\n";
    let report = until_printed(
        || ctl_as(ADMIN_TOKEN, &cluster, &[2], &["status"]),
        1,
        lacks,
    );
    assert_eq!(report.matches(lacks).count(), 1, "{report}");

    let stopped = format!("--endpoint=http://{}", cluster.address(2));
    cluster.stop(2);
    let app = |ids: &[u64], arguments: &[&str]| {
        ctl_as(
            APP_TOKEN,
            &cluster,
            ids,
            &[&[&*stopped], arguments].concat(),
        )
    };
    printed(&app(&[1, 3], &["put", "key", "value"]), 0);
    assert_eq!(printed(&app(&[1, 3], &["get", "key"]), 0), "value\n");
    printed(&app(&[1, 3], &["lock", "job", "--", "true"]), 0);
    printed(&app(&[1], &["get", "key"]), 77);
}

#[test(slow)]
fn a_member_with_a_revoked_token_is_named_and_once_removed_is_not_added_again() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[1] = admin_and_app();
    let mut cluster = cluster.started();
    let rotated = admin_and_app().replace("app-", "new-");
    for id in [1, 2] {
        reload_with(&mut cluster, id, rotated.clone());
    }
    let run = |cluster: &Cluster, arguments: &[&str]| ctl_as(ADMIN_TOKEN, cluster, &[1], arguments);
    let named = "! node 3 differs from other members: it has another token for http.clients.app";
    until_printed(|| run(&cluster, &["status"]), 1, named);

    printed(&run(&cluster, &["members", "remove", "3"]), 0);
    eventually("the removal", || {
        !text(&run(&cluster, &["status"])).contains("node 3")
    });
    let add = ["members", "add", "3", &cluster.peer_address(3)];
    let refusal = text(&run(&cluster, &add));
    assert!(refusal.contains("node 3 has other tokens"), "{refusal}");
    assert!(!printed(&run(&cluster, &["members"]), 0).contains(add[3]));

    reload_with(&mut cluster, 3, rotated);
    printed(&run(&cluster, &add), 0);
    until_printed(|| run(&cluster, &["status"]), 0, "");
}

#[test(slow)]
fn a_member_that_one_other_cannot_reach_is_named() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    until_printed(|| ctl(&cluster, &[1], &["status"], ""), 0, "");
    cluster.stop(3);
    let mut members = cluster.members();
    members[1] = common::node::reserved_address().to_string();
    let mut third = cluster.launch(3, &members).start();
    third.ready();
    let named = format!(
        "! node 2 runs, but node 3 cannot reach it at {}",
        members[1]
    );
    until_printed(|| ctl(&cluster, &[1], &["status"], ""), 1, &named);
}

#[test]
fn a_member_without_a_leader_tells_the_service_manager_what_it_waits_for() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.start(1);
    assert!(cluster.wait_for_notification(1, "STATUS=Waiting for nodes 2, 3: a new cluster"));
    cluster.start(2);
    cluster.start(3);
    assert!(cluster.wait_for_notification(1, "STATUS=Ready: sqlite"));
    cluster.leader();
    cluster.kill(2);
    cluster.kill(3);
    let waits = "STATUS=Waiting for a leader: 2 of the voters 1, 2, 3 must run";
    assert!(cluster.wait_for_notification(1, waits));
}

#[test]
fn a_node_that_starts_empty_beside_signs_of_data_says_so_until_it_has_a_key() {
    let root = scratch();
    let mut old = node_on(&root.join("data.old")).start();
    put(old.ready(), "key", "value");
    old.stop().with(0);
    let mut node = node_on(&root.join("data")).start();
    let address = node.ready();
    assert!(node.wait_for_notification("STATUS=Empty, although data was found in "));
    let status = || offline(&[&format!("--endpoint=http://{address}"), "status"]);
    let report = printed(&status(), 1);
    assert!(report.contains("! node 1 has started empty"), "{report}");
    assert!(report.contains("data.old"), "{report}");
    put(address, "key", "value");
    printed(&status(), 0);
    assert!(node.wait_for_notification("STATUS=Ready: sqlite"));
}
