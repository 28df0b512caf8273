//! A node does not start on the state machine of a cluster without its Raft log: it could take over the
//! cluster with that data, and undo confirmed writes.

use common::client::{put, value};
use common::cluster::Cluster;

#[test(slow)]
fn a_state_machine_without_its_raft_log_is_refused_until_it_begins_a_new_cluster() {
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
    assert!(
        last.contains(common::manual::replacing_a_member()) && !last.contains("restore"),
        "{last}"
    );

    let dir = new.data(1).display().to_string();
    let from = format!("--from={dir}/{name}");
    let restore = |consent| {
        common::ctl(&[
            "restore",
            &from,
            "--replace",
            "--node-id=1",
            "--data-dir",
            &dir,
            consent,
        ])
    };
    let before = common::contents(&new.data(1));
    assert_eq!(restore("--dry-run").code, 0);
    assert_eq!(common::contents(&new.data(1)), before);
    let restored = restore("--yes");
    assert_eq!(restored.code, 0, "{restored:?}");
    let address = new.start(1);
    assert_eq!(restore("--yes").code, 75);
    assert_eq!(value(address, "key").as_deref(), Some("kept"));
}
