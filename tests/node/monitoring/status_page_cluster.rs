//! What the status page shows about problems, in a real browser: which members are up, what an
//! excluded node needs, how many requests fail, and how old the last backup is.

use std::net::SocketAddr;

use serde_json::json;

use crate::node::monitoring::status_page::take_screenshots;
use common::browser::Browser;
use common::client::{put, send_request, until, value};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{get, node_on, reserved_address};

/// Three nodes that all take part.
fn start_ready(cluster: Cluster) -> Cluster {
    let cluster = cluster.started();
    for id in 1..=3 {
        let address = cluster.address(id);
        until(
            || send_request(address, "GET", "/readyz?restart", None),
            |response| response.status == 200,
        );
    }
    cluster
}

fn open(browser: &mut Browser, address: SocketAddr) {
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{address}/"));
}

/// Waits until the page says this of a member in the column `Up`.
fn wait_for_member_state(browser: &mut Browser, id: u64, word: &str) {
    let rows = "[...document.querySelectorAll('#members tbody tr')]";
    let is_member = format!("row.cells[0].innerText.startsWith('node {id}')");
    let says = format!("row.cells[1].innerText.includes('{word}')");
    browser.until(&format!("{rows}.some(row => {is_member} && {says})"));
}

#[test(slow)]
fn the_page_shows_each_member_as_up_as_absent_or_as_never_reached_by_this_leader() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let mut cluster = start_ready(Cluster::slow_to_elect(&["sqlite"; 3]));
    let leader = cluster.leader();
    let [down, successor] = cluster.others(leader)[..] else {
        panic!("{:?}", cluster.ids());
    };
    open(&mut browser, cluster.address(leader));
    for id in 1..=3 {
        wait_for_member_state(&mut browser, id, "up");
    }
    cluster.kill(down);
    wait_for_member_state(&mut browser, down, "absent for ");
    wait_for_member_state(&mut browser, successor, "up");
    take_screenshots(&mut browser, "unreachable");
    // The next leader has never heard of the one that is gone.
    let body = json!({ "id": successor });
    until(
        || {
            send_request(
                cluster.address(leader),
                "POST",
                "/admin/leader",
                Some(&body),
            )
        },
        |response| response.status == 200,
    );
    open(&mut browser, cluster.address(successor));
    wait_for_member_state(&mut browser, down, "not heard by this leader");
    browser.assert_no_errors();
}

/// Regression: the page showed the member as unreachable, and advised to check it.
#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn the_others_show_a_migrating_member_with_its_remaining_time() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let mut cluster = start_ready(Cluster::legacy("redb"));
    let one = cluster.followers()[0];
    cluster.stop(one);
    cluster.set_backend(one, "sqlite");
    let launch = cluster.launch(one, &cluster.members());
    // It is stopped before it is done.
    let mut node = launch.env("ASPEN_TEST_SLOW_MS_PER_STEP", "5000").start();
    assert!(node.wait_for_notification(": copy"));
    for id in cluster.ids() {
        open(&mut browser, cluster.address(id));
        wait_for_member_state(&mut browser, one, "migrating");
        wait_for_member_state(&mut browser, one, " left");
        browser.wait_for_text(&["migrates its data, and comes back by itself"]);
    }
    take_screenshots(&mut browser, "member-migrates");
    browser.assert_no_errors();
    node.stop().with(0);
}

