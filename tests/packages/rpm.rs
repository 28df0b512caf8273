//! The RPM, by real rpm, with its scriptlets in rpm's order.

use crate::packages::artifacts::Kind;
use crate::packages::host::{HEALTH, Host, MIGRATED};

#[test]
fn installing_starts_nothing_upgrading_restarts_once_and_erasing_keeps_the_data() {
    let Some(host) = Host::boot(Kind::Rpm) else {
        return;
    };
    let output = host.rpm("-i /root/this");
    assert!(
        output.contains("systemctl enable --now aspen-node"),
        "{output}"
    );
    assert_eq!(host.printed("systemctl is-active aspen-node"), "inactive\n");
    assert_eq!(
        host.printed("systemctl is-enabled aspen-node"),
        "disabled\n"
    );
    let owner = "stat -c '%a %U %G' /etc/aspen/config.toml";
    assert_eq!(host.ok(owner), "640 aspen aspen");
    // No installed file differs from the package.
    assert_eq!(host.ok("rpm --verify --nodeps aspen"), "");
    host.ok(
        "systemctl is-enabled aspen-backup.timer; systemctl is-active aspen-backup.timer
         systemctl disable -q --now aspen-backup.timer",
    );
    host.put_legacy_data();
    host.ok("systemctl enable -q --now aspen-node");
    assert_eq!(host.ok(HEALTH), MIGRATED);

    host.ok("echo '# By hand.' >>/etc/default/aspen-node");
    let before = host.snapshot("/etc/aspen /etc/default/aspen-node");
    let output = host.rpm("-U /root/next");
    assert!(
        output.contains("Restarting aspen-node.service."),
        "{output}"
    );
    assert_eq!(host.ok(HEALTH), MIGRATED);
    assert_eq!(host.starts("aspen-node"), 2);
    assert_eq!(host.snapshot("/etc/aspen /etc/default/aspen-node"), before);
    assert_eq!(host.printed("systemctl is-enabled aspen-node"), "enabled\n");
    assert_eq!(
        host.property("aspen-backup.timer", "UnitFileState"),
        "disabled"
    );

    // And back.
    host.rpm("-U --oldpackage /root/this");
    assert_eq!(host.starts("aspen-node"), 3);
    host.ok("systemctl stop aspen-node");
    host.rpm("-U /root/next");
    assert_eq!(host.printed("systemctl is-active aspen-node"), "inactive\n");

    // Erasing keeps the configuration. Otherwise a reinstallation would start a different, empty
    // node.
    host.ok("systemctl start aspen-node; systemctl enable -q aspen-node@a");
    let before = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");
    host.rpm("-e aspen");
    let after = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");
    assert_eq!(after, before);
    assert_eq!(host.printed("pgrep -c -x aspen-node"), "0\n");
    host.ok(
        "test -s /var/lib/aspen/state-machine.db; test -s /etc/aspen/config.toml
         ! ls /etc/systemd/system/multi-user.target.wants | grep aspen || exit 1
         ! systemctl list-unit-files | grep aspen",
    );
    host.rpm("-i /root/this");
    let after = host.snapshot("/etc/aspen /etc/default/aspen-node /etc/logrotate.d/aspen");
    assert_eq!(after, before);
    host.ok("systemctl start aspen-node");
    assert_eq!(host.ok(HEALTH), MIGRATED);
}

/// Makes and installs a package of the legacy kind, which owns the configuration.
fn legacy(scriptlets: &str) -> Option<Host> {
    let host = Host::boot(Kind::Rpm)?;
    let spec = "Name: aspen\nVersion: 0.0.9\nRelease: 1\nSummary: t\nLicense: t\nBuildArch: noarch\n\
                %description\nt\n%install\nmkdir -p %{buildroot}/etc/aspen %{buildroot}/etc/default\n\
                echo '#' >%{buildroot}/etc/default/aspen-node\n\
                printf '[cluster]\\nstorage_backend = \"redb\"\\n' >%{buildroot}/etc/aspen/config.toml\n\
                %files\n%dir /etc/aspen\n%config /etc/aspen/config.toml\n%config(noreplace) /etc/default/aspen-node\n";
    host.write("/root/legacy.spec", format!("{spec}{scriptlets}"));
    host.ok("rpmbuild --quiet -bb --define '_topdir /root/work' --define '_rpmdir /root' /root/legacy.spec 2>/dev/null");
    host.rpm("-i /root/noarch/aspen-0.0.9-1.noarch.rpm");
    Some(host)
}

/// rpm removes an unchanged %config file of the replaced package, and renames a changed one. The
/// legacy package owns the environment file too.
#[test]
fn the_configuration_of_a_legacy_package_survives_the_upgrade() {
    for edit in ["true", "echo '# By hand.' >>/etc/aspen/config.toml"] {
        let Some(host) = legacy("") else { return };
        host.ok(edit);
        host.ok("echo ASPEN_CLUSTER__SQLITE__POOL_SIZE=7 >>/etc/default/aspen-node");
        let before = host.ok("cat /etc/aspen/config.toml");
        host.rpm("-U /root/this");
        assert_eq!(host.ok("cat /etc/aspen/config.toml"), before);
        assert_eq!(host.ok("stat -c %U /etc/aspen/config.toml"), "aspen");
        assert_eq!(host.ok("ls -A /etc/aspen"), "config.toml");
        host.ok("grep -q POOL_SIZE=7 /etc/default/aspen-node; test -s /etc/logrotate.d/aspen");
    }
}

/// Regression test: the template replaced the configuration, and that caused a migration.
#[test]
fn the_configuration_of_a_legacy_package_survives_an_interrupted_upgrade() {
    // Kills rpm after it has removed the old package's files.
    let kill = "%postun\ntest -e /root/broken || { touch /root/broken; kill -KILL $PPID; }\n";
    let Some(host) = legacy(kill) else { return };
    let before = host.ok("cat /etc/aspen/config.toml");
    host.ok("! rpm --nodeps -U /root/this || exit 1; test -e /root/broken; test ! -e /etc/aspen/config.toml");
    host.rpm("-U /root/next");
    assert_eq!(host.ok("cat /etc/aspen/config.toml"), before);
    assert_eq!(
        host.ok("stat -c '%a %U' /etc/aspen/config.toml"),
        "644 aspen"
    );
}

#[test]
fn a_failed_migration_does_not_fail_the_rpm_transaction_and_the_output_names_the_file() {
    let Some(host) = Host::boot(Kind::Rpm) else {
        return;
    };
    host.rpm("-i /root/this");
    host.ok("systemctl enable -q --now aspen-node; systemctl stop aspen-node; rm /var/lib/aspen/*.db* /var/lib/aspen/raft-log.redb");
    host.put_legacy_data();
    host.ok("truncate -s 100000 /var/lib/aspen/state-machine.redb; ! systemctl start aspen-node");
    // An upgrade tries to start a failed node again.
    let output = host.rpm("-U /root/next");
    assert!(
        output.contains("aspen-node.service has not started, and is down"),
        "{output}"
    );
    assert!(
        output.contains("/var/lib/aspen/state-machine.redb"),
        "{output}"
    );
    assert_eq!(host.property("aspen-node", "ActiveState"), "failed");
    assert_eq!(
        host.ok("rpm -q aspen | cut -d- -f2"),
        crate::packages::artifacts::NEXT_VERSION
    );
}
