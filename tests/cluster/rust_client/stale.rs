//! Reads that need no quorum.

use aspen_client::{Client, ErrorKind, Mirror};
use common::client::{eventually, put};
use common::cluster::Cluster;
use common::node::get;

use super::{HOUR, SECOND, failure};

fn client_on(cluster: &Cluster, id: u64) -> Client {
    let builder = Client::builder().endpoints([cluster.address(id).to_string()]);
    builder.timeout(2 * SECOND).build().unwrap()
}

fn until_value(mirror: &mut Mirror, wanted: &str) {
    eventually("the mirror to catch up", || {
        drop(mirror.poll(SECOND));
        mirror.current().get("k") == Some(wanted)
    });
}

#[test(slow)]
fn a_stale_mirror_starts_without_a_quorum_and_catches_up() {
    let mut cluster = Cluster::all(&["sqlite", "sqlite", "sqlite"]);
    put(cluster.address(1), "k", "old");
    eventually("node 1 to apply the write", || {
        get(cluster.address(1), "/api/kv/k?consistency=stale").status == 200
    });
    cluster.stop(1);
    put(cluster.address(2), "k", "missed");
    cluster.kill(2);
    cluster.kill(3);
    cluster.start(1);

    let stale = client_on(&cluster, 1).stale();
    eventually("node 1 to serve", || stale.get("k").is_ok());
    assert_eq!(stale.get("k").unwrap().unwrap(), "old");
    assert_eq!(stale.list("").next().unwrap().unwrap().value, "old");
    assert_eq!(stale.count("").unwrap(), 1);
    assert_eq!(stale.snapshot("").unwrap().get("k"), Some("old"));
    let mut mirror = stale.mirror("").unwrap();
    assert_eq!(mirror.next().unwrap().unwrap().get("k"), Some("old"));
    let unavailable = (ErrorKind::Unavailable, false);
    assert_eq!(failure(mirror.poll(HOUR)), unavailable);
    let update = stale.update("k", |_| unreachable!("it has read old data"));
    assert_eq!(failure(update), unavailable);

    cluster.start(2);
    until_value(&mut mirror, "missed");
    put(cluster.address(2), "k", "new");
    until_value(&mut mirror, "new");
}

#[test(slow)]
fn a_stale_read_does_not_mistake_a_new_node_for_an_empty_cluster() {
    let mut cluster = Cluster::new(&["sqlite", "sqlite", "sqlite"]);
    cluster.start(1);
    let stale = client_on(&cluster, 1).stale();
    assert_eq!(failure(stale.snapshot("")), (ErrorKind::Unavailable, false));
}
