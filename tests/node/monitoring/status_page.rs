//! The status page in a real browser, on real nodes. It shows the facts in every state of the node,
//! and causes no browser errors.
//!
//! Each test leaves pictures of what it saw in `target/tmp/status-page`.

use std::net::SocketAddr;
use std::path::Path;

use common::browser::Browser;
use common::client::{put, send_request};
use common::cluster::Cluster;
use common::disk::{Disk, is_root};
use common::fixture::scratch;
use common::node::{node_on, request, reserved_address};
use common::scenario::Scenario;
use common::skip;

const TOKEN: &str = "the-token-of-the-test-0123456789";

/// Takes screenshots in two colour schemes and two widths, and checks the layout of each.
pub(crate) fn take_screenshots(browser: &mut Browser, name: &str) {
    for (scheme, width) in [
        ("light", 1280),
        ("dark", 1280),
        ("light", 390),
        ("dark", 390),
    ] {
        browser.set_viewport(scheme, width);
        browser.screenshot(&format!("{name}-{scheme}-{width}"));
        let wider = "document.documentElement.scrollWidth - innerWidth";
        let wider = browser.value(wider).as_i64().unwrap();
        assert!(
            wider <= 0,
            "{name}, {scheme}, {width}: {wider} pixels too wide"
        );
        assert_accessible(browser, &format!("{name}, {scheme}, {width}"));
    }
    browser.set_viewport("light", 1280);
}

/// Fails on the serious accessibility violations that axe-core finds.
fn assert_accessible(browser: &mut Browser, what: &str) {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/axe.min.js");
    let Ok(program) = std::fs::read_to_string(program) else {
        skip("tools from PyPI and npm");
        return;
    };
    if browser.value("typeof axe") == "undefined" {
        browser.value(&format!("{program};0"));
    }
    let found = browser.value(
        "axe.run(document, { resultTypes: ['violations'] }).then(found => found.violations
            .filter(one => one.impact === 'serious' || one.impact === 'critical')
            .map(one => one.id + ': ' + one.nodes.map(node => node.html).join(' ')))",
    );
    assert_eq!(found, serde_json::json!([]), "{what}");
}

/// The text of the list of facts or the table with this id.
fn text_of(browser: &mut Browser, id: &str) -> String {
    let text = browser.value(&format!("document.getElementById('{id}').innerText"));
    text.as_str().unwrap().to_owned()
}

#[test(slow)]
fn the_page_of_a_migrated_node_shows_the_node_its_disk_and_its_record() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let mut node = copy.launch().start();
    let address = node.ready();
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{address}/"));
    browser.wait_for_text(&["Aspen node 1", "healthy", "ready", "leader"]);
    for n in 0..40 {
        put(address, &format!("page/{n}"), "value");
        assert_eq!(
            send_request(address, "GET", &format!("/api/kv/page/{n}"), None).status,
            200
        );
    }
    // Wait until the charts show the requests between two refreshes.
    browser.until("document.querySelectorAll('#charts figure').length === 3");
    browser.until("[...document.querySelectorAll('#charts svg path')].some(p => p.getAttribute('d').includes('L'))");
    let status = send_request(address, "GET", "/status", None).json();
    browser.wait_for_text(&["a quorum", status["cluster_id"].as_str().unwrap()]);
    browser.wait_for_text(&["Error rate, last 5 min", "0 % of 80"]);
    let record = text_of(&mut browser, "record");
    let migration = &status["migration"];
    for fact in ["source", "target", "backup", "checksum", "program"] {
        let fact = migration[fact].as_str().unwrap();
        assert!(record.contains(fact), "{fact} is not in {record}");
    }
    assert!(record.contains("1,234"), "{record}");
    let members = text_of(&mut browser, "members");
    assert!(members.contains("node 1 (this one)"), "{members}");
    assert!(members.contains("leader, voter"), "{members}");
    assert!(text_of(&mut browser, "checks").contains("Write-ahead log"));
    assert_eq!(browser.value("document.title"), "Aspen node 1: leader");
    assert!(text_of(&mut browser, "serving").starts_with("Health"));
    assert!(text_of(&mut browser, "disk").starts_with("Keys\n1,2"));
    let counts = "performance.getEntries().filter(entry => entry.name.endsWith('?keys')).length";
    assert_eq!(
        browser.value(&format!("{counts} <= 1 + performance.now() / COUNT_MS")),
        true
    );
    take_screenshots(&mut browser, "alone");
    assert_semantic_markup(&mut browser);
    browser.assert_no_errors();
    node.stop().with(0);
    // The page reports that the node is down, and keeps the last known data.
    browser.wait_for_text(&["No answer from the node", "node 1 (this one)"]);
    take_screenshots(&mut browser, "gone");
}

