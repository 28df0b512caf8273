//! The main job, on what the legacy program itself has left, beside the previous release.

use std::collections::BTreeMap;

use common::node::bare_node_of;
use common::previous_release::previous_release;
use common::recorded::Installation;
use common::rig::node::Node;
use common::seed;

/// The single nodes whose state machine is in redb.
const INSTALLATIONS: [&str; 6] = [
    "snapshotted",
    "young",
    "after-the-guide",
    "sigterm-tore-redb-log",
    "kill-tore-state-machine",
    "restarted",
];

/// The number of keys and their digest, from `migrations.jsonl`.
fn digest(history: &str) -> (u64, String) {
    let record: serde_json::Value = serde_json::from_str(history).unwrap();
    let checksum = record["checksum"].as_str().unwrap();
    (record["keys"].as_u64().unwrap(), checksum.to_owned())
}

#[test]
fn one_restart_migrates_an_installation_to_the_digest_of_the_previous_release() {
    let Some(previous) = previous_release() else {
        return;
    };
    for name in seed::choose(2, INSTALLATIONS) {
        let Some(node) = Node::legacy() else { return };
        let recording = Installation::unpack(name);
        let data = recording.data(1);
        node.ok("rm /var/lib/aspen/*");
        for file in common::listing(&data) {
            let content = std::fs::read(data.join(&file)).unwrap();
            node.write(&format!("/var/lib/aspen/{file}"), content);
        }
        node.ok("chown -R aspen:aspen /var/lib/aspen");
        node.configure_sqlite();
        node.ok("systemctl restart aspen-node");

        let rows = node.ok("sqlite3 -readonly /var/lib/aspen/state-machine.db \
                            'SELECT json_group_object(key, value) FROM state_machine_kv'");
        let rows: BTreeMap<String, String> = serde_json::from_str(&rows).unwrap();
        for (key, value) in recording.expected() {
            assert_eq!(rows.get(&key), Some(&value), "{name}: {key}");
        }

        let old = bare_node_of(&previous).env("ASPEN_DATA_DIR", &data);
        let old = old.env("ASPEN_HTTP_ADDR", "127.0.0.1:0");
        old.start().ready_then_stop();
        let expected = std::fs::read_to_string(data.join("migrations.jsonl")).unwrap();
        let found = node.ok("cat /var/lib/aspen/migrations.jsonl");
        assert_eq!(digest(&found), digest(&expected), "{name}");
    }
}
