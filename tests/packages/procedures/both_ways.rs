//! Awkward machines, each upgraded with `--keep-unit` and to the packaged service. A node serves all keys
//! after an undo, the upgrade, a reboot, the rollback and another reboot, or the command refuses beforehand.

use super::failures::fail_at;
use super::interruptions::steps_of;
use super::legacy_node::{LegacyNode, UNITS, refused_beforehand};
use super::unit_settings::{node_in, on_host};
use crate::packages::host::Host;

const KEEP: &str = "upgrade --keep-unit";
const FLAGS: &str = "--data-dir /srv/kv";
const CONFIG: &str = r#"printf 'node_id = 1\ndata_dir = "/srv/kv"\n'"#;

/// `kv.service` runs on `/srv/kv`, with these further lines, after `script` has prepared the machine.
fn set_up<'a>(host: &'a Host, script: &str, lines: &str, flags: &str) -> LegacyNode<'a> {
    let node = node_in(host, "/srv/kv", lines, flags);
    host.ok(script);
    node.start();
    host.dpkg("-i /root/this");
    node
}

/// `check` runs beside the upgraded node, after the reboot.
pub(super) fn there_and_back(host: &Host, node: &mut LegacyNode<'_>, upgrade: &str, check: &str) {
    let starts = node.starts_on_redb();
    let boot = |node: &LegacyNode<'_>, health| {
        host.reboot();
        host.ok("! journalctl -b | grep 'ordering cycle'");
        node.wait_for(health);
    };
    node.ctl(upgrade);
    node.write(upgrade);
    boot(node, "healthy");
    host.ok(check);
    node.wait_for("healthy");
    node.assert_upgraded();
    node.assert_backed_up();
    node.ctl("rollback");
    node.assert_rolled_back();
    boot(node, "legacy on");
    let steps = steps_of(host, upgrade);
    let wait = steps
        .iter()
        .position(|step| step.starts_with("Wait"))
        .unwrap();
    // The step before the wait is the start, or follows it.
    assert!(fail_at(host, upgrade, wait).contains("was undone"));
    node.assert_rolled_back();
    assert_eq!(node.starts_on_redb(), starts);
}

fn works_both_ways(script: &str, lines: &str, flags: &str, check: &str) {
    for upgrade in [KEEP, "upgrade"] {
        on_host(|host| {
            there_and_back(
                host,
                &mut set_up(host, script, lines, flags),
                upgrade,
                check,
            )
        });
    }
}

fn needs_its_own_unit(script: &str, lines: &str, reason: &str) {
    on_host(|host| {
        let mut node = set_up(host, script, lines, FLAGS);
        let printed = refused_beforehand(host, "upgrade", 78);
        assert!(printed.contains(reason) && printed.contains("--keep-unit"));
        there_and_back(host, &mut node, KEEP, ":");
    });
}

#[test]
fn each_boot_gives_the_data_to_the_legacy_user() {
    works_both_ways(
        "echo 'Z /srv/kv 0700 kv kv' >/etc/tmpfiles.d/kv.conf",
        "",
        FLAGS,
        ":",
    );
}

#[test]
fn a_target_starts_and_stops_the_node() {
    works_both_ways(
        &format!(
            "echo [Unit] >{UNITS}/app.target; systemctl add-wants multi-user.target app.target"
        ),
        "[Unit]\nPartOf=app.target\n[Install]\nWantedBy=\nWantedBy=app.target",
        FLAGS,
        "systemctl stop app.target; pidwait -x aspen-node || :; systemctl start app.target",
    );
}

#[test]
fn the_node_starts_after_the_default_target() {
    let lines = "[Unit]\nAfter=default.target\n[Install]\nWantedBy=\nWantedBy=default.target";
    works_both_ways(":", lines, FLAGS, ":");
}

#[test]
fn the_node_starts_before_the_network() {
    needs_its_own_unit(":", "[Unit]\nBefore=network.target", "before and after");
}

