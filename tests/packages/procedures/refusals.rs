//! Where an upgrade cannot go on, it says why, and has changed nothing.

use super::legacy_node::{self, UNITS, refused};
use crate::packages::artifacts::Kind;

#[test]
fn an_obstacle_is_named_before_anything_changes() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, "kv", "young");
    let expect = |command: &str, code: i32, part: &str| {
        let state = || {
            let files = host.snapshot("/etc/systemd /etc/aspen* /var/lib/aspen/data /usr/local");
            files + &host.property("kv", "MainPID")
        };
        let before = state();
        let printed = refused(&host, command, code);
        assert!(printed.contains(part), "{command}: {printed}");
        assert_eq!(state(), before, "{command}");
    };
    let upgrade = "aspenctl upgrade --yes";
    expect("runuser -u kv -- aspenctl upgrade --yes", 77, "needs root");
    expect(
        "unshare -m sh -c 'mount -t tmpfs none /run; aspenctl upgrade --yes'",
        78,
        "systemd does not run",
    );
    expect("aspenctl upgrade", 75, "--yes answers");
    expect(
        "aspenctl upgrade --yes --unit nothing",
        64,
        "no unit nothing.service",
    );
    expect("aspenctl upgrade --yes --unit dbus", 66, "does not lead to");
    expect(
        "flock /run/aspenctl.lock aspenctl upgrade --yes",
        75,
        "another aspenctl",
    );

    host.ok("echo 'max_conections = 1' >>/etc/aspen/config.toml");
    expect(upgrade, 78, "max_conections");
    host.ok("sed -i '$d' /etc/aspen/config.toml");

    // The plan has the figure at which the start would fail, whether or not the legacy node runs.
    let needed =
        || host.ok("aspenctl upgrade --dry-run --json | grep -o '\"needed_bytes\": *[0-9]*'");
    let while_running = needed();
    host.ok("systemctl stop kv");
    assert_eq!(needed(), while_running);
    node.start();
    host.ok("fallocate -l $(($(df -B1 --output=avail /var/lib/aspen | tail -1) - 19000000)) /var/lib/aspen/filler");
    expect(upgrade, 74, "space");
    host.ok("rm /var/lib/aspen/filler");

    host.ok(&format!(
        "sed -i /BACKEND/d {UNITS}/kv.service; systemctl daemon-reload; systemctl restart kv"
    ));
    host.wait_until("curl -s localhost:8080 | grep inmemory");
    expect(upgrade, 78, "Stopping it loses every key");
    host.ok(&format!(
        "mkdir /root/stale; mv {}/[rs]*.redb /root/stale",
        node.dir
    ));
    let dry_run = format!("/usr/bin/aspen-node --dry-run --data-dir {}", node.dir);
    expect(&dry_run, 75, "loses every key");

    host.ok(&format!(
        "systemctl disable -q --now kv; rm {UNITS}/kv.service; systemctl daemon-reload"
    ));
    node.put_data();
    expect(upgrade, 66, "no legacy node was found");
    host.ok(
        "systemd-run -q --scope --working-directory /var/lib/aspen -E ASPEN_STORAGE_BACKEND=redb \
             setsid -f /usr/local/bin/aspen-node --node-id 1 >/dev/null 2>&1",
    );
    host.wait_until("curl -s localhost:8080");
    expect(upgrade, 78, "no systemd service of its own");
}

#[test]
fn a_rollback_is_refused_while_the_legacy_node_could_not_come_back_whole() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "aspen-node", "young");
    node.ctl("upgrade");
    let expect = |code: i32, part: &str| {
        let printed = refused(&host, "aspenctl rollback --yes", code);
        assert!(printed.contains(part), "{printed}");
        node.assert_upgraded();
    };
    for file in [
        &format!("{UNITS}/aspen-node.service.before-upgrade"),
        "/usr/local/bin/aspen-node.legacy",
    ] {
        host.ok(&format!("mv {file} /root/tidied"));
        expect(66, "which is gone");
        assert!(node.ctl("upgrade").contains("nothing to do"));
        host.ok(&format!("mv /root/tidied {file}"));
    }
    host.ok(&format!(
        "systemctl stop aspen-node; cp -a {} /var/lib/aspen/moved",
        node.dir
    ));
    host.configure("data/node-1", "moved");
    host.ok("systemctl start aspen-node");
    expect(78, "/var/lib/aspen/moved");
}
