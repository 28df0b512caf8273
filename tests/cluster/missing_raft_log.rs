//! A node starts on the state machine of a cluster, without its Raft log. It used to take over the
//! cluster with that data, and writes that the others had acknowledged were lost. Now the node
//! refuses to start, and prints a working command that creates a new cluster from the data.

use std::path::Path;
use std::process::Command;

use common::client::{put, value};
use common::cluster::Cluster;
use common::paths::ctl_program;

#[test(slow)]
fn a_state_machine_without_its_raft_log_is_refused_until_the_printed_command_is_run() {
    let mut old = Cluster::all(&["sqlite"; 3]);
    put(old.address(1), "key", "kept");
    let address = old.address(2);
    old.cluster_id(2);
    assert_eq!(value(address, "key").as_deref(), Some("kept"));
    old.stop(2);

    let mut new = Cluster::new(&["sqlite"; 3]);
    std::fs::create_dir(new.data(1)).unwrap();
    let name = "state-machine.db";
    std::fs::copy(old.data(2).join(name), new.data(1).join(name)).unwrap();
    let ended = new.launch(1, &new.members()).start().end().with(65);
    let last = ended.notifications.last().unwrap();
    assert!(last.contains("Raft log"), "{last}");
    let (_, command) = ended.log.split_once("with this data: ").unwrap();

    let programs = Path::new(ctl_program()).parent().unwrap();
    let path = format!("{}:/usr/bin:/bin", programs.display());
    let mut shell = Command::new("sh");
    let ran = shell.args(["-ec", command]).env("PATH", path).output();
    let ran = ran.unwrap();
    assert!(ran.status.success(), "{command}: {ran:?}");
    let address = new.start(1);
    assert_eq!(value(address, "key").as_deref(), Some("kept"));
}