/// Regression: JavaScript rounded the index.
#[test(slow)]
fn the_page_shows_integers_above_2_to_the_53_exactly() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir)
        .env("ASPEN_NODE__ID", "9007199254740993")
        .start();
    browser.navigate(&format!("http://{}/", node.ready()));
    // IDs and indexes take the same path to the page.
    browser.wait_for_text(&["node 9007199254740993 (this one)", "9,007,199,254,740,993"]);
    browser.assert_no_errors();
    node.stop().with(0);
}

/// Asserts what keyboards and screen readers need: labels, real headings and tables, and a natural
/// tab order.
fn assert_semantic_markup(browser: &mut Browser) {
    for (what, wrong) in [
        ("language", "document.documentElement.lang === '' ? 1 : 0"),
        ("headings", "document.querySelectorAll('h1').length - 1"),
        (
            "charts",
            "document.querySelectorAll('svg:not([role=img][aria-label])').length",
        ),
        (
            "header cells",
            "document.querySelectorAll('th:not([scope])').length",
        ),
        (
            "captions",
            "[...document.querySelectorAll('table')].filter(t => !t.caption).length",
        ),
        (
            "sections",
            "[...document.querySelectorAll('section')].filter(s => !document.getElementById(s.getAttribute('aria-labelledby'))).length",
        ),
        (
            "inputs",
            "[...document.querySelectorAll('input')].filter(i => !i.labels.length).length",
        ),
        (
            "tab order",
            "document.querySelectorAll('[tabindex]:not([tabindex=\"0\"])').length",
        ),
    ] {
        assert_eq!(browser.value(wrong), 0, "{what}");
    }
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn the_page_shows_the_progress_of_a_migration_to_its_end_without_a_reload() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let address = reserved_address();
    let mut node = copy.launch_slowly(address, 400).start();
    assert!(node.wait_for_notification(" %: copy, "));
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{address}/"));
    browser.wait_for_text(&["Migrating", " left", " of 1,234 keys", " keys/s"]);
    // Every step, those that are done and those that are to come.
    let steps = text_of(&mut browser, "steps");
    for (step, state) in [("check", "done"), ("verify", "to come")] {
        let row = steps.lines().find(|line| line.starts_with(step));
        assert!(row.is_some_and(|row| row.contains(state)), "{steps}");
    }
    // The files that are kept, and their new names.
    browser
        .until("document.getElementById('kept').innerText.includes('state-machine.redb.backup-')");
    let kept = text_of(&mut browser, "kept");
    for fact in ["raft-log.redb", "3.7 MB"] {
        assert!(kept.contains(fact), "{fact} is not in {kept}");
    }
    let percent = "document.getElementById('migrating-bar').value";
    let before = browser.value(percent).as_f64().unwrap();
    assert!(before > 0.0 && before < 100.0, "{before}");
    take_screenshots(&mut browser, "migrating");
    browser.until(&format!("{percent} > {before}"));
    let text = common::node::get(address, "/metrics");
    assert_eq!(text.status, 200, "{text:?}");
    assert!(
        text.body.contains("aspen_migration_progress_ratio 0."),
        "{text:?}"
    );
    node.ready();
    browser.wait_for_text(&["Aspen node 1", "healthy", "state-machine.redb.backup-"]);
    browser.assert_no_errors();
    node.stop().with(0);
}

#[test(slow)]
fn a_node_with_a_token_asks_for_it_and_keeps_it_in_the_tab() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir).env("ASPEN_HTTP__TOKEN", TOKEN).start();
    let address = node.ready();
    let page = format!("http://{address}/");
    browser.set_viewport("light", 1280);
    browser.navigate(&page);
    browser.wait_for_text(&["A token, please"]);
    assert!(!browser.text().contains("Cluster"), "{}", browser.text());
    assert_eq!(browser.value("document.activeElement.id"), "token");
    take_screenshots(&mut browser, "token");
    browser.enter("not-the-token-at-all-0123456789");
    browser.wait_for_text(&["does not know that token"]);
    // The page used to keep it, and then reported a node that does not answer.
    browser.enter(&format!("{TOKEN}\u{200b}"));
    browser.wait_for_text(&["an invisible character"]);
    browser.enter(TOKEN);
    browser.wait_for_text(&["Aspen node 1", "healthy"]);
    assert_eq!(browser.value("sessionStorage.length"), 1);
    assert_eq!(browser.value("localStorage.length"), 0);
    assert_eq!(browser.value("document.cookie"), "");
    assert!(!browser.value("location.href").to_string().contains(TOKEN));
    browser.navigate(&page);
    browser.wait_for_text(&["Aspen node 1", "Forget the token"]);
    browser.value("document.getElementById('forget').click()");
    browser.wait_for_text(&["A token, please"]);
    assert_eq!(browser.value("sessionStorage.length"), 0);
    browser.assert_no_errors();
    node.stop().with(0);
}

