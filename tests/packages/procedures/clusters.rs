//! Clusters on several machines, through a real ssh.

use std::net::Ipv4Addr;

use common::rig::{Machine, Network, Part};
use serde_json::Value;

use super::interruptions::steps_of;
use super::legacy_node::{self, LegacyNode, UNITS, refused};
use crate::packages::artifacts::{self, Kind};
use crate::packages::quick_starts::let_root_log_in;

pub(super) const VIA: &str = "--via 'ssh {host}' --yes";
pub(super) const TOKEN: &str = "/etc/credstore/aspen-node.http.token";

/// Runs `test` on so many machines, from 10.0.0.1 on, that have the package. The first logs in on all.
pub(super) fn on_machines(count: u8, test: impl FnOnce(&[Machine]) + Send) {
    let Some(package) = artifacts::package(Kind::Deb) else {
        return;
    };
    Network::run(|network| {
        let boot = |n| {
            network.boot_with(
                &format!("node-{n}"),
                Ipv4Addr::new(10, 0, 0, n),
                &[Part::Package(&package)],
            )
        };
        let machines: Vec<_> = (1..=count).map(boot).collect();
        let_root_log_in(&machines);
        test(&machines);
    });
}

pub(super) fn run(machine: &Machine, command: &str) -> String {
    let printed = machine.ok(&format!("cd /root; {command} 2>&1"));
    println!("$ {command}\n{printed}");
    printed
}

/// The last `aspenctl join` command in `printed` that names a cluster.
pub(super) fn printed_join(printed: &str) -> &str {
    let line = printed
        .lines()
        .rfind(|line| line.contains("--cluster-id"))
        .expect(printed);
    &line[line.find("aspenctl join").expect(printed)..]
}

/// Starts the members `ids` of a recording, one on each machine, on their recorded ports.
pub(super) fn legacy_cluster<'a>(
    machines: &'a [Machine],
    recording: &str,
    ids: &[u16],
) -> Vec<LegacyNode<'a>> {
    let start = |(machine, id): (&'a Machine, &u16)| {
        legacy_node::prepare(machine);
        let dir = format!("/var/lib/aspen/data/node-{id}");
        let mut node = LegacyNode::member(
            machine,
            "aspen-node",
            &dir,
            (recording, (*id).into()),
            "aspen",
        );
        node.port = 22000 + id;
        let flags = format!("--node-id {id} --http-addr 127.0.0.1:{}", node.port);
        machine.write(
            &format!("{UNITS}/aspen-node.service"),
            legacy_node::usual_unit().replace("--node-id 1", &flags),
        );
        node.start();
        node
    };
    machines.iter().zip(ids).map(start).collect()
}

/// Each member as `ID ADDRESS ROLE`. All must answer, and hold the same data.
pub(super) fn members(machine: &Machine) -> Vec<String> {
    machine.wait_until("aspenctl digest");
    let listed: Value = serde_json::from_str(&machine.ok("aspenctl members --json")).unwrap();
    let line = |it: &Value| {
        let role = if it["voter"] == true {
            "voter"
        } else {
            "learner"
        };
        format!("{} {} {role}", it["id"], it["address"].as_str().unwrap())
    };
    listed["members"]
        .as_array()
        .unwrap()
        .iter()
        .map(line)
        .collect()
}

pub(super) fn voters(ids: [u64; 3]) -> Vec<String> {
    let line = |(id, n)| format!("{id} 10.0.0.{n}:7000 voter");
    ids.into_iter().zip(1..).map(line).collect()
}

