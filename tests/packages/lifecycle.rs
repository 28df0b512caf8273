//! The life cycle of the Debian package, from installation to purge, and how system tools (presets,
//! needrestart, logrotate) work with it.

use crate::packages::artifacts::{Kind, NEXT_VERSION};
use crate::packages::host::{HEALTH, Host};

const PUT: &str = r#"curl -sf -X PUT -H 'Content-Type: application/json' -d '{"value":"kept"}' \
    http://localhost:8080/api/kv/key"#;
const GET: &str = "curl -sf http://localhost:8080/api/kv/key";
const KEPT: &str = r#"{"key":"key","value":"kept"}"#;

#[test]
fn a_first_installation_starts_nothing_and_says_how_to() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    let output = host.dpkg("-i /root/this");
    assert!(
        output.contains("systemctl enable --now aspen-node"),
        "{output}"
    );
    assert_eq!(host.state(), "ii");
    assert_eq!(
        host.printed("systemctl is-enabled aspen-node"),
        "disabled\n"
    );
    assert_eq!(host.printed("systemctl is-active aspen-node"), "inactive\n");
    let modes =
        "stat -c '%a %U %G %n' /etc/aspen/config.toml /etc/aspen /var/lib/aspen /var/log/aspen";
    assert_eq!(
        host.ok(modes),
        "640 aspen aspen /etc/aspen/config.toml\n755 aspen aspen /etc/aspen\n\
         750 aspen aspen /var/lib/aspen\n750 aspen aspen /var/log/aspen"
    );
    assert_eq!(host.ok("dpkg-query -W -f '${Conffiles}' aspen"), "");
    // Follow the printed advice.
    host.ok("systemctl enable -q --now aspen-node");
    host.ok(HEALTH);
    host.ok("grep -q 'Storage backend initialized: sqlite' /var/log/aspen/node.log");
    let explained = host.ok("journalctl --sync; journalctl -q -x _COMM=aspen-node");
    assert!(explained.contains("Defined-By: Aspen"), "{explained}");
    let processes = host.ok("ps -o user= -C aspen-node");
    assert_eq!(processes, "aspen");
}

/// The first boot of an image applies presets, and Debian enables every unit that no preset names.
/// The last part removes Aspen's preset to show that it is needed.
#[test]
fn the_first_boot_of_an_image_neither_enables_nor_disables_the_node() {
    let Some(host) = Host::installed() else {
        return;
    };
    let boot_first = || {
        host.ok("echo uninitialized >/etc/machine-id");
        host.reboot();
        assert_ne!(host.ok("cat /etc/machine-id"), "uninitialized");
    };
    boot_first();
    assert_eq!(
        host.printed("systemctl is-enabled aspen-node"),
        "disabled\n"
    );
    assert_eq!(host.ok("ls -A /var/lib/aspen"), "");
    host.ok("systemctl enable -q aspen-node");
    boot_first();
    host.wait_until(HEALTH);

    host.ok(
        "systemctl disable -q --now aspen-node; rm /var/lib/aspen/* /etc/aspen/cluster-id-*
         rm /usr/lib/systemd/system-preset/50-aspen.preset",
    );
    boot_first();
    assert_eq!(host.printed("systemctl is-enabled aspen-node"), "enabled\n");
    host.wait_until("test -s /var/lib/aspen/state-machine.db");
}

#[test]
fn the_nightly_backup_is_on_by_default_and_an_upgrade_leaves_it_off() {
    let Some(host) = Host::installed() else {
        return;
    };
    let timer =
        "systemctl is-enabled aspen-backup.timer || :; systemctl is-active aspen-backup.timer";
    assert_eq!(host.printed(timer), "enabled\nactive\n");
    assert_eq!(
        host.ok("systemctl start aspen-backup; ls -A /var/backups/aspen"),
        ""
    );
    host.ok("systemctl disable -q --now aspen-backup.timer");
    host.dpkg("-i /root/next");
    assert_eq!(host.printed(timer), "disabled\ninactive\n");

    host.ok("systemctl start aspen-node");
    host.ok(PUT);
    host.ok("systemctl start aspen-backup");
    let verified = host.ok("aspenctl verify /var/backups/aspen/aspen-*.db");
    assert!(verified.contains("the file is intact"), "{verified}");
    let modes = "stat -c '%a %U' /var/backups/aspen /var/backups/aspen/aspen-*.db";
    assert_eq!(host.ok(modes), "700 aspen\n600 aspen");
}

