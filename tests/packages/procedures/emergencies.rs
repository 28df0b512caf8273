//! An operator who knows only `aspenctl status`, and runs what the programs print, gets a serving node back.

use common::operator::confirmed;
use common::rig::{Machine, text};

use super::clusters::{VIA, members, on_machines, run, voters};
use crate::packages::host::Host;

const DATABASE: &str = "/var/lib/aspen/state-machine.db";

/// Whether `command` has succeeded, and its output.
fn attempt(machine: &Machine, command: &str) -> (bool, String) {
    let output = machine.run(&format!("{command} 2>&1"));
    let printed = text(&output.stdout);
    println!("$ {command}\n{printed}");
    assert!(!printed.contains("&&"), "{printed}");
    (output.status.success(), printed)
}

/// The last command in `printed`: after a colon, or between backticks.
fn last_command(printed: &str) -> &str {
    let starts = [": aspenctl ", " `aspenctl ", ": systemctl "].map(|start| printed.rfind(start));
    let at = starts.into_iter().flatten().max().expect(printed);
    printed[at + 2..].split(['`', '\n']).next().unwrap()
}

/// Runs the printed commands, which must contain the `expected` words. The node must then be healthy.
fn follow(machine: &Machine, expected: &[&str]) {
    let mut refusal = None;
    for words in expected {
        let advice = refusal.unwrap_or_else(|| attempt(machine, "aspenctl status").1);
        let command = last_command(&advice);
        assert!(command.contains(words), "{words}: {advice}");
        let (is_done, printed) = attempt(machine, &confirmed(command));
        refusal = (!is_done && command.starts_with("aspenctl")).then_some(printed);
    }
    machine.wait_until("aspenctl status");
}

fn remove(machine: &Machine, files: &str) {
    machine.ok(&format!("rm {files}"));
    machine.wait_until("systemctl is-failed aspen-node");
}

/// The value is so long that its middle has a page of its own.
fn corrupt_a_value(host: &Host) {
    host.ok(&format!(
        "aspenctl checkpoint
         grep -oba MIDDLE {DATABASE} | cut -d: -f1 | while read -r at; do
           printf X | dd of={DATABASE} bs=1 seek=$at conv=notrunc; done
         ! aspenctl scrub"
    ));
}

#[test]
fn a_single_node_is_found_and_recovered() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.ok("echo 'ASPEN_HTTP_ADDR=\"127.0.0.1:8090\"' >>/etc/default/aspen-node");
    assert_eq!(host.run("aspenctl status").status.code(), Some(69));
    follow(&host, &["systemctl start"]);
    host.ok("systemctl enable -q aspen-node");
    host.ok("runuser -u nobody -- aspenctl put key first");
    assert!(
        host.ok("aspenctl status")
            .contains("node 1 has 1 key in /var/lib/aspen")
    );

    host.ok("chmod u-w /var/backups/aspen; systemctl start aspen-backup || chmod u+w /var/backups/aspen");
    follow(&host, &["systemctl start aspen-backup"]);
    host.ok("rm /var/backups/aspen/*.db");

    remove(&host, DATABASE);
    follow(&host, &["systemctl start", "aspenctl repair"]);
    // From here on, the log lacks the first entries, so a repair needs a backup.
    remove(&host, "/var/lib/aspen/raft-log.redb");
    follow(&host, &["systemctl start"]);
    assert_eq!(host.ok("aspenctl get key"), "first");

    host.ok("printf %9000sMIDDLE%9000s | aspenctl put long -; systemctl start aspen-backup; aspenctl put key second");
    corrupt_a_value(&host);
    follow(&host, &["aspenctl repair"]);
    host.ok("aspenctl get long | grep -q MIDDLE; rm /var/backups/aspen/*.db");
    corrupt_a_value(&host);
    follow(&host, &["aspenctl repair", "--salvage"]);
    assert_eq!(host.ok("aspenctl list"), "key\tsecond");

    host.ok("systemctl start aspen-backup; aspenctl put key lost");
    remove(&host, "/var/lib/aspen/raft-log.redb");
    follow(&host, &["systemctl start"]);
    remove(&host, DATABASE);
    follow(
        &host,
        &["systemctl start", "restore --from /var/backups/aspen/"],
    );
    remove(&host, "-r /var/lib/aspen/*");
    follow(&host, &["aspenctl restore"]);
    assert_eq!(host.ok("aspenctl get key"), "second");
}

#[test]
fn a_full_disk_is_named_whether_the_node_runs_or_cannot_start() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.ok(
        "mkdir -p /var/lib/aspen; mount -t tmpfs -o size=64m small /var/lib/aspen
         systemctl start aspen-node; aspenctl put key kept",
    );
    let fill = "! cat /dev/zero >>/var/lib/aspen/filler";
    host.ok(fill);
    host.wait_until("systemctl show -P StatusText aspen-node | grep '^Degraded: the disk is'");
    let mut messages = vec![
        attempt(&host, "aspenctl status").1,
        attempt(&host, "aspenctl delete key").1,
    ];
    host.ok(&format!(
        "systemctl stop aspen-node; {fill} || exit 1; ! systemctl start aspen-node"
    ));
    host.wait_until("aspenctl status >/run/said 2>&1 || grep -q 'has failed' /run/said");
    messages.push(attempt(&host, "cat /run/said").1);
    for message in messages {
        assert!(
            message.contains("No data is lost") && message.contains("df -h"),
            "{message}"
        );
        assert!(
            !message.contains("delete") && !message.contains("I/O error"),
            "{message}"
        );
    }
    host.ok("rm /var/lib/aspen/filler");
    host.wait_until("aspenctl status");
    assert_eq!(host.ok("aspenctl get key"), "kept");
}

#[test]
fn a_cluster_gets_its_quorum_and_its_members_back() {
    on_machines(3, |machines| {
        let first = &machines[0];
        run(first, &format!(
            "aspenctl cluster-file all.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3; aspenctl join all.toml {VIA}
             aspenctl put key kept; aspenctl get key"
        ));
        for lost in &machines[1..] {
            remove(lost, "/var/lib/aspen/raft-log.redb");
            attempt(lost, "systemctl start aspen-node");
        }
        first.wait_until("aspenctl status >/run/said || true; grep -q new-cluster /run/said");
        let (_, advice) = attempt(first, "cat /run/said");
        run(
            first,
            &format!("systemctl stop aspen-node; {} --yes", last_command(&advice)),
        );
        follow(first, &["systemctl start"]);
        for lost in &machines[1..] {
            let (_, advice) = attempt(lost, "aspenctl status");
            run(lost, &confirmed(advice.split('`').nth(1).expect(&advice)));
        }
        assert_eq!(members(first), voters([1, 2, 3]));
        assert_eq!(machines[2].ok("aspenctl get key"), "kept");
    });
}
