//! What surrounds a legacy node: an init script, a late address or disk, a strict kernel, a lost member.

use super::clusters::{VIA, legacy_cluster, members, on_machines, run};
use super::legacy_node::{LegacyNode, UNITS, refused, refused_beforehand};
use super::unit_settings::{node_in, on_host};

const INIT_SCRIPT: &str = r#"#!/bin/sh
### BEGIN INIT INFO
# Provides: kv
# Default-Start: 2 3 4 5
# Default-Stop: 0 1 6
### END INIT INFO
NAME=kv
DAEMON=/usr/local/bin/aspen-node
[ -r /etc/default/$NAME ] && . /etc/default/$NAME
case "$1" in
  start) start-stop-daemon --start --background --make-pidfile --pidfile /run/kv.pid --chuid kv \
    --chdir /srv --startas $DAEMON -- --node-id 1 --data-dir kv ;;
  stop) start-stop-daemon --stop --retry 5 --pidfile /run/kv.pid ;;
esac
"#;

/// Regression: the script was taken for the node, so there was no undo and no rollback.
#[test]
fn a_node_under_an_init_script_is_known_by_its_process_and_refused_without_one() {
    on_host(|host| {
        let mut node = LegacyNode::new(host, "kv", "/srv/kv", "young", "kv");
        host.write("/etc/init.d/kv", INIT_SCRIPT);
        host.write("/etc/default/kv", "export ASPEN_STORAGE_BACKEND=redb\n");
        // As systemd-sysv-generator writes it.
        host.write(
            &format!("{UNITS}/kv.service"),
            "[Service]\nType=forking\nGuessMainPID=no\nRemainAfterExit=yes\nKillMode=process\n\
             ExecStart=/etc/init.d/kv start\nExecStop=/etc/init.d/kv stop\n\
             [Install]\nWantedBy=multi-user.target\n",
        );
        host.ok("chmod 755 /etc/init.d/kv; systemctl enable -q kv");
        host.dpkg("-i /root/this");
        let printed = refused_beforehand(host, "upgrade", 78);
        assert!(printed.contains("cannot follow"), "{printed}");

        host.ok("systemctl start kv");
        node.wait_for("legacy on redb");
        let printed = node.ctl("upgrade");
        assert!(
            printed.contains("/usr/local/bin/aspen-node, as"),
            "{printed}"
        );
        node.write("later");
        host.reboot();
        node.wait_for("healthy");
        node.assert_upgraded();

        node.ctl("rollback");
        assert_eq!(node.health(), "legacy on sqlite");
        host.reboot();
        node.wait_for("legacy on sqlite");
        node.ctl("upgrade");
        node.assert_upgraded();
        assert_eq!(node.starts_on_redb(), 1);
    });
}

#[test]
fn an_upgraded_node_outlasts_a_late_disk_a_taken_port_and_an_emptied_configuration() {
    on_host(|host| {
        host.write(
            &format!("{UNITS}/srv-kv.mount"),
            "[Mount]\nWhat=/mnt/disk\nWhere=/srv/kv\nType=none\nOptions=bind\n",
        );
        // Only this machine's view of the setting changes.
        host.ok(
            "mkdir /mnt/disk; systemctl daemon-reload; systemctl start srv-kv.mount
                 echo 0 >/run/zero; mount --bind /run/zero /proc/sys/user/max_user_namespaces",
        );
        let node = node_in(host, "/srv/kv", "", "--data-dir /srv/kv");
        node.start();
        host.dpkg("-i /root/this");
        node.ctl("upgrade");
        assert_eq!(host.property("aspen-node", "PrivateUsers"), "no");

        host.ok("systemctl stop aspen-node; : >/etc/aspen/config.toml");
        assert!(node.ctl("upgrade").contains("written as it was"));
        node.assert_upgraded();

        let restarts = |count: u8| {
            host.wait_until(&format!(
                "test $(systemctl show -P NRestarts aspen-node) -ge {count}"
            ));
        };
        let fails = "[Unit]\nAssertPathExists=/run/plugged\n";
        host.write(&format!("{UNITS}/srv-kv.mount.d/late.conf"), fails);
        host.write(
            &format!("{UNITS}/aspen-node.service.d/fast.conf"),
            "[Service]\nRestartSec=10ms\n",
        );
        host.ok("systemctl stop aspen-node srv-kv.mount; systemctl daemon-reload");
        refused(host, "systemctl restart aspen-node", 1);
        restarts(2);
        host.ok("systemd-run -q --socket-property=ListenStream=127.0.0.1:8080 --unit=other true");
        host.ok("touch /run/plugged");
        host.wait_until("systemctl is-active srv-kv.mount");
        // The unit used to give up after 20 starts.
        restarts(22);
        host.ok("systemctl stop other.socket");
        node.wait_for("healthy");
        node.assert_upgraded();
    });
}

#[test]
fn a_legacy_cluster_with_a_lost_member_is_upgraded_as_the_refusal_says() {
    on_machines(2, |machines| {
        let nodes = legacy_cluster(machines, "cluster", &[1, 2]);
        let first = &machines[0];
        run(
            first,
            "aspenctl cluster-file cluster.toml --insecure 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        let upgrade = "aspenctl upgrade --cluster /root/cluster.toml";
        let printed = refused(first, &format!("{upgrade} {VIA}"), 75);
        assert!(printed.contains("without --via"), "{printed}");
        let second = "ssh 10.0.0.2 aspenctl upgrade --cluster - --yes </root/cluster.toml";
        std::thread::scope(|scope| {
            scope.spawn(|| run(first, &format!("{upgrade} --yes")));
            scope.spawn(|| run(first, second));
            first.wait_until("aspenctl members remove 3");
        });
        assert_eq!(members(first).len(), 2);
        nodes[1].assert_upgraded();
    });
}
