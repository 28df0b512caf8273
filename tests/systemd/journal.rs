//! Runs every query of `docs/reference/journal.md` on a real journal. The node has gone through all the
//! events first, so each query must find something.

use aspen::internal::events;
use common::rig::node::{HEALTH, Node, SOURCE};

/// Names of events, and what a query for them must print.
const EXPECTED: &[(&str, &[&str])] = &[
    ("MIGRATION_COMPLETED", &["1234", SOURCE, ".backup-"]),
    (
        "MIGRATION_PHASE MIGRATION_COMPLETED",
        &[
            "phase check",
            "phase copy",
            "phase verify",
            "Migrated 1234 keys",
        ],
    ),
    ("MIGRATION_BACKUP", &["ASPEN_BACKUP", ".backup-"]),
    ("START_REFUSED", &["state-machine.redb", "state-machine.db"]),
    ("LEADERSHIP_GAINED", &["leads in term"]),
    (
        "NODE_STARTING NODE_READY NODE_STOPPING NODE_STOPPED",
        &[
            "starts as node 1",
            "Ready after",
            "Stopping on SIGTERM",
            "Stopped in",
        ],
    ),
    (
        "DISK_FULL DISK_RECOVERED",
        &["No write is taken", "space again"],
    ),
    ("WAL_CHECKPOINT", &["WAL checkpoint"]),
    ("BACKUP_SENT", &["Sent a backup of"]),
];

/// A start that is refused, a migration, a full disk, a checkpoint, a backup, a restart.
fn cause_all_events(node: &Node) {
    node.configure_sqlite();
    node.ok("cd /var/lib/aspen; sqlite3 state-machine.db \"
             CREATE TABLE state_machine_kv (key TEXT PRIMARY KEY, value TEXT NOT NULL);
             CREATE TABLE state_machine_meta (key TEXT PRIMARY KEY, value BLOB NOT NULL);
             CREATE TABLE snapshots (id TEXT PRIMARY KEY, data BLOB NOT NULL);
             INSERT INTO state_machine_kv VALUES ('key', 'value');\"
         chown aspen:aspen state-machine.db");
    assert!(!node.run("systemctl restart aspen-node").status.success());
    node.ok("rm /var/lib/aspen/state-machine.db; systemctl restart aspen-node");
    node.assert_migrated();

    let put = "curl -s -o /dev/null -w '%{http_code}' -X PUT -H 'Content-Type: application/json' \
               -d '{\"value\":\"v\"}' http://localhost:8080/api/kv/key";
    // Leave less than the node's reserve, but enough for the writes that it accepts before its next
    // check.
    node.ok("avail=$(df --output=avail -B1 /var/lib/aspen | tail -n 1)
         fallocate -l $((avail - 16 * 1024 * 1024)) /var/lib/aspen/filler");
    node.wait_until(&format!("test \"$({put})\" = 507"));
    node.ok("rm /var/lib/aspen/filler");
    node.wait_until(&format!("test \"$({put})\" = 200"));
    // Any disk check may log the recovery, so keep asking for health.
    let recovered = format!(
        "journalctl -q MESSAGE_ID={} | grep -q .",
        events::DISK_RECOVERED
    );
    node.wait_until(&format!("{HEALTH} && {recovered}"));

    node.ok("curl -sf -X POST http://localhost:8080/admin/checkpoint");
    node.ok("curl -sf -o /tmp/backup.db http://localhost:8080/admin/backup");
    let sent = format!(
        "journalctl -q MESSAGE_ID={} | grep -q .",
        events::BACKUP_SENT
    );
    node.wait_until(&sent);
    node.ok("systemctl restart aspen-node");
}

#[test]
fn every_documented_journal_query_finds_the_expected_entries() {
    let Some(node) = Node::legacy() else { return };
    cause_all_events(&node);
    node.ok("journalctl --sync");
    for query in common::manual::blocks(include_str!("../../docs/reference/journal.md")) {
        let output = node.ok(query);
        assert!(output.contains("aspen-node"), "{query}: {output}");
    }
    for (names, expected) in EXPECTED {
        let matches = names.replace(' ', " ASPEN_EVENT=");
        let query = format!("journalctl -t aspen-node ASPEN_EVENT={matches}");
        let output = node.ok(&format!("{query} -x && {query} -o json"));
        for words in *expected {
            assert!(output.contains(words), "{names}: no {words:?} in {output}");
        }
    }
    let priority = |event: &str| node.events(event)[0]["PRIORITY"].clone();
    assert_eq!(priority(events::START_REFUSED), "3");
    assert_eq!(priority(events::DISK_FULL), "3");
    assert_eq!(priority(events::MIGRATION_COMPLETED), "6");
    // The catalog's explanations have no unfilled placeholder.
    let explained = node.ok("journalctl -q -b -x -t aspen-node");
    assert!(!explained.contains("@ASPEN"), "{explained}");
}

/// Regression: such lines were lost silently.
#[test]
fn lines_lost_without_a_journal_are_counted_and_reported_when_it_is_back() {
    const SOCKET: &str = "/run/systemd/journal/socket";
    let Some(node) = Node::legacy() else { return };
    node.ok("systemctl start aspen-node");
    node.ok(&format!("mv {SOCKET} {SOCKET}.away; pkill -HUP aspen-node"));
    let lost = "grep -q '^aspen_logging_lost_lines_total [1-9]'";
    node.wait_until(&format!("curl -sf http://localhost:8080/metrics | {lost}"));
    node.ok(&format!("mv {SOCKET}.away {SOCKET}; pkill -HUP aspen-node"));
    let query = format!("journalctl -q MESSAGE_ID={}", events::LOG_LINES_LOST);
    node.wait_until(&format!("{query} | grep -q 'lost because the journal'"));
}
