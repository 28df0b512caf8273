//! The life of a cluster after its set-up, on several machines and through a real ssh.

use common::rig::Machine;

use super::clusters::{
    TOKEN, VIA, assert_same_legacy_data, legacy_cluster, members, on_machines, printed_join, run,
    under_writes, voters,
};
use super::failures::FAILING_SSH;
use super::interruptions::steps_of;
use super::legacy_node::{self, LegacyNode, UNITS, refused};
use crate::packages::artifacts::Kind;

const COPY: &str = "/etc/credstore/aspen-node.cluster.toml";

fn copy_file(from: &Machine, name: &str, to: &Machine) {
    to.write(
        &format!("/root/{name}"),
        from.ok(&format!("cat /root/{name}")) + "\n",
    );
}

/// Runs `command` on the first machine, and prints for how long no member served meanwhile.
fn print_outage(machines: &[Machine], command: &str) {
    for (machine, port) in machines.iter().zip(22001..) {
        let fetch = format!(
            "curl -skf -m 1 http://localhost:{port}/raft-metrics || curl -skf -m 1 https://localhost:{port}/readyz"
        );
        machine.write(
            "/root/watcher",
            format!("while sleep 0.1; do ({fetch}) >/dev/null && date +%s%3N; done >/root/served"),
        );
        machine.ok("rm -f /root/served; systemd-run -q --unit watcher sh /root/watcher");
        machine.wait_until("test -s /root/served");
    }
    run(&machines[0], command);
    let mut times = Vec::new();
    for machine in machines {
        machine.wait_until(&format!(
            "test $(tail -1 /root/served) -gt {}",
            machine.ok("date +%s%3N")
        ));
        let served = machine.ok("systemctl stop watcher; cat /root/served");
        times.extend(served.lines().map(|time| time.parse::<u64>().unwrap()));
    }
    times.sort_unstable();
    let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max();
    println!(
        "No member served for {} ms during {command}",
        longest.unwrap()
    );
}

fn refuse_unusable_transports(first: &Machine) {
    for (via, part) in [
        ("ssh -tt {host}", "terminal"),
        ("echo {host}", "without a report"),
    ] {
        let printed = refused(
            first,
            &format!("aspenctl rollback --via '{via}' --dry-run"),
            64,
        );
        assert!(
            printed.contains(part) && !printed.contains(&first.ok(&format!("cat {TOKEN}"))),
            "{printed}"
        );
    }
}

/// A fourth machine comes and goes. Then the third loses its disk, and later its membership.
fn change_members(machines: &[Machine]) {
    let [first, _, third, fourth] = machines else {
        unreachable!()
    };
    run(
        first,
        "aspenctl cluster-file grown.toml; echo '4 = { peer = \"10.0.0.4:7000\" }' >>grown.toml",
    );
    run(first, &format!("aspenctl join grown.toml {VIA}"));
    let certificate = || fourth.ok("cat /etc/aspen-api/node.crt");
    let former = certificate();
    fourth.ok("rm /etc/aspen-api/node.key");
    assert!(run(first, &format!("aspenctl join cluster.toml {VIA}")).contains("lacks node 4"));
    assert_ne!(certificate(), former);

    run(first, "aspenctl members remove 4");
    fourth.ok("systemctl disable -q --now aspen-node");
    assert!(refused(fourth, &format!("aspenctl join {COPY} --yes"), 65).contains("stays removed"));
    fourth.ok("systemctl stop ssh");
    assert!(run(first, &format!("aspenctl join grown.toml {VIA}")).contains("stays removed"));
    assert_eq!(members(first), voters([1, 2, 3]));

    third.ok("systemctl stop aspen-node; rm -r /var/lib/aspen/*");
    let replace = format!("join {COPY} --replace");
    for next in [
        "Start",
        "Have the other members remove node 3",
        "Have the cluster add",
    ] {
        let step = 1 + steps_of(third, &replace)
            .iter()
            .position(|step| step.starts_with(next))
            .unwrap();
        let killed =
            format!("ASPEN_TEST_CRASH_AT='step {step}' aspenctl {replace} --yes || exit $?");
        assert!(refused(third, &format!("{{ {killed}; }}"), 137).contains("becomes node 5"));
    }
    run(third, &format!("aspenctl {replace} --yes"));
    assert_eq!(members(first), voters([1, 2, 5]));

    run(first, "aspenctl leader 2; aspenctl members remove 5");
    run(third, &format!("aspenctl {replace} --yes"));
    assert_eq!(members(first), voters([1, 2, 6]));
}

/// The undo leaves the replaced member with the id of its legacy node, and all with the rotated secret.
fn fail_a_rollback(first: &Machine) {
    first.write("/root/failing", FAILING_SSH);
    let failing = r#"HOSTS=10.0.0.2,10.0.0.3 IN=finish AT="step 7" sh /root/failing {host}"#;
    let printed = refused(
        first,
        &format!("aspenctl rollback --via '{failing}' --yes"),
        74,
    );
    assert!(printed.contains("was undone"), "{printed}");
    assert_eq!(members(first), voters([1, 2, 3]));
}

