//! Commands whose work is done change nothing, and a template keeps out of their way.

use common::rig::Machine;
use serde_json::Value;

use super::legacy_node::refused;
use crate::packages::host::Host;

const JOIN: &str = "aspenctl join /root/cluster.toml --yes";
const CONFIG: &str = "/etc/aspen/config.toml";
const TEMPLATE: &str = r#"
http = { listen = ":8080", tls_certificate = "/etc/aspen-api/node.crt", tls_key = "/etc/aspen-api/node.key" }
cluster.peer_listen = ":7000"
cluster.initial_members.7 = { peer = "127.0.0.1:7000", http = "127.0.0.1:8080" }
"#;

/// Whether `command` says that it has changed something. If not, no file may be new, and no reload logged.
pub(super) fn changes(machine: &Machine, command: &str) -> bool {
    let state = || {
        machine.ok("find /etc/aspen-api /etc/credstore /etc/aspen/*.toml -type f -printf '%p %i %T@\n' | sort
                    systemctl show -P MainPID aspen-node
                    journalctl --sync; journalctl -q -o cat _PID=1 UNIT=aspen-node.service")
    };
    let before = state();
    let report: Value = serde_json::from_str(&machine.ok(&format!("{command} --json"))).unwrap();
    let has_changed = report["changed"].as_bool().unwrap();
    assert_eq!(state() != before, has_changed, "{report}");
    has_changed
}

#[test]
fn a_member_with_a_template_changes_only_when_it_must_and_its_checks_know_its_id() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.write(CONFIG, TEMPLATE);
    host.ok(&format!(
        "aspenctl cluster-file /root/cluster.toml 7=127.0.0.1; {JOIN}"
    ));
    for command in [JOIN, "aspenctl renew", "aspenctl upgrade --yes"] {
        assert!(!changes(&host, command), "{command}");
    }
    for command in [JOIN, "aspenctl renew"] {
        host.ok("rm /etc/aspen-api/node.key");
        assert!(
            changes(&host, command) && !changes(&host, command),
            "{command}"
        );
    }

    // The first run is killed before its reload.
    let accepts = |token: &str| {
        let request =
            format!("curl -skf -H \"Authorization: Bearer {token}\" https://localhost:8080/status");
        host.run(&request).status.success()
    };
    let (old, new) = (
        host.ok("cat /etc/credstore/aspen-node.http.token"),
        "the-token-of-the-operator",
    );
    host.ok(&format!(
        "sed -i '1a second_token = \"{new}\"' /root/cluster.toml"
    ));
    refused(
        &host,
        &format!("{{ ASPEN_TEST_CRASH_AT='step 3' {JOIN} || exit $?; }}"),
        137,
    );
    assert!(!accepts(new) && changes(&host, JOIN) && accepts(&old) && accepts(new));
    host.ok("sed -i '/^token/d; s/^second_token/token/' /root/cluster.toml");
    assert!(changes(&host, JOIN) && !accepts(&old) && accepts(new) && !changes(&host, JOIN));
    assert_eq!(host.ok(&format!("cat {CONFIG}")), TEMPLATE.trim());

    for (wrong, code) in [
        ("node.id = 1", 78),
        ("cluster.storage_backend = 'redb'", 78),
        ("node.data_dir = '/var/lib/aspen/new'", 65),
    ] {
        host.write(CONFIG, format!("{wrong}{TEMPLATE}"));
        refused(&host, "aspen-node --check-config", code);
        refused(&host, "systemctl reload aspen-node", 1);
        host.wait_until("systemctl show -P StatusText aspen-node | grep 'not reloaded'");
        host.write(CONFIG, TEMPLATE);
        host.ok("aspen-node --check-config; systemctl reload aspen-node");
        host.wait_until("! systemctl show -P StatusText aspen-node | grep 'not reloaded'");
    }
    host.ok("systemctl restart aspen-node; aspenctl put k v");
}
