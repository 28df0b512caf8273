//! A machine on which a package has installed the node, with the data of a
//! legacy node, and what tests ask of it.

use super::Machine;
use crate::outcome::operators_lines;
use crate::paths::{all_programs, repository};
use std::io::Read as _;
use std::ops::Deref;

const CONFIG: &str = r#"# Kept by hand.
[cluster]
storage_backend = "redb"  # the old one

[log]
file = "/var/log/aspen/node.log"
"#;
/// Of a node that is alone in its cluster, so that it can serve.
const LEGACY: &str = "alone-redb-2.6-clean";

/// The legacy state machine.
pub const SOURCE: &str = "/var/lib/aspen/state-machine.redb";
/// Polls `/health` until the node is healthy, because it reports even a briefly slow disk. Fails if
/// the node does not answer.
pub const HEALTH: &str = "curl -sf --retry 60 --retry-delay 1 http://localhost:8080/health";
/// Succeeds where the node has opened its storage and serves.
pub const SERVES: &str =
    r#"curl -sf 'http://localhost:8080/livez?verbose' | grep -q '"phase":"serving"'"#;
/// Succeeds while rows are copied.
pub const COPYING: &str = "systemctl show -P StatusText aspen-node | grep -q '^Migrating .*: copy'";

/// Installs the node as a package does, enabled, with the data of a legacy node:
/// the golden files called `data`.
pub(super) fn install(machine: &Machine, config: &str, data: &str) {
    machine.write(
        "/usr/lib/systemd/system/aspen-node.service",
        include_str!("../../../systemd/aspen-node.service"),
    );
    machine.write(
        "/usr/lib/systemd/catalog/aspen.catalog",
        include_str!("../../../systemd/aspen.catalog"),
    );
    machine.ok("useradd --system --home-dir /var/lib/aspen --shell /usr/sbin/nologin aspen");
    provision(machine, config, data);
    machine.ok("journalctl --update-catalog; systemctl daemon-reload
         systemctl -q enable aspen-node; sync -f /");
}

/// Gives an installed node its configuration and the golden files called `data`.
pub(super) fn provision(machine: &Machine, config: &str, data: &str) {
    machine.write("/etc/aspen/config.toml", config);
    let golden = repository().join("tests/fixtures/golden");
    let archive = std::fs::File::open(golden.join(format!("{data}.tar.zst"))).unwrap();
    let mut tar = Vec::new();
    ruzstd::decoding::StreamingDecoder::new(archive)
        .unwrap()
        .read_to_end(&mut tar)
        .unwrap();
    machine.write("/tmp/legacy.tar", tar);
    machine.ok(
        "chown -R aspen:aspen /etc/aspen; chmod 640 /etc/aspen/config.toml
         tar -xf /tmp/legacy.tar --strip-components=1 -C /var/lib/aspen
         chown -R aspen:aspen /var/lib/aspen; chmod 600 /var/lib/aspen/*",
    );
}

impl Machine {
    /// Runs `script` while a client opens one connection after another to the API. In the script,
    /// `served` waits for the next response with keys.
    pub fn assert_no_refusal_during(&self, script: &str) {
        let results = self.ok(&format!(
            "served() {{ tail -n0 -s0.01 -f /run/results | grep -q ' 200'; }}
             : >/run/results; trap 'touch /run/done' EXIT
             until test -e /run/done; do
               curl -sw '%{{stderr}}%{{exitcode}} %{{http_code}}\\n' -H 'Connection: close' \
                 'http://127.0.0.1:8080/api/kv?limit=[1-50]' || true
             done >/dev/null 2>>/run/results &
             served; {{ {script}; }} >&2; served
             touch /run/done; wait; sort /run/results | uniq -c"
        ));
        println!("requests, curl's exit code, status:\n{results}");
        assert!(!results.contains(" 7 000"));
    }
}

/// An installed node; the machine is that of its one test.
pub struct Node {
    machine: Machine,
    /// The SHA-256 of the legacy state machine.
    source: String,
}

impl Deref for Node {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl Node {
    /// A node that is enabled, configured for redb, and not started yet. `None`
    /// where no machine can be had.
    pub fn legacy() -> Option<Self> {
        let machine = Machine::boot(&all_programs())?;
        install(&machine, CONFIG, LEGACY);
        let source = String::new();
        let mut node = Self { machine, source };
        node.source = node.source_hash();
        Some(node)
    }

    /// Edits the configuration as the guide says, durably.
    pub fn configure_sqlite(&self) {
        self.ok(r#"sed -i 's/storage_backend = "redb"/storage_backend = "sqlite"/' /etc/aspen/config.toml; sync -f /"#);
    }

    /// Settings of the unit until the next boot, or the next call.
    pub fn drop_in(&self, settings: &str) {
        self.write(
            "/run/systemd/system/aspen-node.service.d/test.conf",
            format!("[Service]\n{settings}"),
        );
        self.ok("systemctl daemon-reload");
    }

    /// Starts a migration that lasts until somebody intervenes, and waits until
    /// rows are copied. The start after that is a fast one.
    pub fn start_slowly(&self) {
        self.drop_in("Environment=ASPEN_TEST_SLOW_MS_PER_STEP=1000\n");
        self.ok("systemctl restart --no-block aspen-node");
        self.wait_until(COPYING);
        self.drop_in("");
    }

    /// Waits until the node is ready, by itself.
    pub fn wait_until_active(&self) {
        self.wait_until("systemctl is-active -q aspen-node");
    }

    /// A property of the unit.
    pub fn property(&self, name: &str) -> String {
        self.ok(&format!("systemctl show -P {name} aspen-node"))
    }

    /// Properties of the unit must have these values.
    pub fn assert_properties<const N: usize>(&self, wanted: [(&str, &str); N]) {
        for (name, value) in wanted {
            assert_eq!(self.property(name), value, "{name} of {wanted:?}");
        }
    }

    /// The log entries of one event since the machine booted.
    pub fn events(&self, message_id: &str) -> Vec<serde_json::Value> {
        self.journal(&format!("MESSAGE_ID={message_id}"))
    }

    /// The names in the data directory, time stamps of backups left out.
    pub fn listing(&self) -> Vec<String> {
        let names = self.ok("ls -A /var/lib/aspen | sed -E 's/[0-9]{8}-[0-9]{6}$/TIME/'");
        names.lines().map(str::to_owned).collect()
    }

    fn source_hash(&self) -> String {
        self.ok(&format!("sha256sum <{SOURCE}"))
    }

    /// Everything is as it was before the first start.
    pub fn assert_as_found(&self) {
        assert_eq!(self.source_hash(), self.source);
        let files = ["aspen.lock", "raft-log.redb", "state-machine.redb"];
        assert_eq!(self.listing(), files);
        let config = CONFIG.replace("\"redb\"", "\"sqlite\"");
        assert_eq!(self.ok("cat /etc/aspen/config.toml"), config.trim());
    }

    /// Everything is as a migration leaves it, whatever happened on the way.
    pub fn assert_migrated(&self) {
        let health = r#"{"status":"healthy","storage":"sqlite","last_applied":1234}"#;
        assert_eq!(self.ok(HEALTH), health);
        let rows = "sqlite3 -readonly /var/lib/aspen/state-machine.db \
                    'SELECT count(*) FROM state_machine_kv'";
        assert_eq!(self.ok(rows), "1234");
        let backup = self.ok(&format!("cat {SOURCE}.backup-* | sha256sum"));
        assert_eq!(backup, self.source);
        let config = self.ok("cat /etc/aspen/config.toml");
        let kept = CONFIG.replace("\"redb\"", "\"sqlite\"");
        assert_eq!(operators_lines(&config), operators_lines(&kept));
        assert!(config.contains("[cluster.migrated]"), "{config}");
        assert_eq!(
            self.listing(),
            [
                "aspen.lock",
                "migrations.jsonl",
                "raft-log.redb",
                "raft-log.redb.backup-TIME",
                "state-machine.db",
                "state-machine.db-shm",
                "state-machine.db-wal",
                "state-machine.db.applied",
                "state-machine.redb.backup-TIME",
            ]
        );
    }
}
