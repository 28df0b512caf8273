//! The manual's procedures stay right after a cluster has grown, moved and shrunk. One cluster goes through
//! all of them under writes, through a real ssh.

use std::collections::BTreeSet;

use common::rig::Machine;

use super::clusters::{TOKEN, VIA, members, on_machines, printed_join, run, under_writes};
use super::legacy_node::refused;

const COPY: &str = "/etc/credstore/aspen-node.cluster.toml";
const NEW_TOKEN: &str = "/etc/credstore/aspen-node.http.second_token";
const LOSE_DISK: &str = "systemctl stop aspen-node; rm -r /var/lib/aspen/*";

struct Cluster<'a> {
    machines: &'a [Machine],
    /// The last part of each machine's address.
    hosts: [u8; 3],
    revoked: Vec<String>,
}

impl Cluster<'_> {
    /// The first machines are the voters with these `ids`. They have the same data and settings, and take no
    /// revoked token.
    fn assert_voters(&self, ids: &[u64]) {
        let mut expected = Vec::from_iter(
            ids.iter()
                .zip(self.hosts)
                .map(|(id, host)| format!("{id} 10.0.0.{host}:7000 voter")),
        );
        expected.sort();
        // Both commands fail if a member serves another cluster.
        self.machines[0].wait_until("aspenctl status");
        assert_eq!(members(&self.machines[0]), expected);
        for machine in &self.machines[..ids.len()] {
            for token in &self.revoked {
                let fetch = format!(
                    "curl -sk -o /dev/null -w %{{http_code}} -H 'Authorization: Bearer {token}' https://localhost:8080/api/kv"
                );
                assert_eq!(machine.ok(&fetch), "401");
            }
        }
    }

    fn run(&self, command: &str) -> String {
        run(&self.machines[0], command)
    }

    /// The first attempt finds the disk full.
    fn begin(&self) {
        self.run(
            "aspenctl cluster-file node.toml 1=10.0.0.1
             fallocate -l $(df -B1 --output=avail /var/lib/aspen | tail -1) /var/lib/aspen/filler || :",
        );
        let printed = self.run("! aspenctl join node.toml --yes");
        assert!(printed.contains("Nothing was changed") && printed.contains("free"));
        self.run("rm /var/lib/aspen/filler; aspenctl join node.toml --yes");
    }

    fn add(&self, id: usize, option: &str) {
        self.run(&format!(
            "rm -f grown.toml; aspenctl cluster-file grown.toml
             echo '{id} = {{ peer = \"10.0.0.{id}:7000\" }}' >>grown.toml; scp grown.toml 10.0.0.{id}:"
        ));
        run(
            &self.machines[id - 1],
            &format!("aspenctl join grown.toml {option} --yes"),
        );
    }

    /// The leader has the old address in its configuration, and that address is gone. The same file adds a
    /// name to the certificates.
    fn move_second(&mut self) {
        self.run(
            r#"aspenctl leader 3; aspenctl cluster-file moved.toml
               sed -i 's/10.0.0.2:/10.0.0.12:/g; s/names = .*/names = ["10.0.0.99"]/' moved.toml
               sed -i 's/^10.0.0.2 /10.0.0.12 /' .ssh/known_hosts"#,
        );
        self.machines[1].remove_address("10.0.0.2/24");
        self.machines[1].add_address("10.0.0.12/24");
        self.hosts[1] = 12;
        self.run(&format!("aspenctl join moved.toml {VIA}"));
    }

    /// Before that, it cannot be replaced with the file that lacks the new name.
    fn remove_third(&self) {
        self.machines[2].ok("systemctl stop aspen-node");
        let printed = refused(
            &self.machines[2],
            "aspenctl join /root/grown.toml --replace --yes",
            78,
        );
        assert!(printed.contains("list of names"), "{printed}");
        self.run("aspenctl members remove 3");
    }

    /// The first member misses the first step, which is then repeated there.
    fn rotate(&mut self) {
        let first = &self.machines[0];
        self.revoked.push(first.ok(&format!("cat {TOKEN}")));
        first.write(
            "/root/missing",
            r#"case "$*" in "10.0.0.1 "*--yes*) exit 255 ;; esac; exec ssh "$@""#,
        );
        refused(
            first,
            "aspenctl rotate token --via 'sh /root/missing {host}' --yes",
            75,
        );
        let new = self.machines[1].ok(&format!("cat {NEW_TOKEN}"));
        assert!(
            !self
                .run(&format!("aspenctl rotate token {VIA}"))
                .contains(&new)
        );
        self.run(&format!("aspenctl rotate token --finish {VIA}"));
        assert_eq!(first.ok(&format!("cat {TOKEN}")), new);
    }

    fn bring_third_back(&self) {
        self.machines[2].ok("systemctl start aspen-node");
        let printed = self.run("! aspenctl members add 3 10.0.0.3:7000");
        assert!(printed.contains("other tokens"), "{printed}");
        self.add(3, "--replace");
    }

    /// On an empty disk. The member's copy of the cluster file lacks the third machine.
    fn restore(&self) {
        self.run(&format!(
            "aspenctl backup backup.db; aspenctl put later lost; {LOSE_DISK}"
        ));
        self.run(&format!("sed -i /10.0.0.3:/d {COPY}"));
        let printed = self.run("aspenctl restore --from backup.db --replace --yes");
        assert!(printed.contains("Done"), "{printed}");
        refused(&self.machines[2], "aspenctl get later", 75);
        assert!(
            self.run(&format!("{} {VIA}", printed_join(&printed)))
                .contains("Done")
        );
        refused(&self.machines[2], "aspenctl get later", 1);
    }

    /// Only the backup and a cluster file are left.
    fn rebuild(&self) {
        self.run("aspenctl cluster-file kept.toml; sed -i '/10.0.0.1:/s/^[0-9]*/1/' kept.toml");
        for machine in self.machines {
            machine.ok(&format!(
                "{LOSE_DISK} /etc/credstore/* /etc/aspen-api /etc/aspen/*; cp -p /root/config.toml /etc/aspen"
            ));
        }
        self.run("aspenctl restore --from backup.db --replace --yes");
        self.run("aspenctl join kept.toml --yes");
        self.run(&format!("aspenctl join kept.toml {VIA}"));
    }

    fn assert_no_write_is_lost(&self) {
        let keys = self.machines[2].ok("aspenctl list --keys-only");
        let confirmed = self.machines[0].ok("cat /root/before-backup");
        assert!(BTreeSet::from_iter(confirmed.lines()).is_subset(&keys.lines().collect()));
    }
}