/// Regression test: the backup read the node's whole configuration, lacked the cluster's secret,
/// and failed every night.
#[test]
fn the_nightly_backup_needs_no_secret_of_a_cluster() {
    let Some(host) = Host::running() else { return };
    host.ok("mkdir -p -m 700 /etc/credstore
         printf b6c5a1f0e7d24938a1b2c3d4e5f60718 >/etc/credstore/aspen-node.cluster.secret
         echo 'ASPEN_CLUSTER__PEER_LISTEN=0.0.0.0:7000' >>/etc/default/aspen-node
         systemctl restart aspen-node");
    host.ok(PUT);
    host.ok("systemctl start aspen-backup; aspenctl status");
    host.ok("aspenctl verify /var/backups/aspen/aspen-*.db");
}

#[test]
fn reinstalling_restores_the_node_and_purging_keeps_the_data() {
    let Some(host) = Host::running() else { return };
    host.ok(PUT);
    host.ok(
        "echo '# by hand' >>/etc/aspen/config.toml; echo '# by hand' >>/etc/default/aspen-node",
    );
    host.ok("systemctl enable -q --now aspen-backup.timer");
    let before = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");

    // A run of dpkg that was killed leaves this directory.
    host.ok("mkdir -p /var/lib/dpkg/tmp.ci");
    host.ok("dpkg-reconfigure -f noninteractive aspen 2>&1; systemctl is-active aspen-node");
    host.dpkg("-r aspen");
    assert_eq!(host.printed("pgrep -c -x aspen-node"), "0\n");
    assert_eq!(host.property("aspen-node", "LoadState"), "not-found");
    let after = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");
    assert_eq!(after, before);
    host.ok("logrotate --force /etc/logrotate.d/aspen 2>&1");
    // Older debhelper scripts mask the unit when a package is removed.
    host.ok(
        "DPKG_MAINTSCRIPT_PACKAGE=aspen deb-systemd-helper mask aspen-node.service
         test -L /etc/systemd/system/aspen-node.service",
    );

    // Nothing ran, so nothing is started; but it is still enabled, for the next boot.
    host.dpkg("-i /root/this");
    assert_eq!(host.printed("systemctl is-enabled aspen-node"), "enabled\n");
    host.ok("systemctl is-active aspen-backup.timer");
    host.ok("systemctl start aspen-node");
    assert_eq!(host.ok(GET), KEPT);
    let after = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");
    assert_eq!(after, before);

    let output = host.dpkg("-P aspen");
    assert!(
        output.contains("/var/lib/aspen is kept. If nobody needs it: rm -r /var/lib/aspen"),
        "{output}"
    );
    assert_eq!(
        host.printed("dpkg-query -W aspen"),
        "dpkg-query: no packages found matching aspen\n"
    );
    let left = "find / -xdev \\( -path /proc -o -path /root -o -path '/var/log/journal*' \\) -prune \
                -o -name '*aspen*' -print";
    assert_eq!(host.ok(left), "/var/lib/aspen");
    host.ok("systemctl daemon-reload; ! systemctl list-unit-files | grep aspen");

    host.dpkg("-i /root/this");
    assert_eq!(
        host.printed("systemctl is-enabled aspen-node"),
        "disabled\n"
    );
    host.ok("systemctl start aspen-node");
    assert_eq!(host.ok(GET), KEPT);
}

#[test]
fn the_package_can_be_downgraded() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    host.dpkg("-i /root/next");
    host.ok("systemctl enable -q --now aspen-node");
    host.ok(PUT);
    let files = "/etc ! -path '/etc/needrestart/*'";
    let before = host.snapshot(files);
    let output = host.dpkg("-i /root/this");
    // Debian 12 and 13 say it differently.
    let from = [
        format!("downgrading aspen from 1:{NEXT_VERSION}-1"),
        format!("downgrading aspen (1:{NEXT_VERSION}-1)"),
    ];
    assert!(from.iter().any(|from| output.contains(from)), "{output}");
    assert_eq!(host.ok(GET), KEPT);
    assert_eq!(host.starts("aspen-node"), 2);
    assert_eq!(host.snapshot(files), before);
}

