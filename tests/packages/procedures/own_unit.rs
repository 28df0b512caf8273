//! A node that runs this release in its legacy unit has its tokens and its record, and can leave that unit.

use common::manual::steps;
use common::seed;

use super::failures::fail_at;
use super::interruptions::{interrupt, steps_of};
use super::legacy_node::{self, LegacyNode, UNITS, refused};
use super::replaced_package::{journal_of, node_with, packaged_node, with_legacy_package};
use super::verdicts::{follow, status};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const SECURITY: &str = include_str!("../../../docs/operate/security.md");
const REDB: &str = "Environment=ASPEN_STORAGE_BACKEND=redb";
const TOKEN: &str = "-H \"Authorization: Bearer $(cat /etc/credstore/aspen-node.http.token)\"";
const NO_UNUSED_UNIT: &str = "rm /usr/lib/systemd/system/aspen-node.service";
/// The node takes a request through a proxy for that of another machine.
const FROM_AFAR: &str = "-H 'X-Forwarded-For: 10.0.0.9'";

/// The variables of that unit would reach the packaged services.
pub(super) fn with_unused_legacy_unit() -> Option<Host> {
    let host = with_legacy_package(Kind::Deb)?;
    host.ok("echo >/etc/default/aspen-node");
    Some(host)
}

fn code(host: &Host, options: &str, path: &str) -> String {
    host.ok(&format!(
        "curl -so /dev/null -w '%{{http_code}}' {options} localhost:8080{path}"
    ))
}

fn create_tokens(host: &Host) {
    host.ok(steps(SECURITY, "Creating the tokens manually")[0]);
}

fn assert_closed(host: &Host) {
    assert_eq!(code(host, "", "/api/kv/later"), "401");
    assert_eq!(code(host, TOKEN, "/api/kv/later"), "200");
}

/// Installs the package, runs what it prints, and writes a key.
fn upgrade(host: &Host, node: &mut LegacyNode<'_>) {
    let printed = host.dpkg("-i /root/this");
    follow(host, node.unit.trim_end_matches(".service"), &printed);
    node.wait_for("healthy");
    node.write("later");
}

#[test]
fn a_node_on_all_addresses_outlasts_a_crash_gets_tokens_moves_and_goes_back() {
    for kind in [Kind::Deb, Kind::Rpm] {
        let Some(host) = with_legacy_package(kind) else {
            return;
        };
        host.ok("echo ASPEN_HTTP_ADDR=0.0.0.0:8080 >>/etc/default/aspen-node");
        let mut node = packaged_node(&host);
        let printed = match kind {
            Kind::Deb => host.dpkg("-i /root/this"),
            Kind::Rpm => host.rpm("-U /root/this"),
        };
        // The signal of a reload would end the legacy program.
        refused(&host, "systemctl reload aspen-node", 1);
        assert_eq!(node.health(), "legacy on redb");
        host.ok("systemctl kill -s KILL aspen-node");
        node.wait_for("healthy");
        node.write("later");
        assert_eq!(code(&host, FROM_AFAR, "/api/kv/later"), "200");
        assert_eq!(code(&host, FROM_AFAR, "/api/keys"), "401");
        for said in [status(&host), journal_of(&host, "aspen-node")] {
            assert!(
                said.contains("is open") && said.contains("/etc/credstore/aspen-node.http.token"),
                "{said}"
            );
        }
        host.reboot();
        node.wait_for("healthy");
        follow(&host, "aspen-node", &printed);

        create_tokens(&host);
        host.ok("systemctl reload aspen-node");
        host.wait_until("! aspenctl status | grep 'is open'");
        assert_closed(&host);
        host.reboot();
        node.wait_for("healthy");
        assert_closed(&host);
        node.assert_backed_up();

        node.ctl("upgrade");
        assert_eq!(host.property("aspen-node", "User"), "aspen");
        assert_closed(&host);
        host.reboot();
        node.wait_for("healthy");
        node.assert_exports_rows("");
        node.ctl("rollback");
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), 1);
    }
}

