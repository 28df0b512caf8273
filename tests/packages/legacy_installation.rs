//! A recorded legacy installation under its operator's own unit. The steps of `docs/migrate/by-hand.md` run
//! as they stand.

use std::collections::BTreeMap;

use common::manual::steps;
use common::recorded::{self, Installation};
use common::rig::text;
use serde_json::{Value, json};

use crate::packages::artifacts::Kind;
use crate::packages::host::{HEALTH, Host};
use crate::packages::quick_starts::put_package;

const MANUAL_STEPS: &str = include_str!("../../docs/migrate/by-hand.md");
const CLONE: &str = "/root/aspen";
const DATA: &str = "/var/lib/aspen/data/node-1";
const UNIT: &str = "/etc/systemd/system/aspen-node.service";
const RECORDING: &str = "restarted";
/// Can replace the conversion to redb, because the node replays the later writes from its Raft log.
const COPY_BACKUP: &str =
    "runuser -u aspen -- install -m 600 state-machine.redb.backup-TIME state-machine.redb";

/// Stands in for the legacy program: it locks the same files, and records the backend of each start.
const LEGACY_PROGRAM: &str = r#"#!/bin/sh -e
cd data/node-1
case $ASPEN_STORAGE_BACKEND in redb) suffix=redb ;; sqlite) suffix=db ;; esac
exec 3<metadata.redb 4<raft-log.$suffix 5<state-machine.$suffix
flock 3; flock 4; [ $suffix = db ] || flock 5
echo $ASPEN_STORAGE_BACKEND >>/tmp/legacy-starts
exec sleep infinity
"#;