#[test]
fn an_upgraded_cluster_is_operated_under_writes_and_goes_back() {
    on_machines(4, |all| {
        let machines = &all[..3];
        let first = &machines[0];
        let mut nodes = legacy_cluster(machines, "cluster", &[1, 2, 3]);
        for machine in all {
            machine.ok(r#"sed -i '1i printf "{}\\nWelcome"; echo Hello >&2' /root/.bashrc"#);
        }
        assert!(first.ok("ssh 10.0.0.2 true").contains("Welcome"));
        run(
            first,
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        print_outage(
            machines,
            &format!("aspenctl upgrade --cluster cluster.toml {VIA}"),
        );
        refuse_unusable_transports(first);

        under_writes(machines, &mut nodes, "operate", || {
            change_members(all);
            for command in [
                "token",
                "admin-token",
                "secret",
                "token --finish",
                "admin-token --finish",
            ] {
                run(first, &format!("aspenctl rotate {command} {VIA}"));
            }
            let printed = refused(
                first,
                &format!("aspenctl join /root/cluster.toml {VIA}"),
                78,
            );
            assert!(printed.contains("out of date"), "{printed}");
            run(first, &format!("aspenctl join {COPY} {VIA}"));
        });
        nodes.iter().for_each(|node| node.assert_exports_rows(""));

        // A machine that has no history is told by the members.
        copy_file(first, "grown.toml", &machines[2]);
        machines[2].ok("systemctl stop aspen-node");
        let printed = refused(
            &machines[2],
            "aspenctl join /root/grown.toml --replace --yes",
            78,
        );
        assert!(
            printed.contains("401") && !printed.contains("no cluster"),
            "{printed}"
        );

        run(
            first,
            "aspenctl backup /root/backup.db; systemctl stop aspen-node; rm -r /var/lib/aspen/data",
        );
        let restored = run(first, "aspenctl restore --from backup.db --replace --yes");
        run(first, &format!("{} {VIA}", printed_join(&restored)));
        assert_eq!(members(first), voters([1, 2, 6]));

        fail_a_rollback(first);
        under_writes(machines, &mut nodes, "rollback", || {
            print_outage(machines, &format!("aspenctl rollback {VIA}"));
        });
        assert_same_legacy_data(machines, &nodes);
    });
}

#[test]
fn a_new_machine_founds_nothing_beside_a_cluster_that_it_cannot_use() {
    on_machines(2, |machines| {
        let [first, second] = machines else {
            unreachable!()
        };
        run(
            first,
            "aspenctl cluster-file one.toml 1=10.0.0.1; aspenctl join one.toml --yes",
        );
        run(
            first,
            "aspenctl cluster-file two.toml; echo '2 = { peer = \"10.0.0.2:7000\" }' | tee -a two.toml >>one.toml",
        );
        copy_file(first, "one.toml", second);
        copy_file(first, "two.toml", second);
        let refusal =
            |file: &str, code| refused(second, &format!("aspenctl join /root/{file} --yes"), code);
        let restart_with = |edit: &str| {
            first.ok(&format!("sed -i '{edit}' /etc/aspen/config.toml; systemctl stop aspen-node; systemctl start aspen-node"))
        };

        restart_with("s/0.0.0.0:8080/127.0.0.1:8080/");
        assert!(refusal("one.toml", 75).contains("Open 10.0.0.1:8080"));
        restart_with("s/127.0.0.1:8080/0.0.0.0:8080/; s/0.0.0.0:7000/127.0.0.1:7000/");
        assert!(refusal("one.toml", 75).contains("10.0.0.1:7000 cannot be reached"));
        first.ok("systemctl stop aspen-node");
        assert!(refusal("two.toml", 75).contains("10.0.0.1:8080"));
        restart_with("s/127.0.0.1:7000/0.0.0.0:7000/");

        second.ok("cd /root; sed 's/^secret = \"/&x/' two.toml >secret.toml; sed 's/^token = \"/&x/' two.toml >token.toml");
        assert!(refusal("secret.toml", 78).contains("another cluster.secret"));
        assert!(refusal("token.toml", 78).contains("401 to the file's http.token"));
        // While a token is rotated, a new member needs both.
        run(first, "aspenctl rotate token --yes");
        assert!(refusal("two.toml", 78).contains("http.second_token"));
        run(
            first,
            "aspenctl cluster-file both.toml; echo '2 = { peer = \"10.0.0.2:7000\" }' >>both.toml",
        );
        run(
            first,
            &format!("aspenctl join both.toml {VIA}; aspenctl status"),
        );
        assert!(refused(first, "aspenctl rotate token --finish --yes", 64).contains("--via"));
        run(
            first,
            &format!("aspenctl rotate token --finish {VIA}; aspenctl status"),
        );
    });
}

#[test]
fn members_that_share_a_host_are_upgraded_operated_and_go_back() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let start = |id: u16| {
        let unit = format!("kv{id}");
        let dir = format!("/var/lib/aspen/data/node-{id}");
        let mut node = LegacyNode::member(&host, &unit, &dir, ("cluster", id.into()), "aspen");
        node.port = 22000 + id;
        let flags = format!("--node-id {id} --http-addr 127.0.0.1:{}", node.port);
        host.write(
            &format!("{UNITS}/{unit}.service"),
            legacy_node::usual_unit().replace("--node-id 1", &flags),
        );
        node.start();
        node
    };
    let nodes = [1, 2, 3].map(start);
    host.dpkg("-i /root/this");
    let via = "--via 'env HOST={host}' --yes";
    run(
        &host,
        "aspenctl cluster-file cluster.toml --insecure 1=127.0.0.1 2=127.0.0.1 3=127.0.0.1",
    );
    run(
        &host,
        &format!("aspenctl upgrade --cluster cluster.toml {via}"),
    );
    nodes.iter().for_each(LegacyNode::assert_upgraded);
    let unit =
        host.ok("systemctl list-units --plain --no-legend 'aspen-node*' | tail -1 | cut -d' ' -f1");
    run(
        &host,
        &format!("aspenctl rotate secret --unit {unit} {via}"),
    );
    host.ok("touch /var/log/legacy/no-leader");
    let printed = run(&host, &format!("aspenctl rollback {via}"));
    assert!(
        printed.contains("has no leader")
            && printed.contains("/add-peer")
            && !printed.contains("Done")
    );
    nodes.iter().for_each(LegacyNode::assert_rolled_back);
}
