//! Locks: whom they exclude, and how their holder learns of a loss.

use std::time::Duration;

use aspen_client::{Batch, ErrorKind};
use common::cluster::Cluster;

use super::{HOUR, SECOND, client_of, ctl, failure};

#[test(slow)]
fn a_lock_excludes_aspenctl_and_passes_to_a_waiter_when_it_is_dropped() {
    let cluster = Cluster::all(&["sqlite"]);
    let client = client_of(&cluster);
    let first = client.lock("lock", HOUR).unwrap();
    let (token, other) = (first.fencing_token(), client.clone());
    let waiter = std::thread::spawn(move || other.lock("lock", HOUR).unwrap());
    assert_eq!(
        ctl(
            cluster.address(1),
            &["lock", "lock", "--wait=0", "--", "true"]
        ),
        Some(75)
    );
    assert!(client.try_lock_for("lock", HOUR, SECOND).unwrap().is_none());
    drop(first);
    assert!(waiter.join().unwrap().fencing_token() > token);
}

#[test]
fn a_former_holder_neither_writes_nor_removes_the_key_of_its_successor() {
    let cluster = Cluster::all(&["sqlite"]);
    let client = client_of(&cluster);
    let lock = client.lock("lock", HOUR).unwrap();
    let unmet = Batch::new().put("k", "v").expect("k", "other");
    assert_eq!(failure(lock.commit(&unmet)), (ErrorKind::Conflict, false));
    assert!(lock.is_held());
    client.put("lock", "successor").unwrap();
    let lost = (ErrorKind::LockLost, false);
    assert_eq!(failure(lock.commit(&Batch::new().put("k", "v"))), lost);
    assert!(!lock.is_held());
    assert_eq!(failure(lock.release()), lost);
    assert_eq!(client.get("lock").unwrap().unwrap(), "successor");
    assert_eq!(client.get("k").unwrap(), None);
}

#[test(slow)]
fn a_lock_renews_itself_and_reports_its_loss_while_every_request_hangs() {
    let cluster = Cluster::all(&["sqlite"]);
    let client = client_of(&cluster);
    let lock = client.lock("lock", 10 * SECOND).unwrap();
    let renewal = client.watch_key("lock").unwrap().next().unwrap().unwrap();
    assert!(renewal.changes[0].value.is_some());
    cluster.pause(1);
    assert!(lock.wait_lost(Duration::MAX));
    cluster.resume(1);
    client.put("k", "after the late renewals").unwrap();
    assert!(!lock.is_held());
}
