//! The commands that the installation, `status`, a dry run and a refused start print finish each upgrade.

use std::net::Ipv4Addr;

use common::rig::{Machine, Network, Part};
use common::seed;

use super::clusters::{members, voters};
use super::legacy_node::{self, LegacyNode, refused};
use super::own_unit::with_unused_legacy_unit;
use super::replaced_package::{install_legacy_package, journal_of, node_with};
use crate::packages::artifacts::{self, Kind};
use crate::packages::quick_starts::let_root_log_in;

const REDB: &str = "Environment=ASPEN_STORAGE_BACKEND=redb";
const NOT_REPLACED: &str = "ExecStart=\nExecStart=/opt/aspen-node";

/// The last verdict on `unit` in `printed`, with its commands as the last line.
fn verdict_on(unit: &str, printed: &str) -> Option<String> {
    let lines = Vec::from_iter(printed.lines());
    let is_first = |line: &&str| {
        let rest = line.strip_prefix(&format!("{unit}.service ")).unwrap_or("");
        [
            "is a legacy",
            "has this release on redb",
            "has lost its files",
        ]
        .iter()
        .any(|it| rest.starts_with(it))
    };
    let lines = &lines[lines.iter().rposition(is_first)?..];
    let is_command = |line: &&str| line.starts_with("    ") && !line.starts_with("     ");
    Some(lines[..=lines.iter().position(is_command)?].join("\n"))
}

/// Runs the commands of the verdict on `unit`, and answers their question. Returns them.
pub(super) fn follow(machine: &Machine, unit: &str, printed: &str) -> String {
    let verdict = verdict_on(unit, printed).expect(printed);
    let commands = verdict.lines().last().unwrap().trim();
    let answered = commands.replace("aspenctl upgrade", "aspenctl upgrade --yes");
    println!(
        "{verdict}\n{}",
        machine.ok(&format!("{{ {answered}; }} 2>&1 || exit"))
    );
    commands.to_owned()
}

pub(super) fn status(machine: &Machine) -> String {
    machine.ok("aspenctl status 2>&1 || :")
}

#[test]
fn each_layout_gets_one_verdict_whose_commands_work() {
    let Some(host) = with_unused_legacy_unit() else {
        return;
    };
    host.write("/etc/sysconfig/kv", "ASPEN_STORAGE_BACKEND=\"redb\"\r\n");
    host.write("/etc/shared", "ASPEN_STORAGE_BACKEND=redb\n");
    host.write(
        "/opt/run",
        "export ASPEN_STORAGE_BACKEND=redb\naspen-node\n",
    );
    host.ok("cp /usr/bin/aspen-node /opt; ln -s sysconfig/kv /etc/link");
    let layouts = [
        (
            "unit",
            REDB.to_owned(),
            "unit.service && systemctl daemon-reload",
        ),
        (
            "file",
            "EnvironmentFile=/etc/link".into(),
            "/etc/sysconfig/kv && systemctl restart",
        ),
        (
            "wrapped",
            format!("{REDB}\nExecStart=\nExecStart=/bin/sh /opt/run"),
            "/opt/run",
        ),
        (
            "spelt",
            "Environment=ASPEN_STORAGE_BACKEND=Disk".into(),
            "--keep-unit",
        ),
        (
            "shared",
            "EnvironmentFile=/etc/shared".into(),
            "--keep-unit",
        ),
        (
            "beside",
            format!("EnvironmentFile=/etc/shared\n{NOT_REPLACED}"),
            "upgrade --unit",
        ),
        (
            "mounts",
            format!("{REDB}\n{NOT_REPLACED}\nBindPaths=/opt:/mnt"),
            "--keep-unit",
        ),
    ];
    let start = |((unit, lines, _), port): (&(&str, String, &str), u16)| {
        node_with(&host, unit, ("young", 1), port, lines)
    };
    let mut nodes = Vec::from_iter(layouts.iter().zip(8081..).map(start));
    let starts = nodes[0].starts_on_redb();
    let installed = host.dpkg("-i /root/this");
    let asked = status(&host);
    let planned = host.printed("aspenctl upgrade --dry-run");
    for (unit, ..) in &layouts {
        assert_eq!(verdict_on(unit, &asked), verdict_on(unit, &installed));
        assert_eq!(verdict_on(unit, &planned), verdict_on(unit, &installed));
    }
    for ((unit, _, expected), node) in layouts.iter().zip(&mut nodes) {
        let commands = follow(&host, unit, &installed);
        assert!(commands.contains(expected), "{commands}");
        node.assert_upgraded();
        node.write("later");
    }
    host.reboot();
    let asked = status(&host);
    for ((unit, ..), node) in layouts.iter().zip(&nodes) {
        node.wait_for("healthy");
        node.assert_upgraded();
        assert_eq!(verdict_on(unit, &asked), None);
    }
    nodes[0].assert_backed_up();
    assert_eq!(nodes[0].starts_on_redb(), starts);
    for node in seed::choose(2, &nodes) {
        node.ctl(&format!("rollback --unit {}", node.unit));
        node.assert_rolled_back();
    }
}