#[test]
fn a_cluster_grows_moves_shrinks_is_rotated_repaired_and_restored() {
    on_machines(3, |machines| {
        let mut cluster = Cluster {
            machines,
            hosts: [1, 2, 3],
            revoked: Vec::new(),
        };
        for machine in machines {
            machine.ok("cp -p /etc/aspen/config.toml /root");
        }
        cluster.begin();
        under_writes(machines, &mut [], "key", || {
            cluster.add(2, "");
            cluster.add(3, "");
            cluster.assert_voters(&[1, 2, 3]);
            cluster.move_second();
            cluster.assert_voters(&[1, 2, 3]);
            cluster.remove_third();
            cluster.assert_voters(&[1, 2]);
            cluster.rotate();
            cluster.assert_voters(&[1, 2]);
            cluster.bring_third_back();
            cluster.assert_voters(&[1, 2, 4]);
            // As in a cluster that has only grown, the first member's copy lists no other.
            cluster.run(&format!("{LOSE_DISK}; sed -i '/^[2-9] = /d' {COPY}"));
            cluster.run(&format!("aspenctl join {COPY} --replace --yes"));
            cluster.assert_voters(&[5, 2, 4]);
        });
        // A restore loses the writes after its backup.
        cluster.run("mv confirmed before-backup");
        under_writes(machines, &mut [], "restore", || cluster.restore());
        cluster.assert_voters(&[5, 2, 4]);
        cluster.assert_no_write_is_lost();
        cluster.rebuild();
        cluster.assert_voters(&[1, 2, 4]);
        cluster.assert_no_write_is_lost();
    });
}

/// A cluster of all three `machines` with one key, and a backup on the third.
fn bootstrap_cluster(machines: &[Machine]) {
    run(&machines[0], &format!(
        "aspenctl cluster-file all.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3; aspenctl join all.toml {VIA}
         aspenctl put key kept"
    ));
    run(&machines[2], "aspenctl backup backup.db");
}

