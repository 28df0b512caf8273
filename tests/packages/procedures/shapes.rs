//! The shapes in which operators have installed the legacy node.

use serde_json::Value;

use super::legacy_node::{self, LegacyNode, PROGRAM, UNITS, USUAL_DIR, refused};
use crate::packages::artifacts::Kind;
use crate::packages::quick_starts::put_package;

const README: &str = include_str!("../../../README.md");
const INSTALL: &str = "[Install]\nWantedBy=multi-user.target\n";

#[test]
fn readme_leads_from_a_legacy_service_to_a_serving_node_by_two_commands_and_one_answer() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = LegacyNode::new(&host, "aspen-node", USUAL_DIR, "restarted", "aspen");
    host.write(
        &format!("{UNITS}/aspen-node.service"),
        legacy_node::usual_unit(),
    );
    node.start();
    put_package(&host);
    let shown = common::manual::block(README, "To finish its upgrade");
    let install = shown.lines().next().unwrap().trim_start_matches("$ ");
    let installed = host.ok(&format!("cd /root/aspen; {install}"));
    let upgrade = "aspenctl upgrade";
    assert!(
        installed.lines().any(|line| line.trim() == upgrade),
        "{installed}"
    );

    let before = host.snapshot("/etc/systemd /etc/aspen* /var/lib/aspen /usr/local");
    let plan: Value = serde_json::from_str(&host.ok("aspenctl upgrade --dry-run --json")).unwrap();
    assert_eq!(plan["found"]["keys"], node.rows.len());
    assert!(plan["warnings"][0].as_str().unwrap().contains("lost"));
    refused(
        &host,
        &format!("echo n | script -qec '{upgrade}' /dev/null"),
        75,
    );
    assert_eq!(
        host.snapshot("/etc/systemd /etc/aspen* /var/lib/aspen /usr/local"),
        before
    );

    let printed = host.ok(&format!("echo y | script -qec '{upgrade}' /dev/null"));
    for part in [
        "all verified",
        "state-machine.redb.backup-",
        "aspenctl rollback",
    ] {
        assert!(printed.contains(part), "{part} is not in: {printed}");
    }
    node.assert_upgraded();
    host.ok("PATH=/usr/local/bin:$PATH aspen-node --check-config; aspenctl status");
    assert_eq!(host.property("aspen-node", "Type"), "notify");

    // A drop-in for the packaged unit must not reach the legacy one.
    host.write(
        &format!("{UNITS}/aspen-node.service.d/override.conf"),
        "[Service]\nUser=nobody\n",
    );
    node.ctl("rollback");
    node.assert_rolled_back();
    node.round_trip("");
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn the_rpm_upgrades_the_usual_installation() {
    let Some(host) = legacy_node::machine(Kind::Rpm) else {
        return;
    };
    let mut node = LegacyNode::new(&host, "aspen-node", USUAL_DIR, "snapshotted", "aspen");
    host.write(
        &format!("{UNITS}/aspen-node.service"),
        legacy_node::usual_unit(),
    );
    node.start();
    assert!(host.rpm("-U /root/this").contains("aspenctl upgrade"));
    node.round_trip("");
}

