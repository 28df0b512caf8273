//! Settings from the environment that systemd gives.

use crate::packages::host::{HEALTH, Host};
use aspen::internal::events;

const DATA: &str = "/var/lib/aspen";

/// The command from docs/reference/configuration.md that checks the settings as the service sees them.
fn check() -> &'static str {
    let page = include_str!("../../docs/reference/configuration.md");
    common::manual::block(page, "systemd-run ")
}

#[test]
fn the_environment_file_and_a_drop_in_win_over_the_file_and_the_log_names_each() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.configure("#pool_size = 10", "pool_size = 5");
    host.configure("#keep_backups = 3", "keep_backups = 4");
    host.ok("echo ASPEN_CLUSTER__SQLITE__POOL_SIZE=7 >>/etc/default/aspen-node");
    host.write(
        "/etc/systemd/system/aspen-node.service.d/test.conf",
        "[Service]\nEnvironment=ASPEN_MIGRATION__KEEP_BACKUPS=9 ASPEN_HTTP_ADDR=127.0.0.1:8090\n",
    );
    host.ok("systemctl daemon-reload; systemctl start aspen-node");
    host.ok(&HEALTH.replace("8080", "8090"));
    let mut named: Vec<_> = host
        .journal(&format!("MESSAGE_ID={}", events::CONFIG_CONTRADICTION))
        .iter()
        .map(|entry| {
            (
                entry["ASPEN_SETTING"].as_str().unwrap().to_owned(),
                entry["MESSAGE"].as_str().unwrap().to_owned(),
            )
        })
        .collect();
    named.sort();
    let keys: Vec<_> = named.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!(keys, ["cluster.sqlite.pool_size", "migration.keep_backups"]);
    for (variable, message) in ["POOL_SIZE", "KEEP_BACKUPS"].iter().zip(&named) {
        let message = &message.1;
        assert!(message.contains(variable), "{message}");
        assert!(
            message.contains("/etc/aspen/config.toml line "),
            "{message}"
        );
    }
}

#[test]
fn a_start_closes_the_files_in_which_root_has_left_secrets_open() {
    let Some(host) = Host::installed() else {
        return;
    };
    let files =
        "/etc/default/aspen-node /etc/aspen/config.toml /etc/credstore/aspen-node.http.admin_token";
    host.ok(r#"sed -i '/^.cluster.$/a secret = "what-all-nodes-of-this-cluster-know"' /etc/aspen/config.toml"#);
    host.ok(&format!(
        "echo ASPEN_HTTP__TOKEN=a-token-that-is-long-enough-to-pass >>/etc/default/aspen-node
         mkdir -p /etc/credstore; echo another-token-that-is-long-enough >/etc/credstore/aspen-node.http.admin_token
         chown root: {files}; chmod 644 {files}; systemctl start aspen-node"
    ));
    let modes = host.ok(&format!("stat -c '%a %G' {files}"));
    assert_eq!(modes, "640 root\n640 aspen\n640 root");
}

#[test]
fn an_invalid_environment_variable_is_named_and_fails_the_unit_without_a_restart() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.ok("echo ASPEN_CLUSTER__SQLITE__POOL_SIZE=many >>/etc/default/aspen-node");
    let output = host.printed("systemctl start aspen-node");
    assert!(output.contains("failed"), "{output}");
    assert_eq!(host.property("aspen-node", "ExecMainStatus"), "78");
    assert_eq!(host.property("aspen-node", "ActiveState"), "failed");
    assert_eq!(host.property("aspen-node", "NRestarts"), "0");
    let status = host.printed("systemctl status --full --no-pager aspen-node");
    assert!(
        status.contains("ASPEN_CLUSTER__SQLITE__POOL_SIZE"),
        "{status}"
    );
    // The documented check finds the mistake without a restart.
    let checked = host.run(check());
    assert_eq!(checked.status.code(), Some(78));
    host.ok("sed -i s/many/7/ /etc/default/aspen-node");
    let checked = host.ok(check());
    assert!(
        checked.contains("environment ASPEN_CLUSTER__SQLITE__POOL_SIZE"),
        "{checked}"
    );
    assert!(checked.contains(DATA), "{checked}");
    host.ok("systemctl start aspen-node");
    host.ok(HEALTH);
}