/// The IDs of the clusters that `printed` lists. There must be two, and the one with `node` comes first.
fn listed_clusters<'a>(printed: &'a str, node: &str) -> [&'a str; 2] {
    println!("{printed}");
    let lines = printed
        .lines()
        .filter_map(|line| line.trim().strip_prefix("cluster ")?.split_once(':'));
    let mut clusters = Vec::from_iter(lines);
    clusters.sort_by_key(|(_, nodes)| !nodes.contains(node));
    Vec::from_iter(clusters.into_iter().map(|(id, _)| id))
        .try_into()
        .expect(printed)
}

#[test]
fn a_replaced_cluster_is_fenced_and_only_the_operator_chooses_between_two_that_serve() {
    on_machines(3, |machines| {
        let [first, second, third] = machines else {
            unreachable!()
        };
        let assert_reported = |machine: &Machine| {
            let printed = refused(machine, "aspenctl status", 1);
            listed_clusters(&printed, "");
            assert!(
                !printed.contains("start aspen-node")
                    && !printed.contains("new-cluster --data-dir")
            );
        };
        bootstrap_cluster(machines);
        for machine in machines {
            machine.ok("systemctl stop aspen-node");
        }
        let founded = run(
            first,
            "aspenctl new-cluster --data-dir /var/lib/aspen --yes; systemctl start aspen-node",
        );
        for returning in [second, third] {
            assert_reported(returning);
            returning.ok("systemctl start aspen-node");
            returning.wait_until(
                "aspenctl status >/run/said || true; grep -q 'has replaced this cluster' /run/said",
            );
        }
        // As a learner, the second can be replaced without the third.
        run(
            second,
            &format!("{} --learner --yes", printed_join(&founded)),
        );
        run(third, &format!("{} --yes", printed_join(&founded)));
        first.wait_until("aspenctl status");

        run(first, "aspenctl members remove 3; aspenctl put key newer");
        let printed = run(third, "aspenctl restore --from backup.db --replace --yes");
        assert!(printed.contains("shares no writes") && !printed.contains("--cluster-id"));
        assert_reported(first);
        second.ok(LOSE_DISK);
        let replace = format!("aspenctl join {COPY} --replace --yes");
        let printed = refused(second, &replace, 65);
        let [real, _] = listed_clusters(&printed, "node 1 ");
        run(second, &format!("{replace} --cluster-id {real}"));
        assert_eq!(second.ok("aspenctl get key"), "newer");

        // A restore while all nodes are stopped leaves none behind, and the learner stays one.
        run(first, "aspenctl backup backup.db");
        for machine in machines {
            machine.ok("systemctl stop aspen-node");
        }
        let printed = run(first, "aspenctl restore --from backup.db --replace --yes");
        assert!(printed.contains("Done"));
        assert!(
            run(second, &format!("{} --dry-run", printed_join(&printed))).contains("as a learner")
        );
        second.ok(LOSE_DISK);
        run(first, &format!("{} {VIA}", printed_join(&printed)));
        assert!(members(first)[1].ends_with("10.0.0.2:7000 learner"));
    });
}

#[test]
fn a_disk_moves_to_a_new_machine_and_replaced_members_all_change_their_addresses() {
    on_machines(3, |machines| {
        let first = &machines[0];
        machines[1].ok("cp -p /etc/aspen/config.toml /root");
        bootstrap_cluster(machines);
        run(first, "scp all.toml 10.0.0.2:");
        let printed = run(&machines[1],
            "systemctl disable -q --now aspen-node; rm -r /etc/credstore/* /etc/aspen-api /etc/aspen/*
             cp -p config.toml /etc/aspen; chown -R 1234:1234 /var/lib/aspen; aspenctl join all.toml --yes");
        assert!(printed.contains("keeps its data") && printed.contains("node 2"));

        for machine in machines {
            machine.wait_until("aspenctl status");
            run(
                machine,
                &format!("{LOSE_DISK}; aspenctl join {COPY} --replace --yes"),
            );
        }
        run(
            first,
            r"aspenctl cluster-file moved.toml; sed -i 's/10\.0\.0\./&1/g' moved.toml .ssh/known_hosts",
        );
        for (machine, host) in machines.iter().zip(1..) {
            machine.remove_address(&format!("10.0.0.{host}/24"));
            machine.add_address(&format!("10.0.0.1{host}/24"));
        }
        first.wait_until("aspenctl status >/run/said || true; grep -q 'no node leads' /run/said");
        run(first, &format!("aspenctl join moved.toml {VIA}"));
        let moved = Cluster {
            machines,
            hosts: [11, 12, 13],
            revoked: Vec::new(),
        };
        moved.assert_voters(&[4, 5, 6]);
    });
}
