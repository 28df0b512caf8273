//! A legacy node on a test machine: recorded data, under a program that stands in for the legacy one.

use std::collections::BTreeMap;

use common::recorded::{self, Installation};
use common::rig::{Machine, text};
use serde_json::json;

use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

pub(super) const PROGRAM: &str = include_str!("../../common/rig/legacy-node");
pub(super) const USUAL_DIR: &str = "/var/lib/aspen/data/node-1";
pub(super) const UNITS: &str = "/etc/systemd/system";

/// A machine with the legacy program and the users `aspen` and `kv`, and no package yet.
pub(super) fn machine(kind: Kind) -> Option<Host> {
    let host = Host::boot(kind)?;
    prepare(&host);
    Some(host)
}

pub(super) fn prepare(machine: &Machine) {
    machine.write("/usr/local/bin/aspen-node", PROGRAM);
    machine.ok(
        "chmod 755 /usr/local/bin/aspen-node; install -d -m 1777 /var/log/legacy
         id aspen || useradd --system aspen; useradd --system --create-home kv; chmod 700 /home/kv",
    );
}

/// The recorded unit, with a section that lets it be enabled.
pub(super) fn usual_unit() -> String {
    let unit = std::fs::read_to_string(recorded::file("settings/legacy.service")).unwrap();
    unit + "[Install]\nWantedBy=multi-user.target\n"
}

/// The usual installation, running, with the .deb installed beside it.
pub(super) fn usual<'a>(host: &'a Host, unit: &str, recording: &str) -> LegacyNode<'a> {
    let node = LegacyNode::new(host, unit, USUAL_DIR, recording, "aspen");
    host.write(&format!("{UNITS}/{unit}.service"), usual_unit());
    node.start();
    host.dpkg("-i /root/this");
    node
}

/// Like [`usual`] for the unit `kv`, with these further lines after its `[Service]` section.
pub(super) fn usual_with<'a>(host: &'a Host, lines: &str) -> LegacyNode<'a> {
    let node = LegacyNode::new(host, "kv", USUAL_DIR, "young", "aspen");
    let unit = usual_unit().replace("[Install]", &format!("{lines}\n[Install]"));
    host.write(&format!("{UNITS}/kv.service"), unit);
    node.start();
    host.dpkg("-i /root/this");
    node
}

/// `aspenctl COMMAND` is refused with `code`, by a dry run too, and stops and changes nothing. Returns
/// what it has printed.
pub(super) fn refused_beforehand(host: &Host, command: &str, code: i32) -> String {
    let state = || {
        let files = host.snapshot("/etc/systemd /etc/aspen* /usr/local /run/systemd/system");
        files + &host.ok("pgrep -f '^[^ ]*(perl .*)?/aspen-node' || :")
    };
    let before = state();
    refused(host, &format!("aspenctl {command} --dry-run"), code);
    let printed = refused(host, &format!("aspenctl {command} --yes"), code);
    assert_eq!(state(), before, "{command}: {printed}");
    println!("$ aspenctl {command}\n{printed}");
    printed
}

/// Runs a command that must fail with `code`, and returns what it has printed.
pub(super) fn refused(machine: &Machine, command: &str, code: i32) -> String {
    let ran = machine.run(&format!("{command} 2>&1"));
    let printed = text(&ran.stdout);
    assert_eq!(ran.status.code(), Some(code), "{command}: {printed}");
    printed
}

pub(super) struct LegacyNode<'a> {
    machine: &'a Machine,
    pub(super) unit: String,
    /// As one word of a shell command.
    pub(super) dir: String,
    user: String,
    recording: Installation,
    /// Whether it was recorded during writes, which it may hold without having confirmed them.
    pub(super) was_writing: bool,
    /// The id in the recording, and in the log of starts.
    pub(super) id: u64,
    pub(super) port: u16,
    /// What the node must hold.
    pub(super) rows: BTreeMap<String, String>,
}

impl<'a> LegacyNode<'a> {
    /// Puts the data of node 1 of a recording into `dir`. The test writes the unit.
    pub(super) fn new(
        machine: &'a Machine,
        unit: &str,
        dir: &str,
        recording: &str,
        user: &str,
    ) -> Self {
        Self::member(machine, unit, dir, (recording, 1), user)
    }

    pub(super) fn member(
        machine: &'a Machine,
        unit: &str,
        dir: &str,
        (recording, id): (&str, u64),
        user: &str,
    ) -> Self {
        let mut node = Self {
            machine,
            unit: aspen::internal::shell_quote::word(unit),
            dir: aspen::internal::shell_quote::word(dir),
            user: user.to_owned(),
            recording: Installation::unpack(recording),
            was_writing: recording.contains("-tore-"),
            id,
            port: 8080,
            rows: BTreeMap::new(),
        };
        node.put_data();
        node
    }

