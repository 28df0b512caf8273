//! The Prometheus metrics of real nodes. The alert rules and the dashboard use only metrics that
//! nodes export.
//!
//! `promtool` comes from Debian's package `prometheus`.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use common::client::{put, request_with_retry, send_request, until};
use common::cluster::Cluster;
use common::fixture::{RELEASES, scratch};
use common::node::{get, node_on, parse, request, send};
use common::scenario::Scenario;
use common::tls::secured;
use serde_json::Value;

const TOKEN: &str = "the-token-of-the-test-0123456789";

/// The tool, if it is there.
fn promtool() -> Option<PathBuf> {
    common::has(&["promtool"]).then(|| "promtool".into())
}

/// Runs the tool, which must succeed.
fn run(tool: &Path, arguments: &[&str], input: &str) {
    let mut command = Command::new(tool);
    command.args(arguments).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(output.status.success(), "{arguments:?}: {printed}\n{input}");
}

fn packaged(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("packaging")
        .join(name)
}

fn metrics(address: SocketAddr) -> String {
    let response = get(address, "/metrics");
    assert_eq!(response.status, 200, "{response:?}");
    response.body
}

/// The value of the sample `name`.
fn sample(address: SocketAddr, name: &str) -> f64 {
    let text = metrics(address);
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value
        .unwrap_or_else(|| panic!("no {name} in {text}"))
        .parse()
        .unwrap()
}

#[test]
fn promtool_finds_nothing_wrong_with_the_names_and_their_help() {
    let Some(tool) = promtool() else { return };
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let mut node = copy.launch().start();
    let address = node.ready();
    put(address, "key", "value");
    run(&tool, &["check", "metrics"], &metrics(address));
    node.stop().with(0);
}

#[test]
fn prometheus_gets_the_open_metrics_format_with_units_and_an_eof_marker() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
    let headers = [("Host", "localhost"), ("Accept", accept)];
    let response = request(address, "GET", "/metrics", &headers);
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    assert_eq!(response.header("content-type"), Some(kind));
    assert!(
        response
            .body
            .contains("# UNIT aspen_log_sync_duration_seconds seconds\n")
    );
    assert!(response.body.ends_with("# EOF\n"));
    let plain = get(address, "/metrics");
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    assert_eq!(plain.header("content-type"), Some(kind));
    // Every other line is the same.
    let samples = |text: &str| {
        let names = text.lines().filter(|line| !line.starts_with('#'));
        let names = names.map(|line| line.rsplit_once(' ').unwrap().0.to_owned());
        names.collect::<BTreeSet<_>>()
    };
    assert!(samples(&response.body).is_subset(&samples(&plain.body)));
    node.stop().with(0);
}

