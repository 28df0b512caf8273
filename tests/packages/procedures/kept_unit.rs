//! The life of a node that `upgrade --keep-unit` has left in its own unit.

use super::failures::fail_at;
use super::interruptions::{interrupt, reset, steps_of};
use super::legacy_node::{self, UNITS, refused};
use super::unit_settings::{node_in, on_host};

const KEEP: &str = "upgrade --keep-unit";
/// Brings the loopback interface up, and keeps the namespace open. A test machine has no `ip`.
const NETWORK: &str = r#"socket(S, 2, 2, 0); ioctl(S, 0x8914, $up = pack("a16 s x22", "lo", 1)) or die $!;
    symlink("/proc/$$/ns/net", "/run/network"); sleep"#;

#[test]
fn the_plan_says_how_the_node_is_operated() {
    on_host(|host| {
        let mut node = legacy_node::usual(host, "aspen-node", "young");
        host.write(
            &format!("{UNITS}/aspen-node.service.d/own.conf"),
            "[Service]\nEnvironment=ASPEN_TEAM=x\n",
        );
        host.ok("systemctl daemon-reload");
        refused(host, "aspenctl upgrade --keep-unit --cluster /dev/null", 64);
        let printed = node.ctl(KEEP);
        assert_eq!(host.property("aspen-node", "Type"), "notify");
        node.write("later");
        host.ok("systemctl start aspen-backup; ls /var/backups/aspen/*");
        assert!(refused(host, "aspenctl repair --yes", 78).contains("--data-dir"));
        for command in printed
            .lines()
            .filter(|line| line.starts_with("    ") && line.contains("aspenctl "))
        {
            let repair = format!("rm {}/state-machine.db; aspenctl repair --yes", node.dir);
            host.ok(&command.replace("aspenctl repair", &repair));
        }
        node.assert_upgraded();
        let printed = host.dpkg("-i /root/next");
        assert!(
            printed.contains("needs a restart") && !printed.contains("hides"),
            "{printed}"
        );
        assert!(node.ctl(KEEP).contains("nothing to do"));
        node.ctl("rollback");
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), 1);
    });
}

/// Neither a start of the legacy program nor one of the empty packaged service is ever the advice.
#[test]
fn status_leads_to_a_node_behind_a_wrapper() {
    on_host(|host| {
        host.write(
            "/opt/run",
            "aspen-node --node-id 1 --data-dir /srv/kv --http-addr 127.0.0.1:8090",
        );
        let mut node = node_in(
            host,
            "/srv/kv",
            "PrivateUsers=yes\nExecStart=\nExecStart=/bin/sh /opt/run",
            "",
        );
        node.port = 8090;
        node.start();
        host.dpkg("-i /root/this");
        let assert_advice = |command| {
            let printed = refused(host, "aspenctl status", 69);
            assert!(printed.trim_end().ends_with(command), "{printed}");
        };
        host.ok("systemctl stop kv");
        assert_advice("run:\n    aspenctl upgrade");
        interrupt(host, KEEP, "step 4", false);
        assert_advice("again, or:\n    aspenctl upgrade");
        node.ctl("upgrade");
        assert!(host.ok("aspenctl status").contains("/srv/kv"));
        node.assert_backed_up();
        let repair = refused(host, "aspenctl repair --data-dir /srv/kv --yes", 75);
        assert!(repair.contains("systemctl stop kv.service"), "{repair}");
        host.ok("systemctl stop kv");
        assert_advice("systemctl start kv.service");
        assert!(
            node.ctl("rollback")
                .contains("aspenctl upgrade --keep-unit")
        );
    });
}

#[test]
fn an_instance_is_backed_up() {
    on_host(|host| {
        let mut node = node_in(host, "/srv/kv", "", "--data-dir /srv/kv");
        host.ok(&format!(
            "mv {UNITS}/kv.service {UNITS}/aspen-node@.service"
        ));
        node.unit = "aspen-node@a".to_owned();
        node.start();
        host.dpkg("-i /root/this");
        node.ctl(KEEP);
        host.ok("systemctl start aspen-backup; ls /var/backups/aspen/*.db");
        assert_eq!(host.property("aspen-backup@a", "Result"), "success");
        node.assert_upgraded();
    });
}

#[test]
fn a_node_keeps_its_own_network() {
    on_host(|host| {
        let lines = "NetworkNamespacePath=/run/network\nProtectSystem=strict\nReadWritePaths=/srv/kv /var/log/legacy";
        let node = node_in(
            host,
            "/srv/kv",
            lines,
            "--data-dir /srv/kv --storage-backend redb",
        );
        let health = "nsenter -n -t $(systemctl show -P MainPID kv) curl -sf localhost:8080/health";
        host.write("/root/network", NETWORK);
        host.ok("systemd-run -u network unshare --net perl /root/network");
        host.wait_until("test -e /run/network");
        host.ok("systemctl start kv");
        host.wait_until(health);
        host.dpkg("-i /root/this");
        assert!(refused(host, "aspenctl upgrade --yes", 78).contains("--keep-unit"));
        assert!(
            node.ctl("upgrade --keep-unit --live")
                .contains("all verified")
        );
        node.assert_backed_up();
        node.ctl("rollback");
        assert_eq!(host.ok(health), "legacy on sqlite");
    });
}

#[test]
fn either_command_may_fail_or_lose_its_power_at_any_step() {
    on_host(|host| {
        let mut node = legacy_node::usual(host, "kv", "young");
        // Before the guard, a boot starts the legacy node as ever.
        for step in 3..steps_of(host, KEEP).len() {
            reset(host, &mut node);
            let starts = node.starts_on_redb();
            interrupt(host, KEEP, &format!("step {step}"), true);
            node.ctl(["rollback", KEEP][step % 2]);
            node.ctl(KEEP);
            node.assert_upgraded();
            assert_eq!(node.starts_on_redb(), starts);
        }
        let starts = node.starts_on_redb();
        for step in 1..steps_of(host, "rollback").len() {
            node.write(&format!("before step {step}"));
            assert!(fail_at(host, "rollback", step).contains("was undone"));
            interrupt(host, "rollback", &format!("step {step}"), true);
            node.ctl(["rollback", KEEP][step % 2]);
            node.ctl(KEEP);
            node.assert_upgraded();
        }
        assert_eq!(node.starts_on_redb(), starts);
    });
}

#[test]
fn a_hook_that_waits_for_a_legacy_route_ends_with_the_time_limit_of_the_unit() {
    on_host(|host| {
        let hook =
            "ExecStartPost=sh -c 'until curl -sf localhost:8080/node-info; do sleep 0.2; done'";
        let node = node_in(host, "/srv/kv", hook, "--data-dir /srv/kv");
        node.start();
        host.dpkg("-i /root/this");
        let limit = host.property("kv", "TimeoutStartUSec");
        host.ok("systemd-run -q -u upgrading sh -c 'aspenctl upgrade --keep-unit --yes >/root/printed 2>&1'");
        host.wait_until("systemctl show -P SubState kv | grep -x start-post");
        assert_eq!(host.property("kv", "TimeoutStartUSec"), limit);
        // As systemd does at that limit.
        host.ok("kill -KILL $(systemctl show -P ControlPID kv)");
        host.wait_until("grep 'was undone' /root/printed");
        host.ok("grep 'asks for /node-info' /root/printed");
        node.assert_rolled_back();
    });
}