/// This happens when the operator's connection breaks or the terminal is closed.
#[test]
fn an_upgrade_that_is_killed_while_it_waits_is_finished_by_dpkg_later() {
    let Some(host) = Host::running() else { return };
    // Keep the node's next start waiting for as long as /run/hold exists.
    host.ok("systemctl stop aspen-node
         mkdir -p /run/systemd/system/aspen-node.service.d
         printf '[Service]\\nExecStartPre=+/usr/bin/sh -c \"while test -e /run/hold; do sleep 0.1; done\"\\n' \
           >/run/systemd/system/aspen-node.service.d/test.conf
         systemctl daemon-reload; systemctl start aspen-node
         touch /run/hold; setsid dpkg -i /root/next >/dev/null 2>&1 &");
    host.wait_until("test \"$(systemctl show -P SubState aspen-node)\" = start-pre");
    host.ok(
        "pkill -KILL -x dpkg; pkill -KILL -f [a]spen.postinst; pkill -KILL -f [r]estart-nodes
         pkill -KILL -x systemctl",
    );
    assert_eq!(host.state(), "iF");
    // The running start may be a migration of hours, so it must not be restarted.
    let start = host.property("aspen-node", "InvocationID");
    // It goes on once the package's script waits for it.
    host.ok(
        "{ until pgrep -fx 'systemctl start -- aspen-node.service'; do sleep 0.1; done
           rm /run/hold; } >/dev/null 2>&1 &",
    );
    host.dpkg("--configure -a");
    assert_eq!(host.property("aspen-node", "InvocationID"), start);
    assert_eq!(host.state(), "ii");
    host.ok(HEALTH);
}

#[test]
fn an_upgrade_refuses_no_connection() {
    let Some(host) = Host::running() else { return };
    host.assert_no_refusal_during("dpkg -i /root/next");
    assert_eq!(host.starts("aspen-node"), 2);
}

/// Debian policy 9.3.3.2: `policy-rc.d` can forbid restarts, for example while an image is built.
#[test]
fn an_upgrade_restarts_nothing_where_that_is_forbidden() {
    let Some(host) = Host::running() else { return };
    host.ok(
        "printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d",
    );
    let output = host.dpkg("-i /root/next");
    assert!(
        output.contains("aspen-node.service runs the old program"),
        "{output}"
    );
    assert_eq!(host.starts("aspen-node"), 1);
    host.ok(HEALTH);
}

#[test]
fn needrestart_restarts_a_node_whose_libraries_were_replaced_like_any_restart() {
    let Some(host) = Host::running() else { return };
    host.ok(PUT);
    host.ok(
        "library=$(ls /lib/*/libgcc_s.so.1); cp $library /run/new; install /run/new $library.new
         mv $library.new $library",
    );
    let output = host.ok("needrestart -r a -m a 2>&1 </dev/null");
    assert!(
        output.contains("systemctl restart aspen-node.service"),
        "{output}"
    );
    assert_eq!(host.starts("aspen-node"), 2);
    assert_eq!(host.property("aspen-node", "Result"), "success");
    assert_eq!(host.ok(GET), KEPT);
}