#[test]
fn the_tokens_of_the_manual_hold_in_any_unit() {
    let units = [
        "ProtectSystem=strict\nReadWritePaths=/srv\nReadWritePaths=/var/log/legacy\nPrivateTmp=yes\nProtectHome=yes",
        "User=root\nExecStart=\nExecStart=/sbin/runuser -u kv -- /usr/bin/aspen-node",
        "ExecStart=\nExecStart=/usr/bin/env -i ASPEN_STORAGE_BACKEND=redb /usr/bin/aspen-node --node-id 1 --data-dir /srv/8080",
    ];
    for lines in units {
        let Some(host) = with_unused_legacy_unit() else {
            return;
        };
        let mut node = node_with(&host, "kv", ("young", 1), 8080, &format!("{REDB}\n{lines}"));
        upgrade(&host, &mut node);
        host.ok("ls /etc/aspen-legacy/kv.service.record/cluster-id-*");
        create_tokens(&host);
        let [token, table, ..] = &steps(SECURITY, "A token for each application")[..] else {
            panic!("the manual has no such steps");
        };
        host.ok(token.split("ssh ").next().unwrap());
        host.ok(&format!(
            "cat >>/etc/aspen/config.toml <<END\n{table}\nEND\nsystemctl reload kv"
        ));
        let shop = "-H \"Authorization: Bearer $(cat /etc/aspen/shop.token)\"";
        host.wait_until(&format!(
            "curl -sf {shop} 'localhost:8080/api/keys?prefix=shop/'"
        ));
        host.ok("systemctl restart kv");
        node.wait_for("healthy");
        assert_closed(&host);
        assert_eq!(code(&host, shop, "/api/kv/shop/none"), "404");
        assert_eq!(code(&host, shop, "/api/kv/later"), "403");
        node.assert_exports_rows("");
        node.assert_backed_up();
        let checked = host.ok("aspen-node --check-config");
        assert!(
            checked.contains("\"/srv/8080\"") && checked.contains("http.clients.shop"),
            "{checked}"
        );

        host.ok("sed -i '/shop.token/s/token_file/tokn_file/' /etc/aspen/config.toml");
        refused(&host, "aspen-node --check-config", 78);
        host.ok("systemctl restart kv || :");
        host.wait_until("systemctl is-failed kv && journalctl -u kv | grep tokn_file");
    }
}

#[test]
fn a_credential_of_the_unit_itself_is_neither_hidden_nor_lost() {
    let Some(host) = with_unused_legacy_unit() else {
        return;
    };
    host.ok(NO_UNUSED_UNIT);
    let mut node = node_with(&host, "kv", ("young", 1), 8080, REDB);
    upgrade(&host, &mut node);
    host.write(
        &format!("{UNITS}/kv.service.d/override.conf"),
        "[Service]\nLoadCredential=http.token:/root/token\n",
    );
    host.ok("openssl rand -hex 24 >/root/token; systemctl daemon-reload; systemctl restart kv");
    assert_eq!(code(&host, "", "/api/kv/later"), "401");
    let printed = refused(&host, "aspenctl upgrade --yes", 78);
    assert!(
        printed.contains("/etc/credstore/aspen-node.http.token"),
        "{printed}"
    );
    host.ok("install -D -m 600 /root/token /etc/credstore/aspen-node.http.token");
    node.ctl("upgrade");
    assert_closed(&host);
}

#[test]
fn a_reverted_unit_does_not_start_and_gets_its_files_back() {
    for unit in ["aspen-node", "kv"] {
        let Some(host) = with_unused_legacy_unit() else {
            return;
        };
        let mut node = node_with(&host, unit, ("young", 1), 8080, REDB);
        upgrade(&host, &mut node);
        host.ok(&format!("systemctl revert {unit}"));
        host.reboot();
        host.wait_until(&format!(
            "systemctl start {unit} || :; journalctl -u {unit} | grep 'No file was changed'"
        ));
        host.ok("! curl -s localhost:8080/health");
        host.dpkg("-i /root/next");
        follow(&host, unit, &status(&host));
        node.assert_upgraded();
        host.ok(&format!("systemctl is-enabled {unit}"));

        host.ok(&format!("systemctl revert {unit}"));
        node.ctl("rollback");
        node.assert_rolled_back();
    }
}

#[test]
fn a_move_that_fails_brings_this_release_back_and_one_that_is_interrupted_ends() {
    for unit in seed::choose(1, ["aspen-node", "kv"]) {
        let Some(host) = with_unused_legacy_unit() else {
            return;
        };
        host.ok(NO_UNUSED_UNIT);
        let mut node = node_with(&host, unit, ("young", 1), 8080, REDB);
        upgrade(&host, &mut node);
        create_tokens(&host);
        host.ok(&format!("sync -f /; systemctl reload {unit}"));
        let steps = steps_of(&host, "upgrade");
        let start = steps
            .iter()
            .position(|step| step.starts_with("Start aspen-node"))
            .unwrap()
            + 1;
        for step in seed::choose(3, 1..start).into_iter().chain([start]) {
            assert!(fail_at(&host, "upgrade", step).contains("was undone"));
            assert_eq!(host.property(unit, "User"), "kv");
            assert_closed(&host);
        }
        let step = seed::choose(1, 2..=start)[0];
        interrupt(&host, "upgrade", &format!("step {step}"), true);
        node.ctl("upgrade");
        assert_closed(&host);
        node.assert_exports_rows("");
        node.ctl("rollback");
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), 1);
    }
}