#[test(slow)]
fn the_page_of_a_removed_member_explains_how_to_stop_it_and_how_to_add_it_again() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let mut cluster = start_ready(Cluster::slow_to_elect(&["sqlite"; 3]));
    let one = cluster.followers()[0];
    let other = cluster.address(cluster.others(one)[0]);
    until(
        || send_request(other, "DELETE", &format!("/admin/members/{one}"), None),
        // If the response to the first try was lost, there is no such member any more.
        |response| [200, 404].contains(&response.status),
    );
    open(&mut browser, cluster.address(one));
    let add = format!("aspenctl members add {one} HOST:PORT");
    browser.wait_for_text(&["was removed from its cluster", "systemctl disable", &add]);
    assert!(cluster.wait_for_notification(one, "STATUS=Not a member"));
    // A reload ends with the node's current status, not with the one from its start.
    cluster.reload(one);
    assert!(cluster.wait_for_notification(one, "READY=1\nSTATUS=Not a member"));
    take_screenshots(&mut browser, "removed");
    browser.assert_no_errors();
}

#[test(slow)]
fn the_page_of_a_member_that_lost_its_data_explains_why_it_is_fenced() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let mut cluster = start_ready(Cluster::slow_to_elect(&["sqlite"; 3]));
    put(cluster.address(1), "key", "value");
    let one = cluster.followers()[0];
    assert_eq!(value(cluster.address(one), "key").as_deref(), Some("value"));
    cluster.kill(one);
    std::fs::remove_dir_all(cluster.data(one)).unwrap();
    let address = cluster.start(one);
    open(&mut browser, address);
    browser.wait_for_text(&[
        "This node takes no part: ",
        common::manual::replacing_a_member(),
    ]);
    // The pages of the others send the operator to `systemctl status`, which said "Ready".
    assert!(cluster.wait_for_notification(one, "STATUS=Barred from its cluster: "));
    take_screenshots(&mut browser, "barred");
    browser.assert_no_errors();
}

#[test(slow)]
fn failed_requests_are_shown_as_a_share_of_all() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    // It waits to be added, and takes no write before.
    let node = node_on(&dir).env("ASPEN_CLUSTER__JOIN", "true");
    let node = node.env("ASPEN_CLUSTER__PEER_LISTEN", reserved_address().to_string());
    let mut node = node.start();
    let address = node.ready();
    open(&mut browser, address);
    browser.wait_for_text(&["Error rate, last 5 min", "no reads or writes"]);
    let body = json!({ "value": "v" });
    for _ in 0..6 {
        let refused = send_request(address, "PUT", "/api/kv/key", Some(&body));
        assert_eq!(refused.status, 503, "{refused:?}");
    }
    let requests = send_request(address, "GET", "/status", None).json()["requests"].take();
    let expected = json!({ "seconds": 300, "total": 6, "failed": 6 });
    assert_eq!(requests, expected);
    browser.wait_for_text(&["100 % of 6", "Many reads and writes fail"]);
    browser.assert_no_errors();
    node.stop().with(0);
}

/// When a backup of the node was last kept, in seconds since 1970.
fn last_backup(address: SocketAddr) -> Option<String> {
    let metrics = get(address, "/metrics").body;
    let mut lines = metrics.lines();
    let value = lines.find_map(|line| line.strip_prefix("aspen_last_backup_timestamp_seconds "));
    value.map(str::to_owned)
}

/// Regression: after a restart the metric was missing until the next backup, and the page showed
/// nothing.
#[test(slow)]
fn the_age_of_the_last_backup_is_known_after_a_restart() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    open(&mut browser, address);
    browser.wait_for_text(&["Last backup", "none known"]);
    assert_eq!(last_backup(address), None);
    assert_eq!(
        send_request(address, "POST", "/admin/backup", None).status,
        200
    );
    let kept = last_backup(address);
    assert!(kept.is_some());
    let is_shown = r"/Last backup\s+\S+ \S+ ago/.test(document.getElementById('node').innerText)";
    browser.until(is_shown);
    node.stop().with(0);
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(last_backup(address), kept);
    open(&mut browser, address);
    // Regression: the page used the browser's clock.
    browser.value("Date.now = () => new Date().getTime() + 3 * 86400e3; refresh()");
    assert!(!browser.text().contains("3 d 0 h"));
    browser.until(is_shown);
    browser.assert_no_errors();
    node.stop().with(0);
}