#[test]
fn the_metrics_count_writes_syncs_requests_and_checkpoints() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let before = sample(address, "aspen_log_sync_duration_seconds_count");
    for n in 0..5 {
        put(address, &format!("key-{n}"), "value");
    }
    assert!(sample(address, "aspen_log_sync_duration_seconds_count") > before);
    assert!(sample(address, "aspen_log_write_duration_seconds_count") > before);
    assert_eq!(sample(address, "aspen_write_duration_seconds_count"), 5.0);
    let puts = r#"aspen_http_requests_total{method="PUT",route="/api/kv/{key}",status="200"}"#;
    assert_eq!(sample(address, puts), 5.0);
    assert_eq!(send(address, "POST", "/admin/checkpoint", "").status, 200);
    // The node makes one by itself after a while.
    assert!(sample(address, "aspen_storage_checkpoint_duration_seconds_count") >= 1.0);
    assert_eq!(send(address, "POST", "/admin/snapshot", "").status, 200);
    assert!(sample(address, "aspen_raft_snapshot_duration_seconds_count") >= 1.0);
    let headers = [("Host", "localhost")];
    assert_eq!(
        request(address, "HEAD", "/admin/backup", &headers).status,
        200
    );
    let (head, copy) = common::node::exchange(address, "GET", "/admin/backup", &[], "");
    assert!(head.contains(" 200 ") && !copy.is_empty());
    let taken = || get(address, "/metrics");
    until(taken, |response| {
        response
            .body
            .contains("\naspen_backup_duration_seconds_count 1\n")
    });
    assert_eq!(sample(address, "aspen_raft_leader_changes_total"), 1.0);
    assert_eq!(sample(address, r#"aspen_raft_role{role="leader"}"#), 1.0);
    assert!(sample(address, "aspen_disk_free_bytes") > 0.0);
    assert!(sample(address, "process_resident_memory_bytes") > 1e6);
    assert!(sample(address, "aspen_http_connections") >= 1.0);
    assert!(sample(address, "aspen_http_connections_limit") >= 1.0);
    node.stop().with(0);
}

#[test]
fn the_number_of_keys_follows_the_writes() {
    let dir = scratch();
    let backend = common::seed::one_of(["sqlite", "redb", "memory"])[0];
    let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
    let address = node.ready();
    let wait_for = |keys: u64| {
        let line = format!("\naspen_keys {keys}\n");
        until(
            || get(address, "/metrics"),
            |scrape| scrape.body.contains(&line),
        );
    };
    for key in ["a", "b", "a"] {
        put(address, key, "value");
    }
    wait_for(2);
    assert_eq!(
        send_request(address, "DELETE", "/api/kv/a", None).status,
        200
    );
    wait_for(1);
    node.stop().with(0);
}

/// Regression: the reserve of descriptors had a fixed size. A large pool used it up, so clients
/// could take the descriptors that SQLite, backups and peers need.
#[test]
fn the_connection_limit_leaves_descriptors_for_the_read_connections_of_sqlite() {
    let limited = ["bash", "-c", "ulimit -n 1024; exec \"$0\" \"$@\""];
    // Of 1024 descriptors, 256 are always reserved. The pool needs 400, and only SQLite has one.
    for (backend, limit) in [("sqlite", 368.0), ("redb", 768.0)] {
        let dir = scratch();
        let launch = node_on(&dir)
            .env("ASPEN_STORAGE_BACKEND", backend)
            .env("ASPEN_CLUSTER__SQLITE__POOL_SIZE", "200");
        let mut node = launch.wrapped_in(&limited).start();
        let found = sample(node.ready(), "aspen_http_connections_limit");
        assert_eq!(found, limit, "{backend}");
        node.stop().with(0);
    }
}

/// Regression: requests that are not admitted reach no route, and were not counted.
#[test]
fn requests_that_are_not_admitted_are_counted_by_reason() {
    let dir = scratch();
    let mut node = node_on(&dir).env("ASPEN_HTTP__TOKEN", TOKEN).start();
    let address = node.ready();
    let bearer = format!("Bearer {TOKEN}");
    let known = ("Authorization", bearer.as_str());
    let here = ("Host", "localhost");
    for _ in 0..3 {
        assert_eq!(request(address, "GET", "/api/kv/x", &[here]).status, 401);
    }
    let evil = ("Host", "evil.example");
    assert_eq!(
        request(address, "GET", "/api/kv/x", &[evil, known]).status,
        403
    );
    for _ in 0..2 {
        let refused = request(address, "POST", "/admin/snapshot", &[here, known]);
        assert_eq!(refused.status, 403);
    }
    let text = request(address, "GET", "/metrics", &[here, known]).body;
    for line in [
        r#"aspen_http_errors_total{code="unauthorized",status="401"} 3"#,
        r#"aspen_http_errors_total{code="host_not_allowed",status="403"} 1"#,
        r#"aspen_http_errors_total{code="forbidden",status="403"} 2"#,
        r#"aspen_http_errors_total{code="overloaded",status="503"} 0"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
    node.stop().with(0);
}

/// The names of all samples of a text.
fn names(text: &str) -> BTreeSet<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let name = |line: &str| {
        let end = line.find(['{', ' ']).unwrap();
        line[..end].to_owned()
    };
    lines.map(name).collect()
}

/// Every metric name that a node can export: from a leader with followers, from a node with a
/// purged log, from a migrated node that serves TLS, and from a node during its migration.
pub(crate) fn exported_names() -> BTreeSet<String> {
    let mut cluster = Cluster::slow_to_elect(&["sqlite", "memory"]).started();
    let leader = cluster.leader();
    put(cluster.address(leader), "key", "value");
    for target in ["/admin/backup", "/admin/scrub"] {
        let done = request_with_retry(cluster.address(leader), "POST", target, None);
        assert_eq!(done.status, 200);
    }
    let scrape = || send_request(cluster.address(leader), "GET", "/metrics", None);
    let scrape = until(scrape, |response| {
        let has = |name| response.body.contains(name);
        has("aspen_raft_member_lag_entries{") && has("\naspen_keys ")
    });
    let mut all = names(&scrape.body);
    for id in cluster.ids() {
        cluster.stop(id);
    }
    let mut purged = Cluster::from_fixtures(&["sqlite"; 3], RELEASES[0], &["three-1-sqlite-clean"]);
    let address = purged.start(1);
    let scrape = || send_request(address, "GET", "/metrics", None);
    let scrape = until(scrape, |response| response.body.contains("_purged_index "));
    all.extend(names(&scrape.body));
    all.extend(names(&metrics_after_migration()));
    for mode in ["offline", "live"] {
        all.extend(names(&metrics_during_migration(mode)));
    }
    all
}

fn metrics_after_migration() -> String {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let dir = scratch();
    let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (dir.join("tls.crt"), dir.join("tls.key"));
    std::fs::write(&certificate, signed.cert.pem()).unwrap();
    std::fs::write(&key, signed.signing_key.serialize_pem()).unwrap();
    let mut node = copy
        .launch()
        .env("ASPEN_HTTP__TLS_CERTIFICATE", &certificate)
        .env("ASPEN_HTTP__TLS_KEY", &key)
        .start();
    let address = node.ready();
    let mut stream = secured(address, signed.cert.der());
    let request_bytes = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request_bytes).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let response = parse(&response);
    assert_eq!(response.status, 200, "{response:?}");
    node.stop().with(0);
    response.body
}

