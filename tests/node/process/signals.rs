//! Signals that come too early, or are meant for another server.

use std::io::Write as _;
use std::process::Command;

use nix::sys::signal::Signal;

use common::client::put;
use common::fixture::scratch;
use common::node::node_on;

/// By default each of these signals ends a process. Log rotation sends SIGHUP at any time, and
/// scripts for nginx or for Go programs send the others.
const SENT: [Signal; 3] = [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

#[test]
fn signals_do_not_kill_the_node_before_or_after_it_reads_the_configuration() {
    let dir = scratch();
    let (pipe, file) = (dir.join("config.toml"), dir.join("later.toml"));
    let made = Command::new("mkfifo").arg(&pipe).status();
    assert!(made.unwrap().success());
    let mut node = node_on(&dir.join("data")).config(&pipe).start();
    // This open returns when the node opens the pipe. The node then blocks on reading it.
    let mut config = std::fs::File::options().write(true).open(&pipe).unwrap();
    for signal in SENT {
        node.signal(signal);
    }
    std::fs::write(&file, "").unwrap();
    std::fs::rename(&file, &pipe).unwrap();
    config.write_all(b"# nothing\n").unwrap();
    drop(config);
    let address = node.ready();
    for signal in SENT {
        node.signal(signal);
    }
    put(address, "key", "value");
    node.stop().with(0);
}
