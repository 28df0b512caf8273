//! Upgrades by dpkg, from a package of the legacy kind and from this release.

use crate::packages::artifacts::Kind;
use crate::packages::host::{HEALTH, Host, MIGRATED, SERVES};
use aspen::internal::events;
use common::outcome::operators_lines;

/// The configuration of the legacy package, where it is a conffile.
const LEGACY_CONFIG: &str = "# The node.\n[cluster]\nstorage_backend = \"redb\"\n";
/// The drop-in with which tests change the unit.
const DROP_IN: &str = "/etc/systemd/system/aspen-node.service.d/test.conf";
const SOURCE: &str = "/var/lib/aspen/state-machine.redb";

/// Builds and installs a legacy package, and starts its node. The configuration is a conffile and
/// the data is in redb. The program is a stub that only has to run until it is stopped.
fn legacy() -> Option<Host> {
    let host = Host::boot(Kind::Deb)?;
    host.write("/root/old/etc/aspen/config.toml", LEGACY_CONFIG);
    host.write(
        "/root/old/usr/bin/aspen-node",
        "#!/bin/sh\nexec sleep infinity\n",
    );
    host.write(
        "/root/old/lib/systemd/system/aspen-node.service",
        "[Service]\nUser=aspen\nExecStart=/usr/bin/aspen-node\nStateDirectory=aspen\n\
         [Install]\nWantedBy=multi-user.target\n",
    );
    host.write(
        "/root/old/DEBIAN/control",
        "Package: aspen\nVersion: 0.0.9\nArchitecture: all\nMaintainer: T <t@localhost>\nDescription: t\n",
    );
    host.write("/root/old/DEBIAN/conffiles", "/etc/aspen/config.toml\n");
    host.write(
        "/root/old/DEBIAN/postinst",
        "#!/bin/sh\nid aspen >/dev/null 2>&1 || useradd --system --home-dir /var/lib/aspen aspen\n\
         systemctl daemon-reload; systemctl enable -q --now aspen-node\n",
    );
    host.ok(
        "chmod 755 /root/old/usr/bin/aspen-node /root/old/DEBIAN/postinst
         dpkg-deb -Zgzip --root-owner-group -b /root/old /root/legacy.deb",
    );
    host.dpkg("-i /root/legacy.deb");
    host.put_legacy_data();
    host.ok("chown -R aspen:aspen /var/lib/aspen");
    Some(host)
}

#[test]
fn a_legacy_package_is_replaced_without_a_question_and_its_node_restarted_once() {
    let cases = [
        // Unchanged: owned by root, on redb.
        ("true", "redb", LEGACY_CONFIG.to_owned()),
        // By hand, still on redb.
        (
            "echo '# By hand.' >>/etc/aspen/config.toml",
            "redb",
            format!("{LEGACY_CONFIG}# By hand.\n"),
        ),
        // By hand, and the configuration asks for the migration.
        (
            "sed -i 's/\"redb\"/\"sqlite\"/' /etc/aspen/config.toml",
            "sqlite",
            LEGACY_CONFIG.replace("redb", "sqlite"),
        ),
    ];
    for (edit, storage, kept) in cases {
        let Some(host) = legacy() else { return };
        host.ok(edit);
        let output = host.dpkg("-i /root/this");
        assert_eq!(host.state(), "ii", "{output}");
        // No waiting: dpkg has waited.
        host.ok(SERVES);
        assert_eq!(
            host.ok(HEALTH),
            MIGRATED.replace("sqlite", storage),
            "{output}"
        );
        assert_eq!(host.starts("aspen-node"), 1, "{output}");
        assert_eq!(host.property("aspen-node", "NRestarts"), "0");
        assert_eq!(host.printed("systemctl is-enabled aspen-node"), "enabled\n");
        let config = host.ok("cat /etc/aspen/config.toml");
        assert_eq!(operators_lines(&config), operators_lines(&kept));
        let migrated = config.contains("[cluster.migrated]");
        assert_eq!(migrated, storage == "sqlite", "{config}");
        // After the upgrade, a migration takes only one restart.
        if storage == "redb" {
            host.configure("\"redb\"", "\"sqlite\"");
            host.ok("systemctl restart aspen-node");
            assert_eq!(host.ok(HEALTH), MIGRATED);
            let config = host.ok("cat /etc/aspen/config.toml");
            assert!(config.contains("[cluster.migrated]"), "{config}");
        }
        host.dpkg("-P aspen");
        assert_eq!(
            host.printed("ls /etc/aspen"),
            "ls: cannot access '/etc/aspen': No such file or directory\n"
        );
    }
}

