//! A node does not start empty where its machine shows that it had data.

use aspen::telemetry::events;
use common::operator::confirmed;

use super::legacy_node::refused;
use super::unit_settings::{node_in, on_host};
use crate::packages::host::Host;

/// The message with which a restart of `unit` is refused.
fn refusal(host: &Host, unit: &str) -> String {
    refused(host, &format!("systemctl restart {unit}"), 1);
    assert_eq!(host.property(unit, "ExecMainStatus"), "65");
    let entries = host.journal(&format!("MESSAGE_ID={}", events::START_REFUSED));
    let message = entries.last().unwrap()["MESSAGE"].as_str().unwrap();
    println!("{message}");
    message.to_owned()
}

#[test]
fn a_configuration_that_is_put_back_after_an_upgrade_is_refused_with_the_place_of_the_data() {
    on_host(|host| {
        let mut node = node_in(host, "/srv/kv", "", "--data-dir /srv/kv");
        node.start();
        host.dpkg("-i /root/this");
        node.ctl("upgrade");
        node.write("later");
        host.ok("systemctl stop aspen-node; mv /srv/kv /root/disk");
        refused(host, "systemctl start aspen-node", 1);
        host.wait_until("aspenctl status 2>&1 | grep -q 'disk is mounted.*aspenctl restore'");
        host.ok("systemctl stop aspen-node; mv /root/disk /srv/kv");

        host.write("/etc/aspen/config.toml", "node_id = 1\n");
        assert!(refusal(host, "aspen-node").contains("data is in /srv/kv"));
        assert!(refused(host, "aspen-node --dry-run", 65).contains("data is in /srv/kv"));
        host.ok("aspenctl rollback --dry-run");

        host.ok("touch /var/lib/aspen/start-empty; systemctl restart aspen-node");
        let printed = refused(host, "aspenctl rollback --yes", 78);
        assert!(
            printed.contains("set node.data_dir to /srv/kv"),
            "{printed}"
        );
        host.ok("echo 'node.data_dir = \"/srv/kv\"' >>/etc/aspen/config.toml; systemctl restart aspen-node");
        node.assert_upgraded();

        node.ctl("rollback");
        node.ctl("upgrade --keep-unit");
        host.ok("systemctl stop kv; rm -r /srv/kv/*");
        assert!(refusal(host, "kv").contains("keep-unit.conf"));
    });
}

#[test]
fn only_its_own_nightly_backups_stop_an_empty_node_and_the_printed_command_restores_them() {
    let Some(host) = Host::running() else { return };
    host.ok("aspenctl put key aspen-node; systemctl start aspen-backup");
    host.write("/etc/aspen/b.toml", "http.listen = '127.0.0.1:8081'\n");
    host.ok("systemctl start aspen-node@b; aspenctl --endpoint 127.0.0.1:8081 put key aspen-node@b
             systemctl start aspen-backup@b; aspen-node --dry-run --data-dir /root/drill --http-addr 127.0.0.1:0");
    for (unit, dir, port) in [
        ("aspen-node", "aspen", 8080),
        ("aspen-node@b", "aspen-b", 8081),
    ] {
        host.ok(&format!("systemctl stop {unit}; rm -r /var/lib/{dir}/*"));
        let message = refusal(&host, unit);
        assert!(message.contains("mounted"), "{message}");
        host.ok(&confirmed(message.rsplit_once(": ").unwrap().1));
        assert_eq!(
            host.ok(&format!("aspenctl --endpoint 127.0.0.1:{port} get key")),
            unit
        );
    }

    host.write(
        "/etc/aspen/config.toml",
        "node.data_dir = '/mnt/disk/aspen'\n",
    );
    refused(&host, "systemctl restart aspen-node", 1);
    host.wait_until("journalctl -u aspen-node | grep -q '/mnt/disk/aspen belongs on another disk'");
    println!("{}", host.ok("journalctl -u aspen-node -o cat -n 9"));
}

#[test]
fn join_founds_no_cluster_on_a_machine_with_backups_until_the_operator_says_so() {
    let Some(host) = Host::running() else { return };
    host.ok(
        "aspenctl put key value; systemctl start aspen-backup; systemctl stop aspen-node
             rm -r /var/lib/aspen/*; aspenctl cluster-file /root/cluster.toml 1=127.0.0.1",
    );
    let join = "aspenctl join /root/cluster.toml --yes";
    assert!(refused(&host, join, 65).contains("/var/lib/aspen/start-empty"));
    host.ok(&format!(
        "touch /var/lib/aspen/start-empty; {join}; aspenctl put key new"
    ));
}
