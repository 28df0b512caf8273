//! The example role, run by the real Ansible over ssh, from this process's network.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use common::rig::{Machine, Network, text};
use serde_json::{Value, json};

use super::clusters::{members, printed_join, run, voters};
use super::credentials::status_with;
use crate::packages::artifacts::{self, Kind};

/// Every token that the test supplies begins like this.
const SECRET: &str = "hush-0123456789";
const SHOP: &str = "aspenctl --endpoint https://10.0.0.1:8080 --endpoint https://10.0.0.2:8080 \
                    --endpoint https://10.0.0.3:8080 \
                    --cacert /etc/shop/aspen/ca.crt --token-file /etc/shop/aspen/token";

struct ControlNode<'a> {
    dir: tempfile::TempDir,
    machines: &'a [Machine],
    variables: Value,
}

fn ansible_playbook() -> PathBuf {
    artifacts::target().join("ansible/bin/ansible-playbook")
}

impl<'a> ControlNode<'a> {
    /// The example's own inventory, with the addresses of `machines`. The first also runs the application.
    fn new(machines: &'a [Machine], package: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let write =
            |name: &str, content: &str| std::fs::write(dir.path().join(name), content).unwrap();
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]);
        assert!(
            keygen
                .arg(dir.path().join("key"))
                .status()
                .unwrap()
                .success()
        );
        let mut inventory = include_str!("../../../packaging/examples/ansible/inventory.yml")
            .replace("app1:", "app1: {ansible_host: 10.0.0.1}");
        let mut known_hosts = String::new();
        for (machine, n) in machines.iter().zip(1..) {
            let key = std::fs::read(dir.path().join("key.pub")).unwrap();
            machine.write("/root/.ssh/authorized_keys", key);
            let host_key = machine.ok("cat /etc/ssh/ssh_host_ed25519_key.pub");
            known_hosts += &format!("10.0.0.{n} {host_key}\n");
            inventory = inventory.replace(&format!("db{n}:"), &format!("10.0.0.{n}:"));
        }
        write("inventory.yml", &inventory);
        write("known_hosts", &known_hosts);
        write(
            "ansible.cfg",
            "[defaults]\ninventory = inventory.yml\nremote_user = root\nprivate_key_file = key\n\
             interpreter_python = /usr/bin/python3\n[connection]\npipelining = true\n[ssh_connection]\n\
             ssh_args = -F none -o UserKnownHostsFile=known_hosts -o ControlMaster=auto -o ControlPersist=20\n",
        );
        let variables = json!({
            "aspen_package": package,
            "aspen_backup_dir": dir.path().join("backups"),
            "vault_token": format!("{SECRET}-first"),
            "vault_admin_token": format!("{SECRET}-admin"),
            "vault_shop_token": format!("{SECRET}-shop"),
        });
        Self {
            dir,
            machines,
            variables,
        }
    }

    /// Returns whether the playbook has succeeded, and its most detailed output, which has no secret.
    fn try_playbook(&self, name: &str, arguments: &[&str]) -> (bool, String) {
        let dir = self.dir.path();
        std::fs::write(dir.join("variables.json"), self.variables.to_string()).unwrap();
        let output = Command::new(ansible_playbook())
            .arg(
                common::paths::repository()
                    .join("packaging/examples/ansible")
                    .join(name),
            )
            .args(["-vvv", "--diff", "-e", "@variables.json"])
            .args(arguments)
            .current_dir(dir)
            .env("ANSIBLE_HOME", dir)
            .env("ANSIBLE_SSH_CONTROL_PATH_DIR", dir)
            .env("LC_ALL", "C.UTF-8")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        let generated = self.machines[0].ok(
            r#"cat /etc/credstore/aspen-node.cluster.toml | sed -n 's/^\(secret\|ca_key\) = "\(.*\)"/\2/p'"#,
        );
        // The second is the first line of a cluster file in base64, and the third that of a backup.
        for secret in
            generated
                .lines()
                .chain([SECRET, "IyBBbGwgdGhhdCB0aGUgbWVt", "U1FMaXRlIGZvcm1hdCAz"])
        {
            let line = printed.lines().find(|line| line.contains(secret));
            assert_eq!(line, None, "the output has {secret}");
        }
        (output.status.success(), printed)
    }

    fn playbook(&self, name: &str, arguments: &[&str]) -> String {
        let (has_succeeded, printed) = self.try_playbook(name, arguments);
        let lines = Vec::from_iter(printed.lines());
        assert!(
            has_succeeded,
            "{}",
            lines[lines.len().saturating_sub(100)..].join("\n")
        );
        printed
    }

    fn on_all(&self, script: &str) -> Vec<String> {
        self.machines.iter().map(|it| it.ok(script)).collect()
    }

    fn processes(&self) -> Vec<String> {
        self.on_all("systemctl show -P MainPID aspen-node")
    }

    fn converge(&self, arguments: &[&str]) {
        self.playbook("site.yml", arguments);
        self.assert_a_run_changes_nothing();
    }

    fn assert_a_run_changes_nothing(&self) {
        let state = || {
            let files = "stat -c '%n %i %y %a %U' /etc/aspen/config.toml /etc/aspen/*.id /etc/aspen-api/* /etc/credstore/*";
            (self.on_all(files), self.processes())
        };
        let before = state();
        let printed = self.playbook("site.yml", &[]);
        let changed = Vec::from_iter(printed.lines().filter(|it| it.starts_with("changed:")));
        assert_eq!(printed.matches(" changed=0 ").count(), 4, "{changed:?}");
        assert_eq!(state(), before);
    }

    /// Runs `procedure` while the application writes. Every write must succeed, and stay.
    fn under_writes(&mut self, procedure: impl FnOnce(&mut Self)) {
        let first = &self.machines[0];
        first.write(
            "/root/writer",
            format!(
                "n=0; until test -e /root/enough; do
                   n=$((n + 1)); {SHOP} --timeout 120 put shop/$n kept >/dev/null; echo $n >/root/written; sleep 0.2
                 done; touch /root/ended"
            ),
        );
        first.ok("systemd-run -q --unit writer sh -e /root/writer");
        first.wait_until("test -s /root/written");
        procedure(self);
        first.ok("touch /root/enough");
        first.wait_until("! systemctl is-active writer");
        let written = first.ok("test -e /root/ended || journalctl -u writer; cat /root/written");
        members(first);
        assert_eq!(
            self.on_all("aspenctl list --count shop/"),
            [written.as_str(); 3]
        );
        println!("{written} writes");
    }

    fn restart_for_a_setting(&mut self) {
        let before = self.processes();
        self.variables["aspen_settings"] = json!({"raft.log_keep": "lots"});
        let (has_succeeded, printed) = self.try_playbook("site.yml", &[]);
        assert!(!has_succeeded && printed.contains("raft.log_keep"));
        self.on_all("aspen-node --check-config");

        self.variables["aspen_settings"] = json!({"raft.log_keep": "64MiB"});
        self.machines[2].ok("systemctl stop aspen-node");
        self.machines[0].wait_until("! curl -skf 'https://localhost:8080/readyz?restart'");
        assert!(
            !self
                .try_playbook("site.yml", &["-e", "aspen_wait_seconds=1"])
                .0
        );
        assert_eq!(
            self.processes()[..2],
            before[..2],
            "a restart has cost the quorum"
        );
        // The first member's configuration does not change again, and it still gets its restart.
        self.machines[2].ok("systemctl start aspen-node");
        self.converge(&[]);
        assert!(self.processes().iter().all(|pid| !before.contains(pid)));
    }

    fn replace_a_disk(&self) {
        let third = &self.machines[2];
        third.ok("systemctl stop aspen-node; rm -r /var/lib/aspen/*");
        let (has_succeeded, printed) = self.try_playbook("site.yml", &["--limit", "10.0.0.3"]);
        // If the member was the leader, only the cluster knows that it had data.
        let is_named = printed.contains("its data is gone") || printed.contains("bars this node");
        assert!(!has_succeeded && is_named);
        self.converge(&["-e", r#"{"aspen_replace": ["10.0.0.3"]}"#]);
        third.ok("systemctl restart aspen-node");
        assert_eq!(members(&self.machines[0]), voters([1, 2, 4]));
    }

    /// Without the role, `join` would have put the ID of the replaced member into its configuration.
    fn take_over_a_member_and_upgrade(&mut self) {
        self.machines[2].ok(
            "cd /etc/aspen; cat config.toml.id config.toml >/root/own.toml
                             cat /root/own.toml >config.toml; rm config.toml.id",
        );
        self.variables["aspen_package"] = json!(artifacts::next(Kind::Deb).unwrap());
        self.converge(&[]);
        let version = format!("1:{}-1", artifacts::NEXT_VERSION);
        let installed = self.on_all("dpkg-query -W -f '${Version}' aspen");
        assert_eq!(installed, [version.as_str(); 3]);
        assert_eq!(members(&self.machines[0]), voters([1, 2, 4]));
    }

    fn rotate_tokens(&mut self) {
        let before = self.processes();
        let [old, new, shop] = ["first", "second", "new-shop"].map(|it| format!("{SECRET}-{it}"));
        let answers = |token: &str| status_with(&self.machines[0], token);
        self.variables["aspen_second_token"] = json!(new);
        self.variables["aspen_clients"] = json!({"shop": {"token": "{{ vault_shop_token }}", "second_token": shop, "write": ["shop/"]}});
        self.playbook("site.yml", &[]);
        assert_eq!([answers(&old), answers(&new)], ["200 200 200"; 2]);

        self.variables["aspen_second_token"] = json!("");
        self.variables["vault_token"] = json!(new);
        self.variables["aspen_clients"] = json!({"shop": {"token": shop, "write": ["shop/"]}});
        self.converge(&[]);
        assert_eq!(answers(&new), "200 200 200");
        assert_eq!(
            [answers(&old), answers(&format!("{SECRET}-shop"))],
            ["401 401 401"; 2]
        );
        assert_eq!(self.processes(), before);
    }

    fn restore_a_fetched_backup(&self) {
        let first = &self.machines[0];
        let keys = first.ok("aspenctl list --count");
        self.playbook("backup.yml", &[]);
        let mut backups = self.dir.path().join("backups").read_dir().unwrap();
        let backup = std::fs::read(backups.next().unwrap().unwrap().path()).unwrap();
        first.write("/root/backup.db", backup);
        let printed = run(
            first,
            "aspenctl put later lost; aspenctl restore --from backup.db --replace --yes",
        );
        let (_, id) = printed_join(&printed).split_once("--cluster-id ").unwrap();
        let variables = json!({"aspen_replace": ["10.0.0.2", "10.0.0.3"], "aspen_cluster_id": id});
        self.converge(&["-e", &variables.to_string()]);
        self.on_all("systemctl restart aspen-node");
        assert_eq!(members(first), voters([1, 2, 3]));
        assert_eq!(self.on_all("aspenctl list --count"), [keys.as_str(); 3]);
    }
}

/// Runs `test` on three new machines, once the role has made a cluster of them.
fn on_cluster(test: impl FnOnce(&mut ControlNode<'_>) + Send) {
    if !ansible_playbook().exists() {
        return common::needs::skip_until_release("Ansible");
    }
    let Some(package) = artifacts::package(Kind::Deb).filter(|_| common::has(&["ssh"])) else {
        return;
    };
    Network::run(|network| {
        let machines = [1, 2, 3].map(|n| {
            let machine = network.boot(&format!("node-{n}"), Ipv4Addr::new(10, 0, 0, n), &[]);
            machine.wait_until("systemctl is-active ssh");
            machine
        });
        let mut control = ControlNode::new(&machines, &package);
        control.playbook("site.yml", &["--check"]);
        control.playbook("site.yml", &[]);
        test(&mut control);
        let logged = control.on_all("journalctl -o cat; cat /var/log/aspen/node.log");
        assert!(logged.iter().all(|log| !log.contains(SECRET)));
    });
}

#[test]
fn a_second_run_changes_nothing_and_a_new_setting_restarts_one_member_at_a_time() {
    on_cluster(|control| {
        control.assert_a_run_changes_nothing();
        control.machines[0].ok(&format!("! {SHOP} put other/key v"));
        control.under_writes(ControlNode::restart_for_a_setting);
    });
}

#[test]
fn a_member_that_has_lost_its_disk_is_replaced_and_outlasts_a_restart_and_an_upgrade() {
    on_cluster(|control| {
        control.under_writes(|control| {
            control.replace_a_disk();
            control.take_over_a_member_and_upgrade();
        });
    });
}

#[test]
fn tokens_are_rotated_and_a_fetched_backup_is_restored() {
    on_cluster(|control| {
        control.under_writes(ControlNode::rotate_tokens);
        control.restore_a_fetched_backup();
    });
}

#[test]
fn a_check_changes_nothing_and_a_first_host_that_is_down_is_left_out() {
    on_cluster(|control| {
        let unchanged = |printed: String| printed.matches(" changed=0 ").count();
        assert_eq!(unchanged(control.playbook("site.yml", &["--check"])), 4);
        control.variables["aspen_clients"] = json!({
            "shop": {"token": "{{ vault_shop_token }}", "write": ["shop/"]},
            "team-2": {"token": 12_345_678_901_234_567_u64, "write": ["quote\"/"]},
        });
        let has_client = |control: &ControlNode<'_>| {
            control.on_all("grep -c team-2 /etc/aspen/config.toml || :")
        };
        assert_eq!(unchanged(control.playbook("site.yml", &["--check"])), 1);
        assert_eq!(has_client(control), ["0"; 3]);

        control.machines[0].ok("systemctl stop ssh aspen-node; pkill sshd || :");
        control.playbook("backup.yml", &[]);
        let backups = control.dir.path().join("backups").read_dir().unwrap();
        assert_eq!(backups.count(), 1);
        assert!(!control.try_playbook("site.yml", &[]).0);
        assert_eq!(has_client(control), ["0", "1", "1"]);
    });
}