/// Regression test: the check ran without the unit's directory mode and made the data directory
/// world-readable. It also lacked the unit's credentials, and refused valid settings.
#[test]
fn checking_the_settings_reads_the_credentials_and_keeps_the_mode_of_the_data_directory() {
    let Some(host) = Host::running() else { return };
    host.ok("umask 077; mkdir -p /etc/credstore
         printf %s a-token-of-some-length >/etc/credstore/aspen-node.http.token");
    let mode = format!("stat -c %a {DATA}");
    let before = host.ok(&mode);
    let checked = host.ok(check());
    assert!(checked.contains("credential http.token"), "{checked}");
    assert!(!checked.contains("a-token-of-some-length"), "{checked}");
    assert_eq!(host.ok(&mode), before);
    assert_eq!(before, "750");
}

/// Without `ReadWritePaths=`, the sandbox makes the directory look like a read-only file system.
#[test]
fn the_error_for_a_directory_outside_the_sandbox_names_the_required_setting() {
    let Some(host) = Host::installed() else {
        return;
    };
    let unit = |more: &str| {
        host.write(
            "/etc/systemd/system/aspen-node.service.d/data.conf",
            format!("[Service]\nEnvironment=ASPEN_DATA_DIR=/srv/aspen/node-1\n{more}"),
        );
        host.ok("systemctl daemon-reload");
    };
    host.ok("mkdir -p /srv/aspen/node-1; chown -R aspen:aspen /srv/aspen");
    unit("");
    host.printed("systemctl start aspen-node");
    let status = host.printed("systemctl status --full --no-pager aspen-node");
    assert!(
        status.contains("/srv/aspen/node-1/aspen.lock") && status.contains("ReadWritePaths="),
        "{status}"
    );
    host.ok("systemctl stop aspen-node");
    unit("ReadWritePaths=/srv/aspen\n");
    host.ok("systemctl start aspen-node");
    host.ok(HEALTH);
}

/// Regression test: the reload exited with 0 and the status read "Ready", so the operator believed
/// that the new settings applied.
#[test]
fn a_reload_of_a_configuration_with_a_mistake_fails_and_the_status_names_the_mistake() {
    let Some(host) = Host::running() else { return };
    let pid = host.property("aspen-node", "MainPID");
    host.configure("#pool_size = 10", "pool_size = many");
    let output = host.printed("systemctl reload aspen-node || echo failed");
    assert!(output.ends_with("failed\n"), "{output}");
    let status = "systemctl status --full --no-pager aspen-node";
    host.wait_until(&format!(
        "{status} | grep 'Status: \"Ready.*; not reloaded: .*/etc/aspen/config.toml line '"
    ));
    assert_eq!(host.property("aspen-node", "MainPID"), pid);
    host.ok(HEALTH);
    host.configure("pool_size = many", "pool_size = 11");
    host.ok("systemctl reload aspen-node");
    host.wait_until(&format!(
        "{status} | grep 'Status: \"Ready: [^;]*\"'; systemctl is-active aspen-node"
    ));
    // A successful check logs nothing.
    let output = host.ok("journalctl -q -b -u aspen-node -o cat");
    assert!(!output.contains("pool_size = 11"), "{output}");
}

/// An editor may move the file away for a moment, and log rotation may reload the node just then.
/// The node must not fall back to the defaults, which have no token.
#[test]
fn a_reload_without_the_configuration_file_forgets_no_token() {
    let Some(host) = Host::running() else { return };
    host.ok(
        "sed -i 's/^#token = .*/token = \"a-token-of-some-length\"/' /etc/aspen/config.toml
         systemctl restart aspen-node",
    );
    let status = "curl -s -o /dev/null -w '%{http_code}' http://localhost:8080/status";
    assert_eq!(host.ok(status), "401");
    host.ok("mv /etc/aspen/config.toml /root; systemctl reload aspen-node");
    let journal_query = format!("journalctl -q MESSAGE_ID={}", events::NOT_RELOADED);
    host.wait_until(&format!("{journal_query} | grep -q 'no longer exists'"));
    assert_eq!(host.ok(status), "401");
    host.ok("mv /root/config.toml /etc/aspen/; systemctl reload aspen-node");
    host.wait_until(&format!(
        "journalctl -q MESSAGE_ID={} | grep -q .",
        events::RELOADED
    ));
    assert_eq!(host.ok(status), "401");
}