/// Runs `procedure` while the first machine writes, and adds the confirmed writes to the rows of `nodes`.
pub(super) fn under_writes(
    machines: &[Machine],
    nodes: &mut [LegacyNode<'_>],
    name: &str,
    procedure: impl FnOnce(),
) {
    machines[0].write(
        "/root/writer",
        format!(
            ": >/root/confirmed; n=0
             until test -e /root/enough; do
               n=$((n + 1)); aspenctl --timeout 2 put {name}-$n kept && echo {name}-$n >>/root/confirmed; sleep 0.1
             done"
        ),
    );
    machines[0]
        .ok("rm -f /root/enough /root/confirmed; systemd-run -q --unit writer sh /root/writer");
    machines[0].wait_until("test -s /root/confirmed");
    procedure();
    machines[0].ok("touch /root/enough");
    machines[0].wait_until("! systemctl is-active writer");
    let confirmed = machines[0].ok("cat /root/confirmed");
    for node in nodes {
        node.rows.extend(
            confirmed
                .lines()
                .map(|key| (key.to_owned(), "kept".to_owned())),
        );
        node.was_writing = true;
    }
}

#[test]
fn a_legacy_cluster_is_secured_repaired_restored_and_taken_back() {
    on_machines(3, |machines| {
        let mut nodes = legacy_cluster(machines, "cluster", &[1, 2, 3]);
        let first = &machines[0];
        run(
            first,
            "aspenctl cluster-file two.toml 1=10.0.0.1 2=10.0.0.2",
        );
        let printed = refused(
            first,
            &format!("aspenctl upgrade --cluster /root/two.toml {VIA}"),
            78,
        );
        assert!(printed.contains("the members {1, 2, 3}"), "{printed}");
        run(
            first,
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        let upgrade = format!("aspenctl upgrade --cluster /root/cluster.toml {VIA}");
        machines[2].ok("systemctl stop ssh");
        assert!(refused(first, &upgrade, 75).contains("node 3 on 10.0.0.3"));
        machines[2].ok("systemctl start ssh; test ! -e /etc/aspen-upgrade");
        assert!(run(first, &upgrade).contains("legacy clients do not work"));
        assert!(run(first, &upgrade).contains("nothing to do"));
        assert_eq!(members(&machines[1]), voters([1, 2, 3]));
        // The file names no ports, and the legacy nodes had their own.
        run(first, &format!("aspenctl join cluster.toml {VIA}"));
        nodes[2].assert_exports_rows("");
        let curl = "curl -sS -o /dev/null -w %{http_code} --cacert /etc/aspen-api/ca.crt https://10.0.0.2:22002/api/kv";
        assert_eq!(first.ok(&format!("runuser -u kv -- {curl}")), "401");
        assert_eq!(
            first.ok(&format!(
                "{curl} -H \"Authorization: Bearer $(cat {TOKEN})\""
            )),
            "200"
        );

        let join = "aspenctl join /etc/credstore/aspen-node.cluster.toml";
        under_writes(machines, &mut nodes, "replace", || {
            machines[2].ok("systemctl stop aspen-node; rm /var/lib/aspen/data/node-3/*-*");
            run(&machines[2], &format!("{join} --replace --yes"));
            assert!(
                run(&machines[2], &format!("{join} --replace --yes")).contains("keeps its data")
            );
        });
        assert_eq!(members(first), voters([1, 2, 4]));
        nodes[2].assert_exports_rows("");
        run(first, &format!("aspenctl rollback {VIA} --dry-run"));

        run(
            first,
            "aspenctl backup /root/backup.db; aspenctl put after-backup lost",
        );
        let restored = run(first, "aspenctl restore --from backup.db --replace --yes");
        refused(&machines[1], &format!("{join} --yes"), 65);
        assert!(
            run(first, &format!("{} {VIA}", printed_join(&restored)))
                .contains("that this cluster lacks")
        );
        assert_eq!(members(&machines[2]), voters([1, 2, 3]));
        refused(&machines[1], "aspenctl get after-backup", 1);

        under_writes(machines, &mut nodes, "rollback", || {
            run(first, &format!("aspenctl rollback {VIA}"));
        });
        assert_same_legacy_data(machines, &nodes);
        run(first, &upgrade);
        assert_eq!(members(first), voters([1, 2, 3]));
        nodes[1].assert_exports_rows("");
    });
}

/// Each machine runs the command by itself, as under Ansible.
#[test]
fn a_member_that_has_lost_writes_is_brought_back_from_the_others() {
    on_machines(3, |machines| {
        let mut nodes = legacy_cluster(machines, "cluster-one-restarted", &[1, 2, 3]);
        run(
            &machines[0],
            "aspenctl cluster-file cluster.toml --insecure 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        let file = machines[0]
            .ok("cat /root/cluster.toml")
            .replace('\n', "\r\n");
        std::thread::scope(|scope| {
            for machine in machines {
                machine.write("/root/cluster.toml", &file);
                scope.spawn(|| run(machine, "aspenctl upgrade --cluster cluster.toml --yes"));
            }
        });
        assert_eq!(members(&machines[0]), voters([1, 2, 3]));
        nodes.iter().for_each(LegacyNode::assert_upgraded);

        // The legacy node on the third machine has the id 3, whatever id its successor has.
        run(
            &machines[2],
            "systemctl stop aspen-node; rm -r /var/lib/aspen/data/node-3/*-*",
        );
        run(&machines[2], "aspenctl join cluster.toml --replace --yes");
        assert_eq!(members(&machines[0]), voters([1, 2, 4]));
        assert!(run(&machines[0], "aspenctl rollback --dry-run").contains("go back together"));
        under_writes(machines, &mut nodes, "rollback", || {
            std::thread::scope(|scope| {
                scope.spawn(|| run(&machines[0], "aspenctl rollback --yes"));
                for machine in &machines[1..] {
                    scope.spawn(|| kill_at_each_step(machine));
                }
            });
        });
        assert_same_legacy_data(machines, &nodes);
        let upgrade = format!("aspenctl upgrade --cluster /root/cluster.toml {VIA}");
        run(&machines[0], &upgrade);
        assert_eq!(members(&machines[0]), voters([1, 2, 3]));
        nodes.iter().for_each(LegacyNode::assert_upgraded);
    });
}

/// Rolls back in many runs. They are killed before each step up to the swap of the files, and while
/// these are made or received. The later steps are those of a single node.
fn kill_at_each_step(machine: &Machine) {
    let kill_at = |point: &str| {
        let killed = format!("ASPEN_TEST_CRASH_AT='{point}' aspenctl rollback --yes || exit $?");
        refused(machine, &format!("{{ {killed}; }}"), 137);
    };
    // The plan loses the steps that cannot be repeated.
    let exchange = || {
        let steps = steps_of(machine, "rollback");
        let at = steps.iter().position(|it| it.starts_with("Wait until all"));
        1 + at.unwrap()
    };
    for steps_left in (0..exchange()).rev() {
        kill_at(&format!("step {}", 1.max(exchange() - steps_left)));
    }
    kill_at("fsync raft-log.db.aspen-tmp");
    kill_at(&format!("step {}", exchange() + 1));
    run(machine, "aspenctl rollback --yes");
}

pub(super) fn assert_same_legacy_data(machines: &[Machine], nodes: &[LegacyNode<'_>]) {
    let checksum = |at: usize| machines[at].ok(&format!("cat {}/*.db | cksum", nodes[at].dir));
    for (at, node) in nodes.iter().enumerate() {
        node.assert_rolled_back();
        assert_eq!(checksum(at), checksum(0));
        assert_eq!(node.starts_on_redb(), 1);
    }
}

#[test]
fn a_learner_stays_a_learner() {
    on_machines(4, |machines| {
        let nodes = legacy_cluster(machines, "learner-and-removed", &[1, 2, 4, 5]);
        run(
            &machines[0],
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2 4=10.0.0.3 5=10.0.0.4",
        );
        run(
            &machines[0],
            &format!("aspenctl upgrade --cluster cluster.toml --live {VIA}"),
        );
        let expected = [
            "1 10.0.0.1:7000 voter",
            "2 10.0.0.2:7000 voter",
            "4 10.0.0.3:7000 learner",
            "5 10.0.0.4:7000 voter",
        ];
        assert_eq!(members(&machines[2]), expected);
        nodes[2].assert_exports_rows("");
    });
}

/// The connection to the second machine breaks at one step after another. Each run gets further.
#[test]
fn a_cluster_with_a_voter_that_was_never_reached_goes_back_over_a_breaking_connection() {
    on_machines(3, |machines| {
        let mut nodes = legacy_cluster(machines, "voter-never-reached", &[1, 2, 3]);
        let first = &machines[0];
        run(
            first,
            "aspenctl cluster-file cluster.toml --insecure 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        first.write(
            "/root/breaking",
            r#"host=$1; shift
               case "$host $*" in "10.0.0.2 "*"$BREAK_IN"*--yes*) set -- "ASPEN_TEST_CRASH_AT='$BREAK_AT'" "$@" ;; esac
               exec ssh "$host" "$@""#,
        );
        let broken = |command: &str, stage: &str, point: &str| {
            let via = format!(
                "--via 'BREAK_IN={stage} BREAK_AT=\"{point}\" sh /root/breaking {{host}}' --yes"
            );
            assert!(
                refused(first, &format!("aspenctl {command} {via}"), 75)
                    .contains("node 2 on 10.0.0.2")
            );
        };
        let upgrade = "upgrade --cluster /root/cluster.toml";
        broken(upgrade, "upgrade", "step 9");
        run(first, &format!("aspenctl {upgrade} {VIA}"));
        assert_eq!(members(first), voters([1, 2, 3]));
        nodes[0].write("later");
        for node in &mut nodes {
            node.rows.insert("later".to_owned(), "kept".to_owned());
            node.assert_upgraded();
        }
        broken("rollback", "prepare", "step 3");
        broken("rollback", "finish", "rename raft-log.db");
        run(first, &format!("aspenctl rollback {VIA}"));
        for node in &nodes {
            node.assert_rolled_back();
            assert_eq!(node.starts_on_redb(), 1);
        }
    });
}

#[test]
fn new_machines_become_a_secure_cluster_that_a_second_join_leaves_alone_and_that_grows() {
    on_machines(4, |machines| {
        let first = &machines[0];
        let page = include_str!("../../../docs/get-started/cluster.md");
        first.ok(
            "for n in 1 2 3; do echo \"10.0.0.$n db$n\"; done >/root/hosts
                  for n in 1 2 3 4; do ssh 10.0.0.$n 'cat >>/etc/hosts' </root/hosts; done
                  sed -i 's/^10.0.0.\\(.\\)/&,db\\1/' /root/.ssh/known_hosts",
        );
        let (make, join) = common::manual::block(page, "1=db1")
            .trim()
            .split_once('\n')
            .unwrap();
        run(first, make);
        assert_eq!(first.ok("stat -c %a /root/cluster.toml"), "600");
        run(first, &format!("{join} --yes"));
        run(&machines[1], "aspenctl put greeting hello; aspenctl status");

        let certificate = "openssl s_client -connect db2:8080 </dev/null 2>&1 | openssl x509";
        let process = "systemctl show -P MainPID aspen-node";
        let former_certificate = machines[1].ok(certificate);
        let former_process = machines[1].ok(process);
        run(first, &format!("{join} --yes"));
        assert_eq!(machines[1].ok(certificate), former_certificate);
        assert_eq!(machines[1].ok(process), former_process);

        first.ok("sed 's/^token = .*/token = \"0123456789abcdef0123\"/' /root/cluster.toml >/root/old.toml");
        assert!(run(first, "aspenctl join old.toml --dry-run").contains("another http.token"));

        run(&machines[2], "aspenctl cluster-file grown.toml");
        let grown = machines[2].ok("cat /root/grown.toml") + "\n7 = { peer = \"10.0.0.4:7000\" }\n";
        machines[3].write("/root/grown.toml", grown);
        machines[3].write("/root/other.toml", first.ok("cd /root; aspenctl cluster-file other.toml 1=db1 2=10.0.0.4 >/dev/null; cat other.toml"));
        assert!(
            refused(&machines[3], "aspenctl join /root/other.toml --yes", 78).contains("member 1")
        );
        for step in common::seed::sample(2, 1..=10) {
            let killed = format!(
                "ASPEN_TEST_CRASH_AT='step {step}' aspenctl join /root/grown.toml --learner --yes || exit $?"
            );
            refused(&machines[3], &format!("{{ {killed}; }}"), 137);
        }
        run(&machines[3], "aspenctl join grown.toml --learner --yes");
        assert_eq!(machines[3].ok("aspenctl get greeting"), "hello");
        assert_eq!(members(first)[3], "7 10.0.0.4:7000 learner");

        // Only a leader that has heard from a member knows that it has run.
        first.ok("aspenctl leader 1; aspenctl digest");
        machines[2]
            .ok("systemctl stop aspen-node; mkdir /root/data; mv /var/lib/aspen/* /root/data");
        let printed = refused(&machines[2], "aspenctl join /root/grown.toml --dry-run", 65);
        assert!(printed.contains("its data is gone"), "{printed}");
        machines[2].ok("mv /root/data/* /var/lib/aspen");

        // Without a leader, no data is set aside, and no second cluster is founded.
        for machine in &machines[..3] {
            machine.ok("systemctl stop aspen-node");
        }
        refused(
            &machines[2],
            "aspenctl join /root/grown.toml --replace --yes",
            75,
        );
        machines[2].ok("test -e /var/lib/aspen/state-machine.db");
    });
}

#[test]
fn a_single_node_grows_into_a_cluster_with_one_that_was_started_by_mistake() {
    on_machines(2, |machines| {
        for (machine, key) in machines.iter().zip(["kept", "stray"]) {
            machine.ok(&format!(
                "systemctl enable -q --now aspen-node; aspenctl put {key} 1"
            ));
        }
        let first = &machines[0];
        run(
            first,
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2; scp cluster.toml 10.0.0.2:",
        );
        let printed = refused(
            first,
            &format!("aspenctl join /root/cluster.toml {VIA}"),
            65,
        );
        assert!(printed.contains("started here by mistake"), "{printed}");
        run(first, "aspenctl join cluster.toml --yes");
        run(&machines[1], "aspenctl join cluster.toml --replace --yes");
        assert_eq!(
            members(first),
            ["1 10.0.0.1:7000 voter", "2 10.0.0.2:7000 voter"]
        );
        assert_eq!(machines[1].ok("aspenctl list --keys-only"), "kept");
    });
}