#[test]
fn the_configuration_is_rendered_at_each_start() {
    works_both_ways(
        &format!("{CONFIG} >/etc/kv.template"),
        "RuntimeDirectory=kv\nExecStartPre=cp /etc/kv.template /run/kv/kv.toml",
        "--config /run/kv/kv.toml",
        ":",
    );
}

#[test]
fn hooks_mount_and_unmount_the_data() {
    needs_its_own_unit(
        "mv /srv/kv /disk; mkdir /srv/kv",
        "ExecStartPre=+mount --bind /disk /srv/kv\nExecStopPost=+umount /srv/kv",
        "mount or unmount",
    );
}

#[test]
fn the_data_is_mounted_only_while_it_is_needed() {
    let mount = r"[Unit]\nStopWhenUnneeded=yes\n[Mount]\nWhat=/disk\nWhere=/srv/kv\nOptions=bind\n";
    needs_its_own_unit(
        &format!("mv /srv/kv /disk; printf '{mount}' >{UNITS}/srv-kv.mount"),
        "[Unit]\nRequiresMountsFor=/srv/kv",
        "mounted only while",
    );
}

#[test]
fn a_wrapper_chooses_redb_and_logs_to_the_packaged_directory() {
    let script = "install -d -o kv /var/log/aspen
        echo 'ASPEN_STORAGE_BACKEND=redb aspen-node \"$@\" >>/var/log/aspen/node.log 2>&1' >/opt/run";
    let lines = format!("ExecStart=\nExecStart=/bin/sh /opt/run --node-id 1 {FLAGS}");
    works_both_ways(script, &lines, "", "grep -r Ready /var/log/aspen*");
}

#[test]
fn root_owns_the_log_file() {
    let lines = "StandardOutput=append:/var/log/aspen/node.log";
    works_both_ways(
        "mkdir /var/log/aspen",
        lines,
        FLAGS,
        "grep -q initialized /var/log/aspen/node.log",
    );
}

#[test]
fn only_the_legacy_group_may_read_the_configuration() {
    for upgrade in [KEEP, "upgrade"] {
        on_host(|host| {
            let script =
                format!("install -d -g kv -m 750 /etc/aspen; {CONFIG} >/etc/aspen/config.toml");
            let mut node = set_up(host, &script, "", "--config /etc/aspen/config.toml");
            let access = || host.ok("stat -c '%U:%G %a' /etc/aspen /etc/aspen/config.toml");
            assert_eq!(access(), "root:kv 750\nroot:root 644");
            there_and_back(
                host,
                &mut node,
                upgrade,
                "! runuser -u nobody ls /etc/aspen",
            );
            assert_eq!(access(), "root:kv 750\nroot:root 644");
        });
    }
}

#[test]
fn the_sandbox_hides_systemd() {
    needs_its_own_unit(":", "TemporaryFileSystem=/run", "sandbox");
}

#[test]
fn the_unit_names_its_own_directory_and_has_a_line_that_systemd_ignores() {
    let script = format!("{CONFIG} >{UNITS}/kv.toml");
    works_both_ways(
        &script,
        "[Install]\nUser=gone\nInaccessiblePaths=/srv",
        "--config %Y/kv.toml",
        ":",
    );
}

#[test]
fn a_transient_unit_is_saved_as_the_refusal_says() {
    for upgrade in [KEEP, "upgrade"] {
        on_host(|host| {
            let mut node = LegacyNode::new(host, "kv", "/srv/kv", "young", "kv");
            host.ok(&format!(
                "systemd-run -u kv --uid kv -E ASPEN_STORAGE_BACKEND=redb /usr/local/bin/aspen-node --node-id 1 {FLAGS}"
            ));
            node.wait_for("legacy on");
            host.dpkg("-i /root/this");
            let printed = refused_beforehand(host, upgrade, 78);
            for command in printed.lines().filter(|line| line.starts_with("    ")) {
                host.ok(command);
            }
            there_and_back(host, &mut node, upgrade, ":");
        });
    }
}
