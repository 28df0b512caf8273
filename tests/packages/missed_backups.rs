//! A night without a backup shows, and no other node's backup takes its place.

use crate::packages::host::Host;

const MISSING: &str = "nightly backup on this machine is missing";
const DROP_IN: &str = "/etc/systemd/system/aspen-backup.service.d/share.conf";

/// systemd records whole seconds.
fn next_second(host: &Host) {
    host.ok("now=$(date +%s); until [ $(date +%s) != $now ]; do sleep 0.1; done");
}

#[test]
fn a_backup_that_systemd_skips_fails_the_status_until_one_is_made() {
    let Some(host) = Host::running() else { return };
    host.wait_until("aspenctl status");
    host.ok("systemctl start aspen-backup; aspenctl status");
    next_second(&host);
    host.write(DROP_IN, "[Service]\nReadWritePaths=/mnt/share\n");
    host.ok("systemctl daemon-reload; systemctl start aspen-backup || :");
    let status = host.ok("! aspenctl status 2>&1");
    assert!(status.contains(MISSING), "{status}");
    host.ok("mkdir /mnt/share; systemctl start aspen-backup; aspenctl status");
}

#[test]
fn a_node_that_is_down_for_a_night_keeps_its_directory_and_misses_its_backup() {
    let Some(host) = Host::running() else { return };
    host.ok("aspenctl put key packaged; systemctl start aspen-backup");
    host.write(
        "/etc/systemd/system/kv.service",
        "[Service]\nType=notify\nUser=aspen\nStateDirectory=kv\n\
         ExecStart=/usr/bin/aspen-node --config /dev/null --http-addr 127.0.0.1:8081\n",
    );
    next_second(&host);
    host.ok("systemctl stop aspen-node; systemctl start kv; systemctl start aspen-backup");
    let backups = host.ok("cd /var/backups/aspen; ls aspen-*.db */aspen-*.db | sed 's/aspen-.*//'");
    assert_eq!(backups, "kv.service/");
    assert_eq!(host.ok("ls /var/backups/aspen/*.db | wc -l"), "1");
    host.ok("systemctl start aspen-node");
    host.wait_until(&format!("aspenctl status 2>&1 | grep -q '{MISSING}'"));
}

/// Every test of `aspenctl status` relies on this: a night that ended while its node was down would fail it.
#[test]
fn no_timer_elapses_on_a_test_machine() {
    let Some(host) = Host::running() else { return };
    for timer in ["aspen-backup.timer", "aspen-renew.timer"] {
        let next = host.property(timer, "NextElapseUSecRealtime");
        assert!(next.contains(" 2199-"), "{timer}: {next}");
    }
}