#[test(slow)]
fn opening_the_page_of_a_node_with_tokens_logs_no_denied_request() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir)
        .env("ASPEN_HTTP__TOKEN", TOKEN)
        .env("ASPEN_HTTP__ADMIN_TOKEN", format!("admin-{TOKEN}"))
        .start();
    browser.navigate(&format!("http://{}/", node.ready()));
    browser.wait_for_text(&["A token, please"]);
    browser.enter(TOKEN);
    browser.wait_for_text(&["Aspen node 1", "healthy"]);
    let log = node.stop().with(0).log;
    assert!(!log.contains("is denied"), "{log}");
}

#[test(slow)]
fn every_node_shows_the_cluster_and_a_lost_majority() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let mut cluster = Cluster::all(&["sqlite", "redb", "sqlite"]);
    let leader = cluster.leader();
    put(cluster.address(leader), "key", "value");
    let followers = cluster.others(leader);
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{}/", cluster.address(leader)));
    browser.wait_for_text(&["healthy", "ready", "leader", "can lose 1 voter"]);
    for id in 1..=3 {
        let address = cluster.peer_address(id);
        browser.wait_for_text(&[&format!("node {id}"), &address]);
    }
    // Everybody has caught up, and the leader knows.
    browser.until("[...document.querySelectorAll('#members td[data-name=\"Replication lag\"]')].every(cell => cell.innerText === '0')");
    take_screenshots(&mut browser, "leader");
    browser.navigate(&format!("http://{}/", cluster.address(followers[0])));
    browser.wait_for_text(&["follower", " ago"]);
    // A follower shows all members with the leader's data, and links to their pages.
    browser.until("[...document.querySelectorAll('#members td[data-name=\"Replication lag\"]')].every(cell => cell.innerText === '0')");
    let link = format!("a[href=\"http://{}/\"]", cluster.address(leader));
    browser.until(&format!("document.querySelector('#members {link}')"));
    take_screenshots(&mut browser, "follower");
    browser.set_viewport("light", 390);
    let hidden = "[...document.querySelectorAll('main *')].filter(e => e.scrollWidth > e.clientWidth + 1 \
                  && getComputedStyle(e).overflowX !== 'visible' && !e.classList.contains('unseen')).length";
    assert_eq!(
        browser.value(hidden),
        0,
        "something is cut off or scrolls sideways"
    );
    browser.set_viewport("light", 1280);
    for id in cluster.ids() {
        if id != followers[0] {
            cluster.kill(id);
        }
    }
    browser.wait_for_text(&[
        "not ready",
        "are not served",
        "Quorum",
        "wait until a majority",
    ]);
    take_screenshots(&mut browser, "no-majority");
    browser.assert_no_errors();
    cluster.stop(followers[0]);
}

#[test(slow)]
fn a_corrupt_single_node_shows_only_the_advice_for_that() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir).start();
    common::corruption::fill(node.ready());
    node.stop().with(0);
    common::corruption::flip_bit(&dir.join("state-machine.db"));
    let mut node = node_on(&dir).start();
    let address = node.ready();
    send_request(address, "POST", "/admin/scrub", None);
    browser.navigate(&format!("http://{address}/"));
    browser.wait_for_text(&["data is corrupt"]);
    assert!(text_of(&mut browser, "notices").contains("aspenctl repair"));
    let text = browser.text();
    assert_eq!(text.matches("aspenctl repair").count(), 1, "{text}");
    for wrong in ["different data", "are not served", "Migration", "`"] {
        assert!(!text.contains(wrong), "{text}");
    }
    assert!(text_of(&mut browser, "node").contains("failed, "));
    take_screenshots(&mut browser, "corrupt");
}

#[test(slow)]
fn a_restore_is_not_shown_as_a_migration() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let [backup, restored] =
        ["backup.db", "restored"].map(|name| dir.join(name).display().to_string());
    let mut node = node_on(&dir.join("data")).start();
    let address = node.ready();
    put(address, "key", "value");
    assert_eq!(common::ctl_at(address, &["backup", &backup]).code, 0);
    node.stop().with(0);
    let restore = [
        "restore",
        "--node-id=1",
        "--from",
        &backup,
        "--data-dir",
        &restored,
    ];
    assert_eq!(common::ctl(&restore).code, 0);
    let mut node = node_on(Path::new(&restored)).start();
    browser.navigate(&format!("http://{}/", node.ready()));
    browser.wait_for_text(&[&backup]);
    assert_eq!(text_of(&mut browser, "record-title"), "Restore");
    assert!(!browser.text().contains("no backup is left"));
}