    /// Replaces the directory by the recorded one.
    pub(super) fn put_data(&mut self) {
        let data = self.recording.data(self.id);
        for name in common::listing(&data) {
            let content = std::fs::read(data.join(&name)).unwrap();
            self.machine
                .write(&format!("/root/recorded/{name}"), content);
        }
        let Self { dir, user, .. } = self;
        self.machine.ok(&format!(
            "mkdir -p {dir}; find {dir} -mindepth 1 -delete; mv /root/recorded/* {dir}
             chown -R {user}: {dir}; chmod 600 {dir}/*; sync -f {dir}"
        ));
        self.rows = self.recording.expected();
    }

    pub(super) fn start(&self) {
        self.machine.ok(&format!(
            "systemctl daemon-reload; systemctl enable -q --now {}",
            self.unit
        ));
        self.wait_for("legacy on");
    }

    pub(super) fn wait_for(&self, health: &str) {
        self.machine.wait_until(&format!(
            "curl -sf localhost:{}/health | grep -q '{health}'",
            self.port
        ));
    }

    pub(super) fn health(&self) -> String {
        self.machine
            .ok(&format!("curl -sS localhost:{}/health", self.port))
    }

    /// How often the legacy program has started on redb.
    pub(super) fn starts_on_redb(&self) -> usize {
        let starts = self
            .machine
            .ok(&format!("cat /var/log/legacy/node-{} || :", self.id));
        starts.matches("redb").count()
    }

    /// Writes a key as a legacy client does.
    pub(super) fn write(&mut self, key: &str) {
        let body = json!({"command": {"Set": {"key": key, "value": "kept"}}});
        self.post("/write", &body);
        self.rows.insert(key.to_owned(), "kept".to_owned());
    }

    pub(super) fn post(&self, route: &str, body: &serde_json::Value) {
        let curl = "curl -sSf -H 'Content-Type: application/json'";
        self.machine.ok(&format!(
            "{curl} -d '{body}' localhost:{}{route}",
            self.port
        ));
    }

    /// Runs `aspenctl` with `--yes`, which must succeed. Returns what it has printed.
    pub(super) fn ctl(&self, arguments: &str) -> String {
        let printed = self.machine.ok(&format!("aspenctl {arguments} --yes 2>&1"));
        println!("$ aspenctl {arguments}\n{printed}");
        printed
    }

    fn assert_rows(&self, found: &BTreeMap<String, String>) {
        for (key, value) in &self.rows {
            assert_eq!(found.get(key), Some(value), "{key}");
        }
        assert!(self.was_writing || found.len() == self.rows.len());
    }

    /// This release serves every row.
    pub(super) fn assert_upgraded(&self) {
        assert!(self.health().contains(r#""storage":"sqlite""#));
        self.assert_exports_rows(&format!("--endpoint 127.0.0.1:{}", self.port));
    }

    /// The nightly backup saves each node that runs this release. Its files are removed again, because
    /// they would be signs of earlier data.
    pub(super) fn assert_backed_up(&self) {
        let counts = self.machine.ok(
            "systemctl start aspen-backup || { journalctl -u 'aspen-backup*' >&2; false; }
             find /proc/[0-9]*/fd -lname '*/aspen.lock' -printf '%l\n' 2>/dev/null | sort -u | wc -l
             find /var/backups/aspen -name 'aspen-*.db' | wc -l
             rm -rf /var/backups/aspen/* /var/backups/aspen-origins/*",
        );
        let (nodes, backups) = counts.split_once('\n').unwrap();
        assert_eq!(
            backups,
            nodes,
            "{}",
            self.machine.ok("journalctl -u 'aspen-backup*'")
        );
    }

    pub(super) fn assert_exports_rows(&self, options: &str) {
        let export = format!("aspenctl {options} export -");
        let mut rows = BTreeMap::new();
        for line in self.machine.ok(&export).lines() {
            let row: BTreeMap<String, String> = serde_json::from_str(line).unwrap();
            rows.insert(row["key"].clone(), row["value"].clone());
        }
        self.assert_rows(&rows);
    }

    /// The legacy program runs on SQLite, as its own user, and that file has every row.
    pub(super) fn assert_rolled_back(&self) {
        assert_eq!(self.health(), "legacy on sqlite");
        let Self { dir, unit, .. } = self;
        let rows = self.machine.ok(&format!(
            "rm -f /root/rows.db*; for part in '' -wal; do cp {dir}/state-machine.db$part /root/rows.db$part || :; done
             sqlite3 /root/rows.db 'SELECT json_group_object(key, value) FROM state_machine_kv'"
        ));
        let rows: BTreeMap<String, String> = serde_json::from_str(&rows).unwrap();
        self.assert_rows(&rows);
        let user = format!("ps -o user= -p $(systemctl show -P MainPID {unit})");
        assert_eq!(self.machine.ok(&user), self.user);
    }

    /// Forward, a legacy client's write, a reboot, back, a reboot, and forward again. Each command is
    /// also repeated. `options` choose the node.
    pub(super) fn round_trip(&mut self, options: &str) {
        let starts = self.starts_on_redb();
        self.ctl(&format!("upgrade {options}"));
        self.assert_upgraded();
        self.write("later");
        self.machine.reboot();
        self.wait_for("healthy");
        self.assert_upgraded();
        self.assert_backed_up();
        assert!(
            self.ctl(&format!("upgrade {options}"))
                .contains("nothing to do")
        );

        self.ctl(&format!("rollback {options}"));
        self.assert_rolled_back();
        self.machine.reboot();
        self.wait_for("legacy on");
        self.assert_rolled_back();
        assert!(
            self.ctl(&format!("rollback {options}"))
                .contains("nothing to do")
        );

        self.ctl(&format!("upgrade {options}"));
        self.assert_upgraded();
        assert_eq!(self.starts_on_redb(), starts);
    }
}
