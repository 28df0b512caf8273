//! Members that are added, moved, fenced and removed, in a cluster that grew from one node.

use std::io::Read as _;
use std::net::SocketAddr;
use std::process::Output;
use std::process::{Command, Stdio};

use common::client::{put, send_request, until, value};
use common::fixture::{Scratch, scratch};
use common::node::{Launch, Node, bare_node, own_network};
use common::paths::ctl_program;

use super::retry::until_printed;
use super::{offline, printed, text};

/// Machines on which nodes run without `cluster.initial_members`.
struct Machines {
    dir: Scratch,
    net: (u8, u8),
}

impl Machines {
    fn new() -> Self {
        let (dir, net) = (scratch(), own_network());
        Self { dir, net }
    }

    fn peer(&self, machine: u64) -> String {
        format!("127.{}.{}.{machine}:7000", self.net.0, self.net.1)
    }

    fn api(&self, machine: u64) -> SocketAddr {
        let api = self.peer(machine).replace(":7000", ":8080");
        api.parse().unwrap()
    }

    fn launch(&self, id: u64, machine: u64) -> Launch {
        bare_node()
            .env("ASPEN_NODE_ID", id.to_string())
            .env("ASPEN_DATA_DIR", self.dir.join(id.to_string()))
            .env("ASPEN_HTTP_ADDR", self.api(machine).to_string())
            .env("ASPEN_CLUSTER__PEER_LISTEN", self.peer(machine))
            .env("ASPEN_CLUSTER__JOIN", (id > 1).to_string())
    }

    fn start(&self, id: u64, machine: u64) -> Node {
        ready(self.launch(id, machine))
    }

    fn ctl(&self, machine: u64, arguments: &[&str]) -> Output {
        let endpoint = format!("--endpoint=http://{}", self.api(machine));
        offline(&[&[&*endpoint], arguments].concat())
    }

    fn add(&self, id: u64, machine: u64) -> Output {
        self.ctl(1, &["members", "add", &id.to_string(), &self.peer(machine)])
    }

    fn three(&self) -> [Node; 3] {
        let nodes = [1, 2, 3].map(|id| self.start(id, id));
        for id in [2, 3] {
            printed(&self.add(id, id), 0);
        }
        nodes
    }

    #[track_caller]
    fn assert_unhealthy(&self, machine: u64, reason: &str) {
        let health = || send_request(self.api(machine), "GET", "/health", None);
        let health = until(health, |response| response.status == 503).json();
        assert_eq!(health["status"], "unhealthy");
        let message = health["checks"]["membership"]["message"].as_str().unwrap();
        assert!(message.contains(reason), "{message}");
    }
}

fn ready(launch: Launch) -> Node {
    let mut node = launch.start();
    node.ready();
    node
}

#[test(slow)]
fn every_member_knows_the_api_of_the_others_even_on_all_addresses() {
    let machines = Machines::new();
    let _nodes = machines.three();
    let everywhere = machines.launch(4, 4).env("ASPEN_HTTP_ADDR", "0.0.0.0:0");
    let mut fourth = everywhere.env("ASPEN_HTTP__INSECURE", "true").start();
    let api = SocketAddr::new(machines.api(4).ip(), fourth.ready().port());
    printed(&machines.add(4, 4), 0);
    for machine in 1..=3 {
        let compared = until_printed(|| machines.ctl(machine, &["digest"]), 0, "");
        assert!(compared.contains(&format!("http://{api} ")), "{compared}");
        assert_eq!(compared.matches("http://").count(), 4, "{compared}");
    }
}

/// Regression test: the new members were added, and could forward no request.
#[test(slow)]
fn a_node_that_was_restored_without_an_address_stores_its_own_before_it_adds_a_member() {
    let machines = Machines::new();
    let source = machines.start(1, 1);
    put(machines.api(1), "key", "value");
    let backup = machines.dir.join("backup.db");
    let backup = backup.to_str().unwrap();
    printed(&machines.ctl(1, &["backup", backup]), 0);
    source.stop().with(0);
    let data = machines.dir.join("1");
    std::fs::remove_dir_all(&data).unwrap();
    let data = data.to_str().unwrap();
    let restore = [
        "restore",
        "--from",
        backup,
        "--data-dir",
        data,
        "--node-id",
        "1",
    ];
    printed(&offline(&restore), 0);

    let _nodes = machines.three();
    let members = printed(&machines.ctl(1, &["members"]), 0);
    assert!(members.contains(&machines.peer(1)), "{members}");
    for machine in [2, 3] {
        assert_eq!(value(machines.api(machine), "key").unwrap(), "value");
    }
}

#[test(slow)]
fn a_leader_on_a_loopback_address_refuses_a_member_on_another_machine() {
    let machines = Machines::new();
    let _first = machines.start(1, 1);
    let refused = machines.ctl(1, &["members", "add", "2", "10.0.0.2:7000", "--learner"]);
    printed(&refused, 65);
    let remedy = "aspenctl members add 1 HOST:PORT";
    assert!(text(&refused).contains(remedy), "{refused:?}");
    assert!(!printed(&machines.ctl(1, &["members"]), 0).contains("learner"));
}