#[cfg(debug_assertions)]
fn metrics_during_migration(mode: &str) -> String {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let address = common::node::reserved_address();
    let mut launch = copy.launch_slowly(address, 1000);
    if mode == "live" {
        // The delay would also hold up the start, in the copy of the Raft log.
        common::node::node_on(&copy.data())
            .env("ASPEN_STORAGE_BACKEND", "redb")
            .start()
            .ready_then_stop();
        launch = launch.env("ASPEN_MIGRATION__MODE", mode);
    }
    let mut node = launch.start();
    assert!(node.wait_for_notification(" %: copy, "));
    let text = metrics(address);
    node.stop().with(0);
    text
}

/// Release builds have no slow copies.
#[cfg(not(debug_assertions))]
fn metrics_during_migration(_: &str) -> String {
    "aspen_migration_progress_ratio 0.5\n".to_owned()
}

/// node_exporter's metric for systemd units. No node knows about a backup that never started.
const UNIT_STATE: &str = "node_systemd_unit_state";

/// The metric names in a PromQL expression.
fn metric_names(expression: &str) -> Vec<String> {
    let words = expression.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    let ours = |word: &&str| {
        let name = word.starts_with("aspen_") || word.starts_with("process_");
        name || ["ALERTS", "up", UNIT_STATE].contains(word)
    };
    words.filter(ours).map(str::to_owned).collect()
}

/// The expressions of the rules, each on one line.
fn rules() -> Vec<String> {
    let text = std::fs::read_to_string(packaged("prometheus/aspen.rules.yml")).unwrap();
    let (mut found, mut lines) = (Vec::new(), text.lines().peekable());
    while let Some(line) = lines.next() {
        let Some(expression) = line.trim_start().strip_prefix("expr: ") else {
            continue;
        };
        let mut whole = expression.trim_start_matches('>').to_owned();
        while let Some(more) = lines.next_if(|line| line.starts_with("          ")) {
            whole.push(' ');
            whole.push_str(more.trim());
        }
        found.push(whole.trim().to_owned());
    }
    assert!(found.len() > 10, "{found:#?}");
    found
}

