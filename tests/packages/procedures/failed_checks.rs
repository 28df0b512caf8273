//! When the members cannot be used, the commands name the real cause.

use common::rig::Machine;
use common::{faketime_library, has};

use super::clusters::{members, on_machines, run};
use super::credentials::let_expire_in;
use super::legacy_node::refused;

const JOIN: &str = "aspenctl join /root/cluster.toml --learner --yes";

/// Founds a cluster on `first`, and gives both machines a file that also lists `second`.
fn found(first: &Machine, second: &Machine) {
    run(
        first,
        "aspenctl cluster-file cluster.toml 1=10.0.0.1; aspenctl join cluster.toml --yes
         echo '2 = { peer = \"10.0.0.2:7000\" }' >>cluster.toml",
    );
    second.write("/root/cluster.toml", first.ok("cat /root/cluster.toml"));
}

fn assert_refused(machine: &Machine, command: &str, code: i32, cause: &str) {
    let printed = refused(machine, command, code);
    println!("$ {command}\n{printed}");
    assert!(printed.contains(cause) && !printed.contains("no cluster"));
}

#[test]
fn a_port_behind_a_firewall_is_named() {
    if !has(&["nft"]) {
        return;
    }
    on_machines(2, |machines| {
        let [first, second] = machines else {
            unreachable!()
        };
        found(first, second);
        first.with_closed_port(8080, || {
            assert_refused(second, JOIN, 75, "Open 10.0.0.1:8080");
        });
        first.with_closed_port(7000, || {
            assert_refused(second, JOIN, 75, "10.0.0.1:7000 cannot be reached");
        });
        // Only the leader can find out that the new member's own port is closed.
        second.with_closed_port(7000, || {
            second.ok(&format!(
                "systemd-run -q --unit join sh -c '{JOIN} >/root/printed 2>&1; echo exit $? >>/root/printed'"
            ));
            second.wait_until("grep -qE '^(Waiting|exit)' /root/printed");
            let printed = run(second, "cat printed");
            let last = printed.lines().find(|line| line.starts_with("Waiting"));
            assert!(last.unwrap().contains("10.0.0.2:7000"));
        });
        second.wait_until("grep -q '^exit' /root/printed");
        assert!(run(second, "cat printed").ends_with("exit 0"));
        assert_eq!(members(first).len(), 2);
    });
}

#[test]
fn a_wrong_clock_and_an_expired_certificate_are_named() {
    let Some(library) = faketime_library() else {
        return;
    };
    on_machines(2, |machines| {
        let [first, second] = machines else {
            unreachable!()
        };
        found(first, second);
        run(second, JOIN);
        second.ok("systemctl stop aspen-node");

        for machine in machines {
            machine.write("/root/faketime.so", std::fs::read(library).unwrap());
        }
        let days_ago =
            |days| format!("LD_PRELOAD=/root/faketime.so DONT_FAKE_MONOTONIC=1 FAKETIME=-{days}d");
        let replace = format!("{JOIN} --replace");
        assert_refused(
            second,
            &format!("{} {replace}", days_ago(3)),
            78,
            "this machine's clock says",
        );

        let_expire_in(first, 1, &days_ago(2));
        first.wait_until(
            "! openssl s_client -connect 127.0.0.1:8080 </dev/null 2>&1 | openssl x509 -checkend 0",
        );
        assert_refused(second, &replace, 78, "expired");
        run(first, "aspenctl renew");
        run(second, &replace);
        run(second, "journalctl -u aspen-node -p warning -o cat");
        assert_eq!(members(first)[1], "3 10.0.0.2:7000 learner");
    });
}