#[test(slow)]
fn adding_a_node_that_does_not_wait_to_join_names_the_cause_and_changes_nothing() {
    let machines = Machines::new();
    let _first = machines.start(1, 1);
    let alone = ready(machines.launch(2, 2).env("ASPEN_CLUSTER__JOIN", "false"));
    let refused = machines.add(2, 2);
    assert_eq!(printed(&refused, 65), "");
    assert!(text(&refused).contains("cluster.join"), "{refused:?}");
    drop(alone);
    printed(&machines.add(2, 2), 75);
    // This one waits to join, under another id.
    let _other = machines.start(3, 3);
    let refused = machines.add(4, 3);
    assert_eq!(printed(&refused, 65), "");
    assert!(text(&refused).contains("reached node 3"), "{refused:?}");
    let members = send_request(machines.api(1), "GET", "/admin/members", None).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 1, "{members}");
    let learner = ["members", "add", "2", &machines.peer(2), "--learner"];
    let report = printed(&machines.ctl(1, &learner), 0);
    let last = report.lines().last().unwrap();
    assert!(last.contains("node 2 has not answered"), "{report}");
}

#[test(slow)]
fn the_status_asks_to_add_an_empty_node_only_until_it_is_added() {
    let machines = Machines::new();
    let _nodes = [1, 2].map(|id| machines.start(id, id));
    let second = format!("--endpoint=http://{}", machines.api(2));
    let status = || machines.ctl(1, &[&second, "status"]);
    until_printed(status, 1, "! node 2 waits to be added");
    // Nothing listens there, so the node gets no data.
    let learner = ["members", "add", "2", &machines.peer(3), "--learner"];
    printed(&machines.ctl(1, &learner), 0);
    until_printed(status, 1, "! node 2 was added, but has no data yet");
}

#[test(slow)]
fn a_fenced_node_is_unhealthy_and_commands_that_need_it_say_why() {
    let machines = Machines::new();
    let [_first, _second, third] = machines.three();
    // The copy is older than the next start.
    third.stop().with(0);
    let (data, copy) = (machines.dir.join("3"), machines.dir.join("copy"));
    let mut cp = std::process::Command::new("cp");
    assert!(
        cp.arg("-a")
            .args([&data, &copy])
            .status()
            .unwrap()
            .success()
    );
    let third = machines.start(3, 3);
    put(machines.api(3), "key", "value");
    third.stop().with(0);
    let _older = ready(machines.launch(3, 3).env("ASPEN_DATA_DIR", &copy));
    let reason = "runs on a copy of its data directory";
    machines.assert_unhealthy(3, reason);
    for (output, code) in [(machines.ctl(1, &["digest"]), 69), (machines.add(3, 3), 65)] {
        assert_eq!(printed(&output, code), "");
        assert!(text(&output).contains(reason), "{output:?}");
    }
    let status = until_printed(|| machines.ctl(1, &["status", "--json"]), 1, reason);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert!(
        status["members"][2].get("lag").unwrap().is_null(),
        "{status}"
    );
}

#[test(slow)]
fn a_removed_node_is_unhealthy_even_if_it_was_a_learner_that_was_down() {
    let machines = Machines::new();
    let _nodes = machines.three();
    let learner = machines.start(4, 4);
    let add = ["members", "add", "4", &machines.peer(4), "--learner"];
    printed(&machines.ctl(1, &add), 0);
    put(machines.api(1), "key", "value");
    common::client::wait_until_ready(machines.api(4));
    learner.stop().with(0);
    for id in ["3", "4"] {
        printed(&machines.ctl(1, &["members", "remove", id]), 0);
    }
    let _learner = machines.start(4, 4);
    for machine in [3, 4] {
        machines.assert_unhealthy(machine, "removed");
    }
}

/// Only a node that has moved can be elected, and the other nodes cannot forward commands to it.
#[test(slow)]
fn two_members_that_have_swapped_their_addresses_are_corrected_in_any_order() {
    let machines = Machines::new();
    let nodes = machines.three();
    put(machines.api(1), "key", "kept");
    until_printed(|| machines.ctl(1, &["digest"]), 0, "");
    // A hand-over could give node 1 the longest log, and then no node could be elected.
    nodes
        .iter()
        .for_each(|node| node.signal(nix::sys::signal::SIGKILL));
    drop(nodes.map(Node::end));
    let _first = machines.start(1, 1);
    // The command begins before the election.
    let endpoint = format!("--endpoint={}", machines.api(1));
    let mut add = Command::new(ctl_program())
        .args([&endpoint, "members", "add", "2", &machines.peer(3)])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    add.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let _swapped = [machines.start(2, 3), machines.start(3, 2)];
    printed(&add.wait_with_output().unwrap(), 0);
    printed(&machines.add(3, 2), 0);
    until_printed(|| machines.ctl(1, &["status"]), 0, "");
    assert_eq!(value(machines.api(2), "key").unwrap(), "kept");
}
