//! The main job, on the files of a legacy node whose last commit a plain SIGTERM has torn.

use std::collections::BTreeMap;

use aspen::internal::events;
use common::recorded::Installation;
use common::rig::node::{HEALTH, Node};

#[test]
fn a_restart_serves_every_confirmed_write_from_sqlite_and_the_journal_tells_what_was_done() {
    let Some(node) = Node::legacy() else { return };
    let recording = Installation::unpack("sigterm-tore-redb-log");
    for name in common::listing(&recording.data(1)) {
        let content = std::fs::read(recording.data(1).join(&name)).unwrap();
        node.write(&format!("/var/lib/aspen/{name}"), content);
    }
    node.ok("chown -R aspen:aspen /var/lib/aspen");
    node.configure_sqlite();
    node.ok("systemctl restart aspen-node");
    assert!(node.property("StatusText").starts_with("Ready: sqlite"));
    assert!(node.ok(HEALTH).contains(r#""storage":"sqlite""#));

    let rows = node.ok("sqlite3 -readonly /var/lib/aspen/state-machine.db \
                        'SELECT json_group_object(key, value) FROM state_machine_kv'");
    let rows: BTreeMap<String, String> = serde_json::from_str(&rows).unwrap();
    for (key, value) in recording.expected() {
        assert_eq!(rows.get(&key), Some(&value), "{key}");
    }

    let warnings = node.events(events::TORN_COMMIT);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert_eq!(warnings[0]["ASPEN_SOURCE"], "/var/lib/aspen/raft-log.redb");
    for done in [events::RAFT_LOG_TAKEN_OVER, events::MIGRATION_COMPLETED] {
        assert_eq!(node.events(done).len(), 1);
    }
    let explained = node.ok("journalctl -x -u aspen-node");
    println!("{}", node.ok("journalctl -u aspen-node -o cat"));
    assert!(
        explained.contains("no acknowledged write is lost"),
        "{explained}"
    );
}
