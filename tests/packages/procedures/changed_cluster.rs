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
                let ask = format!(
                    "curl -sk -o /dev/null -w %{{http_code}} -H 'Authorization: Bearer {token}' https://localhost:8080/api/kv"
                );
                assert_eq!(machine.ok(&ask), "401");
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
        assert!(printed.contains("still serve the old cluster") && !printed.contains("Done"));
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