fn dashboard() -> Value {
    let text = std::fs::read_to_string(packaged("grafana/aspen.json")).unwrap();
    serde_json::from_str(&text).unwrap()
}

/// The expressions of the dashboard's panels.
fn panels() -> Vec<String> {
    let dashboard = dashboard();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let expressions = targets.map(|target| target["expr"].as_str().unwrap().to_owned());
    let expressions: Vec<_> = expressions.collect();
    assert!(expressions.len() > 20, "{expressions:#?}");
    expressions
}

#[test(slow)]
fn rules_and_dashboard_use_only_metrics_that_nodes_export() {
    let exported = exported_names();
    let mut known = exported.clone();
    // Prometheus' own.
    known.extend(["up", "ALERTS", UNIT_STATE].map(str::to_owned));
    for expression in rules().iter().chain(&panels()) {
        let metric_names = metric_names(expression);
        assert!(!metric_names.is_empty(), "{expression}");
        for name in metric_names {
            assert!(known.contains(&name), "{name} in {expression}");
        }
    }
    let labels: String = dashboard()["templating"].to_string();
    for name in metric_names(&labels) {
        assert!(known.contains(&name), "{name} in {labels}");
    }
    // docs/reference/metrics.md explains every metric, under the name of its family.
    let page = include_str!("../../../docs/reference/metrics.md");
    for name in &exported {
        let ends = ["_bucket", "_count", "_sum"];
        let family = ends
            .iter()
            .find_map(|end| name.strip_suffix(end))
            .unwrap_or(name);
        assert!(
            page.contains(&format!("`{family}`")),
            "{family} is not in docs/reference/metrics.md"
        );
    }
}

#[test(slow)]
fn the_alert_rules_are_valid_and_fire_when_they_should() {
    let Some(tool) = promtool() else { return };
    let path = |name: &str| packaged(name).to_str().unwrap().to_owned();
    run(
        &tool,
        &["check", "rules", &path("prometheus/aspen.rules.yml")],
        "",
    );
    run(
        &tool,
        &["test", "rules", &path("prometheus/aspen.rules.test.yml")],
        "",
    );
    // Every alert is tested.
    let read = |name: &str| std::fs::read_to_string(packaged(name)).unwrap();
    let tests = read("prometheus/aspen.rules.test.yml");
    for line in read("prometheus/aspen.rules.yml").lines() {
        if let Some(alert) = line.trim_start().strip_prefix("- alert: ") {
            assert!(tests.contains(alert), "{alert} is not tested");
        }
    }
}

#[test]
fn the_dashboard_is_well_formed_and_its_expressions_are_promql() {
    let dashboard = dashboard();
    let panels_found = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<_> = panels_found
        .iter()
        .map(|panel| panel["id"].as_u64().unwrap())
        .collect();
    assert_eq!(ids.len(), panels_found.len());
    for panel in panels_found {
        let grid = &panel["gridPos"];
        let end = grid["x"].as_u64().unwrap() + grid["w"].as_u64().unwrap();
        assert!(end <= 24, "{panel}");
    }
    let Some(tool) = promtool() else { return };
    let dir = scratch();
    let file = dir.join("rules.yml");
    let mut text = "groups:\n- name: dashboard\n  rules:\n".to_owned();
    for (n, expression) in panels().iter().enumerate() {
        let expression = expression.replace("$__rate_interval", "1m");
        let expression = serde_json::to_string(&expression).unwrap();
        text.push_str(&format!("  - record: panel:{n}\n    expr: {expression}\n"));
    }
    std::fs::write(&file, text).unwrap();
    run(&tool, &["check", "rules", file.to_str().unwrap()], "");
}