/// A machine on which the legacy node runs.
fn legacy_host(kind: Kind) -> Option<Host> {
    let host = Host::boot(kind)?;
    let recording = Installation::unpack(RECORDING);
    for name in common::listing(&recording.data(1)) {
        let content = std::fs::read(recording.data(1).join(&name)).unwrap();
        host.write(&format!("{DATA}/{name}"), content);
    }
    host.write(
        UNIT,
        std::fs::read(recorded::file("settings/legacy.service")).unwrap(),
    );
    host.write("/usr/local/bin/aspen-node", LEGACY_PROGRAM);
    host.ok("useradd --system aspen; chown -R aspen:aspen /var/lib/aspen
         chmod 755 /usr/local/bin/aspen-node; systemctl start aspen-node");
    host.wait_until("test -s /tmp/legacy-starts");
    put_package(&host);
    Some(host)
}

/// Runs each command in `dir`. Only a dry run beside the legacy node may fail.
fn follow(host: &Host, dir: &str, commands: &[&str]) {
    for command in commands {
        let command = command.replace("backup-TIME", "backup-*");
        let ran = host.run(&format!("cd {dir}; {command} 2>&1"));
        println!("$ {command}\n{}", text(&ran.stdout));
        let code = if command.ends_with("--dry-run") {
            75
        } else {
            0
        };
        assert_eq!(ran.status.code(), Some(code), "{command}");
    }
}

fn migrate(host: &Host) {
    follow(host, CLONE, &steps(MANUAL_STEPS, "Migrating, step by step"));
}

/// The three stages of a rollback, with the second one under this heading.
fn roll_back(host: &Host, conversion: &str) {
    for stage in ["Stopping the node", conversion, "Starting the legacy node"] {
        follow(host, DATA, &steps(MANUAL_STEPS, stage));
    }
}

fn post(host: &Host, route: &str, body: &Value) -> Value {
    let curl = "curl -sSf -H 'Content-Type: application/json'";
    serde_json::from_str(&host.ok(&format!("{curl} -d '{body}' localhost:8080{route}"))).unwrap()
}

fn assert_has_recorded_rows(host: &Host) {
    let rows = host.ok(&format!(
        "runuser -u aspen -- sqlite3 {DATA}/state-machine.db \
         'SELECT json_group_object(key, value) FROM state_machine_kv'"
    ));
    let rows: BTreeMap<String, String> = serde_json::from_str(&rows).unwrap();
    assert_eq!(rows, Installation::unpack(RECORDING).expected());
}

/// The data was converted once, and a legacy client reads it and writes the key `later`.
fn assert_taken_over(host: &Host) {
    assert!(host.ok(HEALTH).contains("sqlite"));
    assert_eq!(host.ok("cat /tmp/legacy-starts"), "redb");
    assert_eq!(host.starts("aspen-node"), 1);
    assert_has_recorded_rows(host);
    let rows = Installation::unpack(RECORDING).expected();
    let (key, value) = rows.first_key_value().unwrap();
    assert_eq!(post(host, "/read", &json!({"key": key}))["value"], **value);
    let pair = json!({"key": "later", "value": "kept"});
    post(host, "/write", &json!({"command": {"Set": pair}}));
    assert_eq!(post(host, "/read", &json!({"key": "later"})), pair);
    let journal = host.ok("journalctl --sync; journalctl -u aspen-node -o cat");
    for part in [
        &format!("Migrated {} keys", rows.len()),
        "state-machine.redb.backup-",
        "lost",
    ] {
        assert!(journal.contains(part), "{part} is not in: {journal}");
    }
}

#[test]
fn the_packaged_service_replaces_the_legacy_node_and_gives_way_to_it_again() {
    let Some(host) = legacy_host(Kind::Deb) else {
        return;
    };
    migrate(&host);
    // For this type, active means that the node has sent READY=1.
    assert_eq!(host.property("aspen-node", "Type"), "notify");
    assert_eq!(host.property("aspen-node", "ActiveState"), "active");
    assert_taken_over(&host);
    host.ok("grep -Fx '[cluster.migrated]' /etc/aspen/config.toml
         grep 'Storage backend initialized: sqlite' /var/log/aspen/node.log");

    roll_back(&host, "With the new writes");
    host.wait_until("grep sqlite /tmp/legacy-starts");
    migrate(&host);
    assert_eq!(host.ok("aspenctl get later"), "kept");
}

#[test]
fn the_legacy_node_gets_the_rows_of_the_backups() {
    let Some(host) = legacy_host(Kind::Deb) else {
        return;
    };
    migrate(&host);
    host.ok("aspenctl put later lost");
    roll_back(&host, "Without the new writes");
    host.wait_until("grep sqlite /tmp/legacy-starts");
    assert_has_recorded_rows(&host);
}

#[test]
fn both_ways_to_this_release_on_redb_keep_the_new_writes() {
    let Some(host) = legacy_host(Kind::Deb) else {
        return;
    };
    migrate(&host);
    host.ok("aspenctl put later kept");
    let by_conversion = steps(MANUAL_STEPS, "Going back to redb on this release");
    let mut from_backup = by_conversion.clone();
    from_backup[1] = COPY_BACKUP;
    let forward = vec![
        steps(MANUAL_STEPS, "Migrating, step by step")[4],
        "systemctl restart aspen-node",
    ];
    for back in [from_backup, by_conversion] {
        for (commands, backend) in [(&back, "redb"), (&forward, "sqlite")] {
            follow(&host, DATA, commands);
            assert!(host.ok(HEALTH).contains(backend));
            assert_eq!(host.ok("aspenctl get later"), "kept");
        }
    }
}

/// Regression test: an installation restarted the legacy node, which then lost writes. So did the
/// rotation of a log file.
#[test]
fn no_package_stops_or_starts_a_legacy_node() {
    for (kind, install, remove) in [
        (Kind::Deb, "dpkg -i", "dpkg -r aspen"),
        (Kind::Rpm, "rpm --nodeps -U --force", "rpm -e aspen"),
    ] {
        let Some(host) = legacy_host(kind) else {
            return;
        };
        let leaves_alone = |script: &str| {
            let before = host.property("aspen-node", "MainPID");
            let output = host.ok(script);
            assert!(output.contains("is a legacy node"), "{output}");
            host.wait_until("test -z \"$(systemctl list-jobs --no-legend)\"");
            assert_eq!(host.property("aspen-node", "MainPID"), before, "{script}");
        };
        leaves_alone(&format!(
            "{install} /root/this; runuser -u aspen -- sh -c 'echo >/var/log/aspen/node.log'
             logrotate --force /etc/logrotate.d/aspen; {remove}"
        ));
        // The packaged unit inherits the running process.
        leaves_alone(&format!("mv {UNIT} /root/unit; {install} /root/this"));
        host.ok(&format!(
            "grep -v ^Restart= /root/unit >{UNIT}; systemctl daemon-reload
             systemctl kill -s KILL aspen-node"
        ));
        host.wait_until("systemctl is-failed aspen-node");
        leaves_alone(&format!("{install} /root/next"));
    }
}