#[test]
fn a_users_own_unit_does_without_the_packaged_configuration() {
    let Some(host) = Host::installed() else {
        return;
    };
    let node = LegacyNode::new(&host, "", "/srv/data/node-1", "young", "daemon");
    host.ok("cd /srv; ASPEN_STORAGE_BACKEND=sqlite setsid -f setpriv --reuid daemon --regid daemon --clear-groups \
             aspen-node --node-id 1 >/dev/null 2>&1");
    node.wait_for("healthy");
    node.assert_upgraded();
}

#[test]
fn a_token_is_in_force_or_the_node_does_not_serve_whatever_is_added_later() {
    let Some(host) = with_unused_legacy_unit() else {
        return;
    };
    host.ok(NO_UNUSED_UNIT);
    let mut node = node_with(&host, "kv", ("young", 1), 8080, REDB);
    upgrade(&host, &mut node);
    let add = |line: &str| {
        host.write(
            &format!("{UNITS}/kv.service.d/override.conf"),
            format!("[Service]\n{line}\n"),
        );
        host.ok("systemctl daemon-reload");
    };
    let restart_closed = || {
        host.ok("systemctl reset-failed kv; systemctl restart kv");
        assert_eq!(code(&host, "", "/api/kv/later"), "401");
    };
    host.ok("cp /etc/aspen/config.toml /root; echo 'storage_backend = redb' >/etc/aspen/config.toml; systemctl restart kv");
    host.ok("echo 'http.token = unquoted' >/etc/aspen/config.toml");
    refused(&host, "systemctl restart kv", 1);
    assert!(!journal_of(&host, "kv").contains("Permission denied"));
    host.ok("cp /root/config.toml /etc/aspen");

    host.ok("echo ASPEN_HTTP__TOKEN=$(openssl rand -hex 24) >/etc/default/aspen-node; chmod 600 /etc/default/aspen-node");
    restart_closed();
    add("TemporaryFileSystem=/etc:ro\nBindReadOnlyPaths=/etc/passwd /etc/group");
    refused(&host, "systemctl restart kv", 1);
    host.dpkg("-i /root/this");
    restart_closed();

    host.ok("echo >/etc/default/aspen-node; openssl rand -hex 24 | systemd-creds encrypt --name http.token - /root/token");
    add("LoadCredentialEncrypted=http.token:/root/token");
    restart_closed();

    // In the packaged service, the credential would override this token.
    add("Environment=ASPEN_HTTP__TOKEN=0123456789abcdef0123456789abcdef");
    create_tokens(&host);
    restart_closed();
    assert!(refused(&host, "aspenctl upgrade --yes", 78).contains("present http.token"));
}

#[test]
fn a_packaged_node_does_not_share_its_configuration_with_a_legacy_unit() {
    let Some(host) = with_unused_legacy_unit() else {
        return;
    };
    host.ok(NO_UNUSED_UNIT);
    let mut node = node_with(&host, "kv", ("young", 1), 8081, REDB);
    let printed = host.dpkg("-i /root/this");
    follow(&host, "kv", &printed);
    node.write("later");
    host.ok("touch /var/lib/aspen/start-empty");
    refused(&host, "systemctl start aspen-node", 1);
    assert!(journal_of(&host, "aspen-node").contains("aspen-node@NAME"));

    // As if an earlier release had set both up.
    let drop_in = format!("{UNITS}/kv.service.d/zz-aspenctl-package.conf");
    host.ok(&format!("rm -r /etc/aspen-legacy; sed -i '/^# Each installation/,$d' {drop_in}; systemctl start aspen-node"));
    host.dpkg("-i /root/next");
    create_tokens(&host);
    host.ok("systemctl restart kv aspen-node");
    assert_eq!(code(&host, "", "/api/kv/later"), "401");
    host.ok("curl -sf localhost:8081/api/kv/later; ! aspenctl get later");
}

#[test]
fn a_node_returns_to_its_own_unit_from_the_packaged_service_and_leaves_it_again() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = LegacyNode::new(&host, "kv", legacy_node::USUAL_DIR, "young", "kv");
    let unit = legacy_node::usual_unit().replace("=aspen\nStateDirectory=aspen", "=kv");
    host.write(
        &format!("{UNITS}/kv.service"),
        unit.replace("--cookie", "--http-addr 0.0.0.0:8080 --cookie"),
    );
    host.ok("chown root: /var/lib/aspen; chmod 755 /var/lib/aspen");
    node.start();
    host.dpkg("-i /root/this");
    node.ctl("upgrade");
    create_tokens(&host);
    host.ok("systemctl restart aspen-node; rm /etc/credstore/aspen-node.http.token");
    node.ctl("rollback");
    node.ctl("upgrade --keep-unit");
    assert_eq!(code(&host, FROM_AFAR, "/api/kv/none"), "404");
    node.write("later");
    node.ctl("upgrade");
    node.assert_exports_rows("");
}