#[test]
fn a_failed_migration_keeps_the_package_installed_and_the_data_unchanged_and_gives_advice() {
    let Some(host) = legacy() else { return };
    host.configure("\"redb\"", "\"sqlite\"");
    host.ok(&format!(
        "cp -a {SOURCE} /root/good; perl -pi -e 's/value 1014 /value 1015 /g' {SOURCE}"
    ));
    let before = host.snapshot("/var/lib/aspen /etc/aspen | grep -v ' /etc/aspen'");
    let output = host.dpkg("-i /root/this");
    assert_eq!(host.state(), "ii", "{output}");
    for part in [
        "aspen-node.service has not started, and is down",
        SOURCE,
        "corrupt",
        "A migration that fails leaves data and configuration as they were",
        "journalctl -x -u aspen-node.service",
    ] {
        assert!(output.contains(part), "{part} is not in: {output}");
    }
    assert_eq!(
        host.snapshot("/var/lib/aspen /etc/aspen | grep -v ' /etc/aspen'"),
        before
    );
    assert_eq!(host.property("aspen-node", "ActiveState"), "failed");
    assert_eq!(host.property("aspen-node", "ExecMainStatus"), "65");
    assert_eq!(host.property("aspen-node", "NRestarts"), "0");
    let status = host.printed("systemctl status --full --no-pager aspen-node");
    assert!(
        status.contains(SOURCE) && status.contains("loses nothing"),
        "{status}"
    );
    // The failure does not block dpkg, and the next upgrade tries again.
    host.ok(&format!("cp -a /root/good {SOURCE}"));
    host.dpkg("-i /root/next");
    assert_eq!(host.ok(HEALTH), MIGRATED);
}

#[test]
fn dpkg_waits_for_a_migration_that_takes_longer_than_the_start_timeout() {
    let Some(host) = legacy() else { return };
    host.configure("\"redb\"", "\"sqlite\"");
    // The migration takes 61 such steps, and each step extends the start timeout.
    host.write(
        DROP_IN,
        "[Service]\nTimeoutStartSec=8s\nEnvironment=ASPEN_TEST_SLOW_MS_PER_STEP=200\n",
    );
    host.dpkg("-i /root/this");
    assert_eq!(host.ok(HEALTH), MIGRATED);
    let time = |name| host.property("aspen-node", name).parse::<u64>().unwrap();
    let took = time("ActiveEnterTimestampMonotonic") - time("InactiveExitTimestampMonotonic");
    assert!(took > 8_000_000, "too fast to show anything: {took} us");
    assert_eq!(host.starts("aspen-node"), 1);
}

#[test]
fn a_running_node_is_not_restarted_where_it_would_find_no_data() {
    let Some(host) = Host::running() else { return };
    host.ok("echo ASPEN_DATA_DIR=/var/lib/aspen/other >>/etc/default/aspen-node");
    let output = host.dpkg("-i /root/next");
    assert!(
        output.contains("runs on, with the old program") && output.contains("/var/lib/aspen/other"),
        "{output}"
    );
    assert_eq!(host.starts("aspen-node"), 1);
}

/// systemd does not restart such a node (exit code 66). Regression test: the upgrade started it on
/// an empty directory.
#[test]
fn a_node_whose_data_was_taken_away_stays_down() {
    let Some(host) = Host::running() else { return };
    host.ok("mkdir /root/away; mv /var/lib/aspen/* /root/away");
    host.wait_until("test \"$(systemctl is-active aspen-node)\" = failed");
    let output = host.dpkg("-i /root/next");
    assert!(output.contains("aspen-node.service stays down"), "{output}");
    assert_eq!(host.starts("aspen-node"), 1);
    assert_eq!(host.ok("ls /var/lib/aspen"), "");
}

#[test]
fn an_upgrade_does_not_prompt_and_restarts_a_running_node_once() {
    for edit in [
        "true",
        "for file in /etc/aspen/config.toml /etc/default/aspen-node /etc/logrotate.d/aspen
                           do echo '# By hand.' >>$file; done",
    ] {
        let Some(host) = Host::running() else { return };
        host.ok(edit);
        // The package writes the rule for needrestart again.
        let files = "/etc ! -path '/etc/needrestart/*'";
        let before = host.snapshot(files);
        host.dpkg("-i /root/next");
        assert_eq!(host.state(), "ii");
        assert_eq!(host.snapshot(files), before);
        host.ok(HEALTH);
        assert_eq!(host.starts("aspen-node"), 2);
        assert_eq!(host.property("aspen-node", "NRestarts"), "0");
        let stopped = host.journal(&format!("MESSAGE_ID={}", events::NODE_STOPPED));
        assert_eq!(stopped.len(), 1, "it ended in order");
    }
}

#[test]
fn an_upgrade_does_not_start_a_stopped_node_whether_it_is_enabled_disabled_or_masked() {
    let Some(host) = Host::running() else { return };
    for (how, enabled) in [
        ("systemctl stop aspen-node", "enabled\n"),
        ("systemctl disable -q --now aspen-node", "disabled\n"),
        ("systemctl mask -q --now aspen-node", "masked\n"),
    ] {
        host.ok(how);
        let starts = host.starts("aspen-node");
        host.dpkg("-i /root/next");
        host.dpkg("-i /root/this");
        assert_eq!(
            host.printed("systemctl is-active aspen-node"),
            "inactive\n",
            "{how}"
        );
        assert_eq!(host.printed("systemctl is-enabled aspen-node"), enabled);
        assert_eq!(host.starts("aspen-node"), starts);
    }
}