/// The guide's steps for one node, and those of its rollback.
fn steps_of_guide(node: &LegacyNode<'_>) -> [String; 7] {
    let unit = &node.unit;
    [
        format!("systemctl stop {unit}"),
        "cp state-machine.redb state-machine.redb.backup-20260101-000000".into(),
        "aspen-migrate --source state-machine.redb --target state-machine.db --verify".into(),
        "sed -i 's/storage_backend = \"redb\"/storage_backend = \"sqlite\"/' /etc/aspen/config.toml".into(),
        format!("systemctl start {unit} || :"),
        format!("systemctl stop {unit}; rm -f state-machine.db*
                 rm -f state-machine.redb; cp state-machine.redb.backup-20260101-000000 state-machine.redb"),
        format!("systemctl start {unit} || :"),
    ]
}

#[test]
fn after_any_step_of_the_guide_the_verdict_names_a_command_that_works() {
    for program in ["", NOT_REPLACED] {
        let Some(host) = with_unused_legacy_unit() else {
            return;
        };
        host.ok("cp /usr/bin/aspen-node /opt");
        let lines = format!("{REDB}\n{program}");
        let start = |steps: u16| {
            node_with(
                &host,
                &format!("after-{steps}"),
                ("young", 1),
                8080 + steps,
                &lines,
            )
        };
        let nodes = Vec::from_iter((1..=7).map(start));
        host.dpkg("-i /root/this");
        for (node, steps) in nodes.iter().zip(1..) {
            let steps = steps_of_guide(node)[..steps].join("\n");
            host.ok(&format!("cd {}\n{steps}", node.dir));
        }
        let asked = status(&host);
        for node in &nodes {
            follow(&host, &node.unit, &asked);
            node.assert_upgraded();
        }
    }
}

#[test]
fn a_packaged_service_does_not_start_empty_in_place_of_a_legacy_node() {
    let Some(host) = with_unused_legacy_unit() else {
        return;
    };
    host.ok("rm /usr/lib/systemd/system/aspen-node.service");
    let node = node_with(&host, "aspen", ("young", 1), 8080, REDB);
    assert!(!host.dpkg("-i /root/this").contains("enable --now"));
    for state in ["is-active", "stop"] {
        host.ok(&format!("systemctl {state} aspen"));
        refused(&host, "systemctl start aspen-node", 1);
    }
    let journal = journal_of(&host, "aspen-node");
    assert!(journal.contains("legacy unit aspen.service"), "{journal}");
    follow(&host, "aspen", &journal);
    node.assert_upgraded();
}

#[test]
fn a_cluster_that_the_guide_has_left_down_is_upgraded_by_the_commands_in_its_journal() {
    for kind in seed::choose(1, [Kind::Deb, Kind::Rpm]) {
        let Some(package) = artifacts::package(kind) else {
            return;
        };
        Network::run(|network| {
            let machines = [1, 2, 3].map(|n| {
                let parts = [Part::File(&package, "/root/this".to_owned())];
                network.boot_with(&format!("node-{n}"), Ipv4Addr::new(10, 0, 0, n), &parts)
            });
            let_root_log_in(&machines);
            upgrade_cluster(&machines, kind);
        });
    }
}

fn upgrade_cluster(machines: &[Machine], kind: Kind) {
    let mut nodes = Vec::new();
    for (machine, id) in machines.iter().zip(1..) {
        legacy_node::prepare(machine);
        let dir = format!("/var/lib/aspen/data/node-{id}");
        let mut node =
            LegacyNode::member(machine, "aspen-node", &dir, ("cluster", id.into()), "aspen");
        node.port = 22000 + id;
        let flags = format!("--node-id {id} --http-addr 127.0.0.1:{}", node.port);
        let unit = legacy_node::usual_unit().replace("--node-id 1", &flags);
        install_legacy_package(machine, kind, &unit);
        machine.ok("echo >/etc/default/aspen-node");
        node.start();
        let printed = machine.ok(match kind {
            Kind::Deb => "dpkg -i /root/this 2>&1",
            Kind::Rpm => "rpm --nodeps -U /root/this 2>&1",
        });
        assert!(
            printed.contains("stays down") && printed.contains("--cluster"),
            "{printed}"
        );
        let steps = steps_of_guide(&node)[..5].join("\n");
        machine.ok(&format!("cd {dir}\n{steps}"));
        nodes.push(node);
    }
    machines[1].reboot();
    let journal = journal_of(&machines[0], "aspen-node").replace("=HOST", "=10.0.0.");
    follow(&machines[0], "aspen-node", &journal);
    nodes[0].write("later");
    let rows = nodes[0].rows.clone();
    machines[0].ok(r#"aspenctl cluster-file /root/closed.toml
           sed -i '1i token = "the-token-of-the-clients"' /root/closed.toml
           aspenctl join /root/closed.toml --via 'ssh {host}' --yes"#);
    machines[2].reboot();
    assert_eq!(members(&machines[0]), voters([1, 2, 3]));
    for (header, status) in [("", "401"), ("Bearer the-token-of-the-clients", "200")] {
        machines[2].wait_until(&format!(
            "curl -so /dev/null -w '%{{http_code}}' -H 'Authorization: {header}' \
             localhost:22003/api/kv/later | grep -q {status}"
        ));
    }
    nodes[0].assert_exports_rows("");
    machines[0].ok("aspenctl rollback --via 'ssh {host}' --yes");
    for node in &mut nodes {
        node.rows.clone_from(&rows);
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), 1);
    }
}