/// Regression: the page said that no majority confirms the node's leader.
#[test(slow)]
fn a_node_that_waits_to_be_added_says_with_which_command() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let node = node_on(&dir).env("ASPEN_CLUSTER__JOIN", "true");
    let node = node.env("ASPEN_CLUSTER__PEER_LISTEN", reserved_address().to_string());
    let mut node = node.start();
    browser.navigate(&format!("http://{}/", node.ready()));
    browser.wait_for_text(&["waits to be added", "aspenctl members add 1 HOST:PORT"]);
    browser.assert_no_errors();
    node.stop().with(0);
}

#[test(slow)]
fn a_full_disk_is_shown_with_advice_until_there_is_space_again() {
    if !is_root("a full disk on the status page") {
        return;
    }
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let disk = Disk::tmpfs(160 << 20);
    let mut node = node_on(&disk.path().join("data")).start();
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{}/", node.ready()));
    browser.wait_for_text(&["healthy", "ready"]);
    // Less than the node keeps free of such a disk.
    disk.leave_free(6 << 20);
    browser.wait_for_text(&["degraded", "The disk is full: ", "df -h"]);
    assert_eq!(browser.text().matches("df -h").count(), 1);
    assert!(node.wait_for_notification("STATUS=Degraded: the disk is nearly full"));
    take_screenshots(&mut browser, "full");
    disk.free_up();
    browser.until("document.getElementById('notices').innerText === ''");
    browser.until("!document.body.innerText.includes('degraded')");
    browser.assert_no_errors();
    node.stop().with(0);
}

/// Injected HTML can do no harm: the content security policy allows only the page's own script, and
/// no connection to another origin.
#[test(slow)]
fn injected_html_cannot_run_scripts_or_connect_to_other_hosts() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    browser.set_viewport("light", 1280);
    browser.navigate(&format!("http://{address}/"));
    browser.wait_for_text(&["healthy"]);
    browser.assert_no_errors();
    browser.value(
        "document.body.insertAdjacentHTML('beforeend', '<img src=x onerror=\"window.ran = 1\">');
         const script = document.createElement('script');
         script.textContent = 'window.ran = 2';
         document.body.append(script);",
    );
    let other = common::node::reserved_address();
    let called = format!("fetch('http://{other}/').then(() => 'called', () => 'refused')");
    assert_eq!(browser.value(&called), "refused");
    let failure_messages = browser.take_errors().join("\n");
    for directive in ["script-src", "connect-src"] {
        assert!(failure_messages.contains(directive), "{failure_messages}");
    }
    assert_eq!(browser.value("typeof window.ran"), "undefined");
    node.stop().with(0);
}

fn accept(address: SocketAddr, accept: &str) -> common::node::Response {
    request(
        address,
        "GET",
        "/",
        &[("Host", "localhost"), ("Accept", accept)],
    )
}

/// The rest needs no browser.
#[test]
fn a_program_gets_json_at_the_root_and_a_browser_the_page_with_its_policy() {
    let dir = scratch();
    let mut node = node_on(&dir).env("ASPEN_HTTP__TOKEN", TOKEN).start();
    let address = node.ready();
    let index = accept(address, "*/*");
    assert_eq!(index.status, 200);
    assert_eq!(index.header("content-type"), Some("application/json"));
    for path in index.json()["see"].as_array().unwrap() {
        let path = path.as_str().unwrap();
        let bearer = format!("Bearer {TOKEN}");
        let headers = [("Host", "localhost"), ("Authorization", &bearer)];
        assert_eq!(
            request(address, "GET", path, &headers).status,
            200,
            "{path}"
        );
    }
    let page = accept(address, "text/html,*/*;q=0.8");
    assert_eq!(
        page.header("content-type"),
        Some("text/html; charset=utf-8")
    );
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(page.header("cache-control"), Some("no-store"));
    assert_eq!(page.header("vary"), Some("accept"));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains("frame-ancestors 'none'"), "{policy}");
    // The page is static: it contains no data of this node.
    assert!(!page.body.contains(&address.port().to_string()));
    node.stop().with(0);
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds cannot be held
fn the_page_of_a_serving_node_shows_its_live_migration() {
    let Some(mut browser) = Browser::open() else {
        return;
    };
    let (scenario, hold) = (
        Scenario::alone("sqlite"),
        common::hold::Hold::at(common::hold::COPY),
    );
    let copy = scenario.copy();
    let mut node = hold.obeyed_by(copy.launch()).start();
    browser.navigate(&format!("http://{}/", node.ready()));
    browser.wait_for_text(&["leader", "migrates to SQLite while it serves"]);
    hold.release();
    browser.wait_for_text(&["The migration is done: 1,234 keys", "Checksum"]);
    browser.assert_no_errors();
}
