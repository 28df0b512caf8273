//! A snapshot that was corrupted in transit, or at its sender.

use std::fs::File;

use xxhash_rust::xxh3::xxh3_128;

use super::untrusted_peers::impostor;
use super::*;
use crate::raft::snapshot::send::send_as;
use aspen_base::fs::durable;
use aspen_base::model::entry::{Entry, Payload, Vote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::in_a_test;
use aspen_base::protocol::peer::SnapshotHead;

/// The value in the snapshot that the test corrupts.
const VALUE: &str = "what the leader holds";

/// A well-formed snapshot with one flipped bit in a value, and the head that a leader with this
/// vote announced: after the flip if that was `at_sender`.
fn changed(vote: Vote, at_sender: bool) -> (File, SnapshotHead) {
    let home = tempfile::tempdir().unwrap();
    let dir = DataDir::new(home.path());
    let (machine, path) = (fresh(&dir, Backend::Sqlite), dir.copy_path());
    let log_id = LogId {
        term: vote.term,
        node_id: vote.node_id,
        // Far beyond what any node here has.
        index: 1_000_000,
    };
    let (key, value) = ("key".to_owned(), VALUE.to_owned());
    let payload = Payload::Normal(Request::Set { key, value });
    let held = in_a_test(move || {
        machine.apply(&[Entry { log_id, payload }]).unwrap();
        drop(durable::create_new(&dir.copy_path()).unwrap());
        let held = machine.write_snapshot(&dir.copy_path()).unwrap();
        machine.close().unwrap();
        held
    });
    let mut bytes = std::fs::read(&path).unwrap();
    let mut head = SnapshotHead {
        vote,
        last_applied: held.last_applied,
        membership: held.membership,
        cluster: held.cluster,
        feature_level: held.feature_level,
        bytes: bytes.len() as u64,
        digest: xxh3_128(&bytes),
    };
    let mut windows = bytes.windows(VALUE.len());
    let at = windows.position(|window| window == VALUE.as_bytes());
    bytes[at.unwrap()] ^= 1;
    if at_sender {
        head.digest = xxh3_128(&bytes);
    }
    std::fs::write(&path, bytes).unwrap();
    (File::open(&path).unwrap(), head)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_was_changed_on_its_way_is_refused_and_the_node_goes_on() {
    assert_refused(false).await;
}

/// A sender of 0.3.0 does not check its copy, so the digest of the transfer is right.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_corrupt_rows_is_refused_and_its_sender_is_named() {
    assert_refused(true).await;
}

async fn assert_refused(at_sender: bool) {
    let cluster = Cluster::slow_to_elect(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let id = cluster.id().await;
    let (refused, from, to) = loop {
        let leader = cluster.leader().await;
        let to = *cluster.running.keys().find(|id| **id != leader).unwrap();
        let vote = Vote {
            term: cluster.node(leader).status().term,
            node_id: leader,
            committed: true,
        };
        let (file, head) = changed(vote, at_sender);
        let fake_leader = impostor(&cluster, leader, &id, SECRET);
        // Where another one leads by now, it is not even taken.
        if let Err(refused) = send_as(&fake_leader, to, &head, file).await {
            break (refused, leader, to);
        }
    };
    let message = aspen_base::telemetry::Chain(&refused).to_string();
    let reason = if at_sender {
        format!("run `aspenctl scrub` on node {from}")
    } else {
        "do not give its digest".to_owned()
    };
    assert!(message.contains(&reason), "{message}");
    let dir = cluster.dirs[usize::try_from(to).unwrap() - 1].path();
    assert!(!DataDir::new(dir).received_path().exists());
    set(cluster.node(to), "after", "value").await.unwrap();
    assert_eq!(get(cluster.node(to), "key").await.as_deref(), Some("value"));
}
