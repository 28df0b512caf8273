//! Several nodes on one host.

use crate::packages::host::{HEALTH, Host, MIGRATED};

/// Configures an instance as docs/operate/several-nodes.md describes.
fn instance(host: &Host, name: &str, http: u16) {
    host.ok(&format!(
        "sed -e 's|^#listen = .*|listen = \"127.0.0.1:{http}\"|' \
             -e 's|/var/log/aspen/|/var/log/aspen-{name}/|' \
             /usr/share/aspen/config.toml |
             install -T -o aspen -g aspen -m 640 /dev/stdin /etc/aspen/{name}.toml"
    ));
}

fn health(port: u16) -> String {
    HEALTH.replace("8080", &port.to_string())
}

#[test]
fn two_instances_and_the_plain_node_live_side_by_side() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.put_legacy_data();
    instance(&host, "a", 8081);
    instance(&host, "b", 8082);
    host.ok("systemctl enable -q --now aspen-node aspen-node@a aspen-node@b");
    assert_eq!(host.ok(HEALTH), MIGRATED);
    for (name, port) in [("a", 8081), ("b", 8082)] {
        assert!(host.ok(&health(port)).contains("\"healthy\""));
        host.ok(&format!(
            "test -s /var/lib/aspen-{name}/state-machine.db; test -s /var/log/aspen-{name}/node.log
             systemctl reload aspen-node@{name}"
        ));
        // The directory and all its files belong to the node's user.
        let owners =
            format!("stat -c '%a %U' /var/lib/aspen-{name} /var/lib/aspen-{name}/* | sort -u");
        assert_eq!(host.ok(&owners), "600 aspen\n750 aspen");
    }
    // An upgrade restarts those that run, each once, and leaves the one that is stopped.
    host.ok("systemctl stop aspen-node@b");
    host.ok(
        "systemctl start aspen-backup; cd /var/backups/aspen; test ! -e b
         aspenctl verify a/aspen-*.db | grep '^Keys *0$'; aspenctl verify aspen-*.db",
    );
    // Only systemd knows what these lines mean.
    host.write(
        "/etc/systemd/system/aspen-node@a.service.d/own.conf",
        "[Service]\nRuntimeDirectory=kv\nEnvironmentFile=/etc/%N.env\nExecStart=\n\
         ExecStart=-@\"aspen-node\" kv \\\n# A comment.\n  --config ${RUNTIME_DIRECTORY}/../../etc/aspen/%i.toml\n",
    );
    host.ok("touch /etc/aspen-node@a.env; mkdir /run/kv");
    host.dpkg("-i /root/next");
    for (unit, starts) in [("aspen-node", 2), ("aspen-node@a", 2), ("aspen-node@b", 1)] {
        assert_eq!(host.starts(unit), starts, "{unit}");
    }
    assert_eq!(
        host.printed("systemctl is-active aspen-node@b"),
        "inactive\n"
    );
    host.ok(&health(8081));
    // A running node is not stopped if the new program refuses its settings.
    host.ok("systemctl start aspen-node@b; cp /etc/aspen/a.toml /root
         echo 'nonsense = 1' >>/etc/aspen/a.toml");
    let out = host.dpkg("-i /root/this");
    let kept = "aspen-node@a.service runs on, with the old program, since the new one refuses its settings";
    assert!(out.contains(kept), "{out}");
    assert!(out.contains("/etc/aspen/a.toml line "), "{out}");
    assert_eq!(host.starts("aspen-node@a"), 2);
    host.ok(&health(8081));
    // If a working node fails to restart, the others are left running: they may fail too.
    host.ok("cp /root/a.toml /etc/aspen
         cp /var/lib/aspen/state-machine.redb.backup-* /var/lib/aspen-a/state-machine.redb");
    let out = host.dpkg("-i /root/next");
    assert!(
        out.contains("aspen-node@a.service has not started, and is down"),
        "{out}"
    );
    assert!(out.contains("/var/lib/aspen-a/state-machine.redb"), "{out}");
    assert!(
        out.contains("aspen-node@b.service runs on, with the old program"),
        "{out}"
    );
    host.ok(&health(8082));
    host.ok(HEALTH);

    // A purge keeps the operator's own files but lists them: a new node would use them.
    let own = "/etc/default/aspen-node@a /etc/credstore/aspen-node@a.http.token \
               /etc/systemd/system/aspen-node@a.service.d";
    host.ok(&format!(
        "mkdir -p /etc/credstore /etc/systemd/system/aspen-node@a.service.d
         touch {own} /etc/systemd/system/aspen-node@a.service.d/own.conf"
    ));
    let out = host.dpkg("-P aspen");
    for path in own.split_whitespace() {
        assert!(out.contains(&format!("rm -r {path}\n")), "{path}: {out}");
        host.ok(&format!("test -e {path}"));
    }
    assert_eq!(host.printed("pgrep -c -x aspen-node"), "0\n");
    host.ok(
        "test -s /var/lib/aspen-b/state-machine.db; test -s /etc/aspen/b.toml
         test ! -e /var/log/aspen-b; ! ls /etc/systemd/system/*.wants | grep aspen",
    );
}

#[test]
fn each_node_reads_its_own_secrets_from_the_credential_store() {
    let Some(host) = Host::installed() else {
        return;
    };
    instance(&host, "a", 8081);
    host.ok("umask 077; mkdir -p /etc/credstore
         printf %s the-token-of-the-plain-node >/etc/credstore/aspen-node.http.token
         printf %s the-token-of-the-instance >/etc/credstore/aspen-node@a.http.token
         systemctl start aspen-node aspen-node@a");
    let status = |port: u16, token: &str| {
        host.ok(&format!(
            "curl -s -o /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {token}' http://localhost:{port}/status"
        ))
    };
    assert_eq!(status(8080, "the-token-of-the-plain-node"), "200");
    assert_eq!(status(8081, "the-token-of-the-instance"), "200");
    assert_eq!(status(8080, "the-token-of-the-instance"), "401");
    assert_eq!(status(8081, "the-token-of-the-plain-node"), "401");
    let environment =
        host.ok("cat /proc/$(systemctl show -P MainPID aspen-node)/environ | tr '\\0' '\\n'");
    assert!(!environment.contains("the-token"), "{environment}");
}