#[test]
fn needrestart_spares_a_node_that_the_package_has_spared() {
    let Some(host) = Host::running() else { return };
    host.ok("echo 'of_earlier_release = 1' >>/etc/aspen/config.toml
         echo '# Written by the package aspen. It was shorter.' >/etc/needrestart/conf.d/aspen.conf");
    assert!(host.dpkg("-i /root/next").contains("refuses its settings"));
    host.ok("needrestart -r a -m a </dev/null");
    assert_eq!(host.starts("aspen-node"), 1);
    host.ok(HEALTH);
}

#[test]
fn a_purge_keeps_the_tokens_that_protect_the_data() {
    let Some(host) = Host::running() else { return };
    host.ok(PUT);
    host.ok("sed -i 's/^#token = .*/token = \"0123456789abcdef0123\"/' /etc/aspen/config.toml");
    host.dpkg("-P aspen");
    host.dpkg("-i /root/this");
    host.ok("systemctl start aspen-node");
    let status = "curl -so /dev/null -w '%{http_code}' localhost:8080/api/keys";
    assert_eq!(host.ok(status), "401");
}

#[test]
fn status_says_what_does_not_start_by_itself() {
    let Some(host) = Host::running() else { return };
    assert!(!host.ok("aspenctl status").contains("systemctl enable"));
    host.ok("systemctl disable -q aspen-node aspen-backup.timer");
    let printed = host.ok("aspenctl status");
    for note in printed
        .lines()
        .filter(|line| line.contains("systemctl enable"))
    {
        host.ok(note.rsplit_once("run: ").unwrap().1.trim_end_matches(')'));
    }
    host.ok("systemctl is-enabled aspen-node && systemctl is-enabled aspen-backup.timer");
    host.ok("systemctl stop aspen-node; rm /var/lib/aspen/*");
    assert!(host.printed("aspenctl status").contains("It holds no data"));
}

#[test]
fn the_log_is_rotated_under_a_running_node_and_starts_none_that_is_stopped() {
    let Some(host) = Host::running() else { return };
    let pid = host.property("aspen-node", "MainPID");
    let rotate = "logrotate --force /etc/logrotate.d/aspen 2>&1";
    assert_eq!(host.ok(rotate), "");
    host.wait_until("test -s /var/log/aspen/node.log");
    // systemd calls a unit failed that is stopped while it reloads.
    host.wait_until("test \"$(systemctl is-active aspen-node)\" = active");
    assert_eq!(host.property("aspen-node", "MainPID"), pid);
    host.ok("systemctl stop aspen-node
         grep -q 'Stopped in ' /var/log/aspen/node.log
         grep -q 'Storage backend initialized' /var/log/aspen/node.log.1");
    assert_eq!(host.ok(rotate), "");
    assert_eq!(host.printed("systemctl is-active aspen-node"), "inactive\n");
    let modes = host.ok("stat -c '%a %U' /var/log/aspen/node.log* | sort -u");
    assert_eq!(modes, "640 aspen");
}

#[test]
fn the_package_respects_the_operators_rotation_backups_policy_and_other_roots() {
    let Some(host) = Host::running() else { return };
    let rotate = "logrotate --force /etc/logrotate.conf 2>&1";
    let rule = "/var/log/aspen/*.log {\n    missingok\n}\n";
    // logrotate reads this file after ours, and the next one before it.
    host.write("/etc/logrotate.d/kv", rule);
    assert_eq!(host.ok(rotate), "");
    host.ok("mv /etc/logrotate.d/kv /etc/logrotate.d/app");
    host.dpkg("-i /root/next");
    assert_eq!(host.ok(rotate), "");

    let mode = host.ok(
        "chgrp backup /var/backups/aspen; chmod 750 /var/backups/aspen
         systemd-tmpfiles --create aspen.conf; stat -c '%a %G' /var/backups/aspen",
    );
    assert_eq!(mode, "750 backup");

    let before = (host.snapshot("/etc"), host.starts("aspen-node"));
    host.ok(
        "mkdir -p /image/etc /image/var/lib/dpkg; cp -r /etc/dpkg /image/etc
         dpkg='dpkg --root=/image --force-script-chrootless --force-depends'
         $dpkg -i /root/this; test -s /image/etc/aspen/config.toml; $dpkg -P aspen",
    );
    assert_eq!((host.snapshot("/etc"), host.starts("aspen-node")), before);

    host.ok(
        "printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d",
    );
    host.dpkg("-r aspen");
    host.ok(HEALTH);
}
