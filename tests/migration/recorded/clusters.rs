//! Recorded clusters, which get the lines and run the commands that their refusals print.

use std::net::SocketAddr;

use common::client::put;
use common::node::{Launch, Node, bare_node, own_network};
use common::recorded::Installation;
use common::seed::one_of;
use common::{each, some};
use nix::sys::signal::Signal;

use super::{MODES, Rows, edit, lines_to_copy, refusal, rows};

/// Recorded nodes, on a loopback address of their own.
pub(super) struct Members {
    pub(super) installation: Installation,
    pub(super) host: String,
    mode: &'static str,
}

impl Members {
    pub(super) fn of(name: &str, mode: &'static str) -> Self {
        let (installation, (a, b)) = (Installation::unpack(name), own_network());
        let host = format!("127.{a}.{b}.1");
        installation.shell(&format!("sed -i s/127.0.0.1/{host}/ node-?.toml"));
        Self {
            installation,
            host,
            mode,
        }
    }

    pub(super) fn launch(&self, id: u64) -> Launch {
        let node = bare_node()
            .cwd(&self.installation.dir)
            .config(&self.installation.config(id));
        node.env("ASPEN_STORAGE_BACKEND", "sqlite")
            .env("ASPEN_MIGRATION__MODE", self.mode)
    }

    pub(super) fn address(&self, id: u64) -> SocketAddr {
        format!("{}:2200{id}", self.host).parse().unwrap()
    }

    /// Adds the settings of the node's refusal to its file. Returns the refusal's commands.
    fn follow_refusal(&self, id: u64, code: i32) -> Vec<String> {
        let message = refusal(&self.installation, id, || self.launch(id), code);
        let message = message.replace("127.0.0.1", &self.host);
        let lines = lines_to_copy(&message);
        let (commands, settings) =
            lines.split_at(lines.iter().position(|it| *it == "[cluster]").unwrap());
        self.installation
            .shell(&format!("echo '{}' >>node-{id}.toml", settings.join("\n")));
        commands.iter().map(|it| (*it).to_owned()).collect()
    }

    pub(super) fn start(&self, ids: &[u64]) -> Vec<Node> {
        let mut nodes: Vec<_> = ids.iter().map(|id| self.launch(*id).start()).collect();
        for node in &mut nodes {
            node.ready();
        }
        nodes
    }

    fn on_node_1(&self, command: &str) {
        let endpoint = self.address(1);
        self.installation
            .shell(&format!("export ASPENCTL_ENDPOINTS={endpoint}; {command}"));
    }

    /// Empties node `id` and adds it, by the second and third command of its refusal.
    fn bring_back(&self, id: u64, commands: &[String]) -> Node {
        self.installation.shell(&commands[1]);
        let mut node = self.launch(id).env("ASPEN_CLUSTER__JOIN", "true").start();
        node.ready();
        self.on_node_1(&commands[2]);
        node
    }

    /// All three serve `expected`, and keep a write through a kill and two more starts.
    fn assert_serve(&self, mut nodes: Vec<Node>, mut expected: Rows) {
        for round in 0..3 {
            for id in 1..=3 {
                assert_eq!(rows(self.address(id)), expected, "node {id}");
            }
            put(self.address(3), "later", &round.to_string());
            expected.insert("later".into(), round.to_string());
            if round == 2 {
                break;
            }
            nodes.iter().for_each(|node| node.signal(Signal::SIGKILL));
            nodes.drain(..).for_each(|node| drop(node.end().killed()));
            nodes = self.start(&[1, 2, 3]);
        }
    }
}

#[test]
fn a_cluster_serves_with_the_lines_of_its_refusals() {
    let in_mode = |mode| ["cluster", "cluster-sqlite"].map(|name| (name, mode));
    each(
        &Vec::from_iter(one_of(MODES).into_iter().flat_map(in_mode)),
        |case| format!("{case:?}"),
        |&(name, mode)| {
            let members = Members::of(name, mode);
            for id in 1..=3 {
                assert_eq!(members.follow_refusal(id, 78), [""; 0]);
            }
            members.assert_serve(members.start(&[1, 2, 3]), members.installation.expected());
        },
    );
}

/// Regression test: that member was ready, and a third of its rows were old or missing.
#[test]
fn a_member_that_was_set_back_refuses_until_it_is_brought_back_from_the_others() {
    some(
        1,
        &MODES,
        |mode| (*mode).to_owned(),
        |mode| {
            let members = Members::of("cluster-one-restarted", mode);
            let commands =
                [(1, 78), (2, 78), (3, 65)].map(|(id, code)| members.follow_refusal(id, code));
            refusal(&members.installation, 3, || members.launch(3), 65);
            let mut nodes = members.start(&[1, 2]);
            members.on_node_1(&format!("aspenctl wait-migration; {}", commands[2][0]));
            nodes.push(members.bring_back(3, &commands[2]));
            members.assert_serve(nodes, members.installation.expected());
        },
    );
}

#[test(slow)]
fn if_no_majority_is_intact_one_member_begins_a_new_cluster() {
    let members = Members::of("cluster-one-restarted", "offline");
    for id in [1, 2] {
        edit::set_back(&members.installation.data(id), [257, 256, 256 * 401]);
    }
    let commands = [1, 2, 3].map(|id| members.follow_refusal(id, 65));
    members
        .installation
        .shell(&common::operator::confirmed(&commands[0][3]));
    let mut nodes = members.start(&[1]);
    nodes.push(members.bring_back(2, &commands[1]));
    nodes.push(members.bring_back(3, &commands[2]));
    members.assert_serve(nodes, members.installation.expected());
}

#[test]
fn the_library_does_not_take_over_the_log_of_a_member_that_was_set_back() {
    use aspen::{Control, DataDir, Exit, LockedDir, MigrationOptions, NoObserver};

    let installation = Installation::unpack("cluster-one-restarted");
    let before = installation.hashes(3);
    let dir = LockedDir::take(DataDir::new(installation.data(3)), "test").unwrap();
    let prepared = aspen::prepare(
        &dir,
        &MigrationOptions::new("test"),
        &Control::new(&NoObserver),
    );
    assert_eq!(prepared.unwrap_err().exit(), Exit::Data);
    assert_eq!(installation.hashes(3), before);
}