/// A home that only its user may enter, a wrapper that chooses the backend, and awkward characters.
#[test]
fn a_wrapper_with_a_user_of_its_own_is_found_running_and_stopped() {
    for is_running in [true, false] {
        let Some(host) = legacy_node::machine(Kind::Deb) else {
            return;
        };
        // The systemd of Debian 13 takes no quotes in `BindPaths=`, so the upgrade is refused there.
        let (name, escaped) = match host.ok("systemctl --version").starts_with("systemd 252") {
            true => (r#"it's "100%h" $x"#, r#"it's \"100%h\" \$x"#),
            false => ("a 100%h $x", r"a 100%h \$x"),
        };
        let dir = format!("/home/kv/{name}/data");
        let mut node = LegacyNode::new(&host, r"my\x20kv", &dir, "sigterm-tore-redb-log", "kv");
        node.port = 8181;
        host.write(
            "/opt/kv/run",
            format!(
                r#"#!/bin/sh
                   cd "$HOME/{escaped}"
                   export ASPEN_STORAGE_BACKEND=redb
                   aspen-node --node-id 1 --data-dir data --http-addr "127.0.0.1:$PORT" "$@""#
            ),
        );
        let unit = "[Service]\nUser=kv\nEnvironment=PORT=8181\nRestart=always\nKillMode=process\n\
                    ExecStart=/bin/sh /opt/kv/run --heartbeat-interval-ms 123\n";
        host.write(
            &format!(r"{UNITS}/my\\x20kv.service"),
            format!("{unit}{INSTALL}"),
        );
        host.ok(&format!("systemctl enable -q {}", node.unit));
        if is_running {
            node.start();
        }
        host.dpkg("-i /root/this");
        node.round_trip("");
        host.ok(
            "grep -x 'heartbeat_ms = 123' /etc/aspen/config.toml; grep =redb /opt/kv/run.on-redb",
        );
        refused(&host, &format!("systemctl start {}", node.unit), 4);
    }
}

/// The packaged service reads both files too.
#[test]
fn a_legacy_file_and_variables_at_the_packaged_paths_come_back_unchanged() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = LegacyNode::new(&host, "aspen-node", "/srv/100% a:b/one", "sqlite", "kv");
    node.port = 8282;
    host.ok("chown kv: /srv/100*; chmod 700 /srv/100*");
    host.write(
        "/etc/aspen/config.toml",
        "node_id = 1\ndata_dir = \"one\"\nhttp_addr = \"0.0.0.0:8282\"\n",
    );
    host.write(
        "/etc/default/aspen-node",
        "ASPEN_STORAGE_BACKEND=sqlite\nASPEN_DATA_DIR=overridden\nASPEN_TEAM=x\nASPEN_HTTP_ADDR=127.0.0.1:1\n",
    );
    let unit = "[Service]\nEnvironmentFile=/etc/default/aspen-node\nExecStart=/bin/false\n";
    host.write(
        &format!("{UNITS}/aspen-node.service"),
        format!("{unit}{INSTALL}"),
    );
    host.write(
        &format!("{UNITS}/aspen-node.service.d/override.conf"),
        "[Service]\nUser=kv\nWorkingDirectory=/srv/100%% a:b\nExecStart=\n\
         ExecStart=/usr/local/bin/aspen-node --config %E/aspen/config.toml\n",
    );
    node.start();
    host.dpkg("-i /root/this");
    let files = format!(
        "/etc/aspen/config.toml /etc/default/aspen-node {UNITS}/aspen-node.service {UNITS}/*/override.conf"
    );
    let before = host.snapshot(&files);
    let plan = host.ok("aspenctl upgrade --dry-run");
    assert!(
        plan.contains("without TLS") && plan.contains("ASPEN_TEAM"),
        "{plan}"
    );
    node.round_trip("");
    // The upgrade has made an admin token, and the guide's commands work without it.
    host.ok(r#"token=$(cat /etc/credstore/aspen-node.http.admin_token)
         curl -sfI -H "Authorization: Bearer $token" localhost:8282/admin/backup
         curl -sI localhost:8282/admin/backup | grep ' 401 '
         runuser -u nobody -- curl -si -X POST localhost:8282/admin/checkpoint | grep ' 401 '
         runuser -u aspen -- curl -sf -X POST localhost:8282/admin/checkpoint
         systemctl start aspen-backup"#);
    node.ctl("rollback");
    assert_eq!(host.snapshot(&files), before);
}

#[test]
fn instances_of_a_legacy_template_are_upgraded_one_at_a_time() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let unit = "[Service]\nUser=kv\nEnvironmentFile=/etc/kv.env\n\
                ExecStart=/usr/local/bin/aspen-node --node-id 1 --data-dir /srv/%i --http-addr 127.0.0.1:808%i\n";
    host.write(
        &format!("{UNITS}/aspen-node@.service"),
        format!("{unit}{INSTALL}"),
    );
    host.write(
        &format!("{UNITS}/aspen-node@.service.d/restart.conf"),
        "[Service]\nRestart=always\n",
    );
    host.write("/etc/kv.env", "ASPEN_STORAGE_BACKEND=redb\n");
    let mut nodes = [(1, "young"), (2, "version-c-redb")].map(|(n, recording)| {
        let mut node = LegacyNode::new(
            &host,
            &format!("aspen-node@{n}"),
            &format!("/srv/{n}"),
            recording,
            "kv",
        );
        node.port = 8080 + n;
        node.start();
        node
    });
    host.dpkg("-i /root/this");
    let printed = refused(&host, "aspenctl upgrade --yes", 64);
    assert!(
        printed.contains("aspenctl upgrade --unit aspen-node@2.service"),
        "{printed}"
    );

    nodes[0].ctl("upgrade --unit aspen-node@1");
    nodes[0].write("later");
    host.reboot();
    host.wait_until(
        "curl -s localhost:8082 | grep 'legacy on redb'; curl -sf localhost:8081/health",
    );
    assert_eq!(host.property("aspen-node@2", "Restart"), "always");
    nodes[1].ctl("upgrade");
    nodes[1].write("later");
    nodes[1].assert_backed_up();
    refused(&host, "aspenctl rollback --yes", 64);
    for node in &nodes {
        node.assert_upgraded();
        node.ctl(&format!("rollback --unit {}", node.unit));
        node.assert_rolled_back();
    }
    assert_eq!(host.property("aspen-node@1", "Restart"), "always");
    nodes[1].round_trip("--unit aspen-node@2");
}

#[test]
fn a_legacy_program_that_the_package_overwrites_is_kept_from_its_process() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = LegacyNode::new(
        &host,
        "kv",
        "/var/lib/aspen",
        "kill-tore-state-machine",
        "kv",
    );
    host.write("/opt/script", PROGRAM);
    host.ok("rm /usr/local/bin/aspen-node; cp /usr/bin/perl /usr/bin/aspen-node");
    let unit = "[Service]\nUser=kv\nEnvironment=ASPEN_STORAGE_BACKEND=redb ASPEN_DATA_DIR=/var/lib/aspen\n\
                ExecStart=/usr/bin/aspen-node /opt/script --node-id 1\n";
    host.write(&format!("{UNITS}/kv.service"), format!("{unit}{INSTALL}"));
    node.start();
    host.dpkg("-i /root/this");
    // As after the installation of release 1.0.0.
    host.ok("rm /usr/bin/aspen-node.legacy");
    host.dpkg("-i /root/next");
    node.round_trip("");
}

#[test]
fn this_release_on_redb_is_migrated() {
    for option in ["", "--live"] {
        let Some(host) = legacy_node::machine(Kind::Deb) else {
            return;
        };
        let mut node = LegacyNode::new(&host, "aspen-node", "/var/lib/aspen", "young", "aspen");
        host.dpkg("-i /root/this");
        host.configure("\"sqlite\"", "\"redb\"");
        host.ok("echo ASPEN_STORAGE_BACKEND=redb >>/etc/default/aspen-node; systemctl enable -q --now aspen-node");
        node.write("on redb");
        assert!(
            node.ctl(&format!("upgrade {option}"))
                .contains("all verified")
        );
        node.assert_upgraded();
        assert!(node.ctl("upgrade").contains("nothing to do"));
        refused(&host, "aspenctl rollback --yes", 66);
    }
}