/// Regression test: the running node was reported as down, because its restart failed.
#[test]
fn a_running_node_with_a_masked_unit_keeps_running_and_is_reported() {
    let Some(host) = Host::running() else { return };
    host.ok("systemctl mask -q aspen-node");
    let output = host.dpkg("-i /root/next");
    assert!(
        output.contains("aspen-node.service is masked and runs on, with the old program"),
        "{output}"
    );
    assert!(!output.contains("is down"), "{output}");
    assert_eq!(host.starts("aspen-node"), 1);
    host.ok(HEALTH);
    // Follow the printed advice.
    let command = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("systemctl unmask"));
    host.ok(&format!("systemctl unmask {}", command.unwrap()));
    assert_eq!(host.starts("aspen-node"), 2);
}

/// systemd starts no service whose StateDirectory= is a link (exit code 238). Regression test: it
/// retried forever.
#[test]
fn a_linked_data_directory_is_reported_with_a_fix_and_stops_no_running_node() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    let link = "umount /var/lib/aspen; rmdir /var/lib/aspen; mkdir -p /srv/disk
                ln -s /srv/disk /var/lib/aspen";
    host.ok(link);
    let warning = "/var/lib/aspen is a symbolic link, and systemd starts no node";
    let output = host.dpkg("-i /root/this");
    assert!(output.contains(warning), "{output}");
    host.ok("chown aspen:aspen /srv/disk; ! systemctl start aspen-node");
    assert_eq!(host.property("aspen-node", "ExecMainStatus"), "238");
    assert_eq!(host.property("aspen-node", "ActiveState"), "failed");
    assert_eq!(host.property("aspen-node", "NRestarts"), "0");
    // Follow the printed advice.
    let advice: Vec<_> = output
        .lines()
        .filter(|line| line.starts_with("    "))
        .collect();
    host.ok(&advice.join("\n"));
    host.ok("systemctl reset-failed aspen-node; systemctl start aspen-node");
    host.ok("test -s /srv/disk/state-machine.db");

    // An upgrade does not stop a node that runs in spite of the link.
    host.write(DROP_IN, "[Service]\nStateDirectory=\nReadWritePaths=/srv/disk\nEnvironment=ASPEN_DATA_DIR=/srv/disk\n");
    host.ok("systemctl daemon-reload; systemctl restart aspen-node
         umount /var/lib/aspen; rmdir /var/lib/aspen; ln -s /srv/disk /var/lib/aspen");
    host.ok(&format!("rm {DROP_IN}"));
    let output = host.dpkg("-i /root/next");
    assert!(output.contains(warning), "{output}");
    assert!(
        output.contains("aspen-node.service is not restarted"),
        "{output}"
    );
    host.ok(HEALTH);
}

/// Otherwise all nodes would silently run in the account of a person called `aspen`.
#[test]
fn an_existing_aspen_user_who_can_log_in_is_reported() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    host.ok("useradd --create-home --shell /bin/bash aspen");
    let output = host.dpkg("-i /root/this");
    assert!(
        output.contains("The user aspen was there before and may log in (/bin/bash)"),
        "{output}"
    );
    host.ok("systemctl start aspen-node");
    host.ok(HEALTH);
    host.ok("usermod --shell /usr/sbin/nologin aspen");
    let output = host.dpkg("-i /root/next");
    assert!(!output.contains("was there before"), "{output}");
}

/// A unit that an installation by hand has left in /etc hides the packaged one.
#[test]
fn a_unit_that_hides_the_packaged_one_is_pointed_out() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    let unit = "/etc/systemd/system/aspen-node.service";
    host.write(unit, include_str!("../../systemd/aspen-node.service"));
    let output = host.dpkg("-i /root/this");
    assert!(
        output.contains(&format!("{unit} hides the packaged unit")),
        "{output}"
    );
}

#[test]
fn in_the_live_mode_an_upgrade_returns_while_the_node_migrates() {
    let Some(host) = legacy() else { return };
    host.write("/etc/aspen/config.toml", "[migration]\nmode = \"live\"\n");
    host.write("/etc/hold", common::hold::COPY);
    host.write(
        DROP_IN,
        "[Service]\nEnvironment=ASPEN_TEST_HOLD_FILE=/etc/hold\n",
    );
    for key in ["first", "second"] {
        let output = host.dpkg("-i /root/this");
        assert!(output.contains("aspenctl wait-migration"), "{output}");
        host.ok(&format!("aspenctl put {key} kept"));
    }
    host.ok("rm /etc/hold && aspenctl wait-migration && aspenctl get first && aspenctl get second");
    host.ok("grep -F '[cluster.migrated]' /etc/aspen/config.toml");
}
