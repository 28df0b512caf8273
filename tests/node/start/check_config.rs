//! `--check-config` passes if the next start would, and fails otherwise.

use std::fs::{create_dir, write};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use common::client::eventually;
use common::disk::is_root;
use common::fixture::{Scratch, quick_scratch};
use common::has;
use common::node::{Launch, bare_node, get, reserved_address};
use nix::sys::signal::Signal;

/// Reserved for documentation, so no machine has it. Nothing dials it.
const FOREIGN: &str = "203.0.113.5:7000";
const JOINED: &str = "cluster.join = true";

/// A directory with a configuration file and the data.
struct Machine {
    root: Scratch,
    file: PathBuf,
    api: SocketAddr,
    peers: SocketAddr,
}

impl Machine {
    fn new() -> Self {
        let root = quick_scratch();
        create_dir(root.join("aspen")).unwrap();
        Self {
            file: root.join("aspen/config.toml"),
            root,
            api: reserved_address(),
            peers: reserved_address(),
        }
    }

    fn configure(&self, data: &str, [api, peers]: [SocketAddr; 2], more: &str) {
        let text = format!(
            "node.data_dir = {:?}\nhttp.listen = '{api}'\nhttp.insecure = true\n\
             cluster.peer_listen = '{peers}'\ncluster.secret = '{}'\n{more}\n",
            self.root.join(data),
            "0123456789abcdef".repeat(3)
        );
        write(&self.file, text).unwrap();
    }

    /// Runs a single node once. With settings for peers, its first start would wait for them.
    fn make_data(&self, id: &str) {
        let text = format!("node.data_dir = {:?}\n", self.root.join("data"));
        write(&self.file, text).unwrap();
        let launch = self.launch().env("ASPEN_NODE_ID", id);
        launch
            .arguments(["--http-addr", "127.0.0.1:0"])
            .start()
            .ready_then_stop();
    }

    fn launch(&self) -> Launch {
        bare_node().config(&self.file)
    }
}

#[track_caller]
fn assert_check(launch: Launch, code: i32, words: &str) {
    let ended = launch.arguments(["--check-config"]).start().end();
    assert_eq!(ended.code(), Some(code), "{ended:?}");
    assert!(ended.log.contains(words), "{ended:?}");
}

#[test]
fn the_check_fails_on_the_addresses_on_which_a_start_fails() {
    let machine = Machine::new();
    machine.make_data("1");
    let foreign = FOREIGN.parse().unwrap();
    for (addresses, more, code, words) in [
        ([foreign, machine.peers], "", 74, "(http.listen)"),
        ([machine.api, foreign], JOINED, 74, "(cluster.peer_listen)"),
        // A single node starts without its listener for peers.
        ([machine.api, foreign], "", 0, ""),
    ] {
        machine.configure("data", addresses, more);
        assert_check(machine.launch(), code, words);
    }
}

#[test]
fn the_check_tells_the_ports_of_the_running_node_from_those_of_another_program() {
    let machine = Machine::new();
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other_program.local_addr().unwrap();
    let assert_checks = || {
        for (addresses, code, words) in [
            ([taken, machine.peers], 74, "(http.listen)"),
            ([machine.api, taken], 74, "(cluster.peer_listen)"),
            ([machine.peers, machine.api], 0, ""),
        ] {
            machine.configure("data", addresses, JOINED);
            assert_check(machine.launch(), code, words);
        }
    };
    machine.configure("data", [machine.api, machine.peers], JOINED);
    let mut node = machine.launch().start();
    node.ready();
    assert_checks();
    node.stop().with(0);
    assert_checks();
}

#[test]
fn a_reload_refuses_an_address_for_peers_that_the_machine_lacks() {
    let machine = Machine::new();
    machine.configure("data", [machine.api, machine.peers], JOINED);
    let mut node = machine.launch().start();
    node.ready();
    for (peers, refused) in [(FOREIGN.parse().unwrap(), 1), (reserved_address(), 0)] {
        machine.configure("data", [machine.api, peers], JOINED);
        node.signal(Signal::SIGHUP);
        let line = format!("\naspen_config_reload_refused {refused}");
        eventually(&line, || get(machine.api, "/metrics").body.contains(&line));
    }
}

#[test]
fn the_check_fails_if_a_joined_member_would_leave_its_data_behind() {
    let machine = Machine::new();
    let addresses = [machine.api, machine.peers];
    machine.make_data("2");
    let empty = machine.root.join("empty");
    create_dir(&empty).unwrap();
    machine.configure("empty", addresses, JOINED);
    assert_check(machine.launch(), 78, "which has no data");
    write(empty.join("start-empty"), "").unwrap();
    assert_check(machine.launch(), 0, "");
}

#[test]
fn the_check_uses_the_id_that_the_variables_of_the_service_give() {
    if !is_root("a mount namespace") || !has(&["unshare"]) {
        return;
    }
    let machine = Machine::new();
    machine.make_data("2");
    machine.configure("data", [machine.api, machine.peers], "");
    // The empty /run hides the host's systemd.
    let script = "mount --bind \"$0\" /etc && mount -t tmpfs none /run && exec \"$@\"";
    let root = machine.root.to_str().unwrap();
    let in_shell = || bare_node().wrapped_in(&["unshare", "--mount", "sh", "-c", script, root]);
    assert_check(in_shell(), 78, "belongs to node 2");

    let drop_ins = machine.root.join("systemd/system/aspen-node.service.d");
    std::fs::create_dir_all(&drop_ins).unwrap();
    let drop_in = "[Service]\nEnvironment=A=b \"ASPEN_NODE_ID=2\"\n";
    write(drop_ins.join("id.conf"), drop_in).unwrap();
    assert_check(in_shell(), 0, "");

    create_dir(machine.root.join("default")).unwrap();
    write(machine.root.join("default/aspen-node"), "ASPEN_NODE_ID=3\n").unwrap();
    assert_check(in_shell(), 78, "belongs to node 2");
    assert_check(in_shell().env("ASPEN_NODE_ID", "2"), 0, "");
}
