//! Nodes whose data is an older copy of their own.

use super::members::assert_refuses_as_non_member;
use super::untrusted_peers::impostor;
use futures_util::{StreamExt as _, stream};
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use super::*;
use crate::raft::network::{Peers, append};
use crate::raft::types::{from_log_id, to_vote};
use aspen_base::os::blocking_pool::in_a_test;
use aspen_migration::raft_log::Log;

impl Cluster {
    /// Stops node `id`, and returns a copy of its directory.
    async fn stop_and_copy(&mut self, id: u64) -> tempfile::TempDir {
        // The other nodes suffice for a write, so this one may have no entry yet. A copy of it
        // would be that of a new node. A read waits until it has caught up.
        assert!(get(self.node(id), "key").await.is_some());
        self.stop(id).await;
        let from = self.dirs[usize::try_from(id).unwrap() - 1].path();
        let copy = quick_dir();
        for entry in std::fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        copy
    }
}

/// Regression test: a follower that was restored from a copy lacked entries that it had
/// acknowledged. The leader sent it later entries for ever, logged nothing, and showed no lag.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_restored_from_an_older_copy_of_itself_is_fenced() {
    let mut cluster = Cluster::slow_to_elect(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    let restored = cluster.follower().await;
    let at = usize::try_from(restored).unwrap() - 1;
    let copy = cluster.stop_and_copy(restored).await;
    cluster.start(restored).await;
    let leader = cluster.leader().await;
    let written = set(cluster.node(leader), "key", "new").await.unwrap().index;
    eventually("a node that has acknowledged the write", || {
        (applied(&cluster.node(restored).status()) >= written).then_some(())
    })
    .await;
    cluster.stop(restored).await;
    cluster.dirs[at] = copy;
    cluster.start(restored).await;
    cluster.until_membership(restored, "barred").await;
    assert_refuses_as_non_member(cluster.node(restored), "takes no part").await;
    // The others go on, and it stays out after a restart.
    set(cluster.node(leader), "key", "newer").await.unwrap();
    cluster.stop(restored).await;
    cluster.start(restored).await;
    cluster.until_membership(restored, "barred").await;
    cluster.stop(restored).await;
    cluster.node(leader).remove_member(restored).await.unwrap();
    let new = cluster.newcomer(Backend::Sqlite).await;
    cluster.add(leader, new, true).await.unwrap();
    assert_eq!(
        get(cluster.node(new), "key").await.as_deref(),
        Some("newer")
    );
}

/// The others lack what only this node and the restored one had acknowledged. It ended in a panic
/// of openraft, at each start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_entries_that_the_others_lost_keeps_them_and_reports_it() {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    cluster.until_all_have_met().await;
    // A copy that does not have it would be of another cluster.
    cluster.id().await;
    let copy = cluster.stop_and_copy(3).await;
    // It does not hear that node 3 was started again.
    cluster.stop(2).await;
    cluster.start(3).await;
    cluster.leader().await;
    for n in 0..5 {
        let written = set(cluster.node(1), &format!("key-{n}"), "answered").await;
        written.unwrap();
    }
    // As a follower, it confirms a write before it applies it; a read waits for that.
    assert!(get(cluster.node(1), "key-4").await.is_some());
    let term = cluster.node(1).status().term;
    cluster.stop(1).await;
    cluster.stop(3).await;
    cluster.dirs[2] = copy;
    cluster.start(2).await;
    cluster.start(3).await;
    cluster.leader().await;
    // The later writes are of a later term: else node 1 could be elected, and take them back.
    while cluster.node(2).status().term <= term {
        let next = cluster.follower().await;
        let moved = cluster.node(2).transfer_leadership(Some(next)).await;
        moved.unwrap();
    }
    for n in 0..8 {
        let written = set(cluster.node(2), &format!("new-{n}"), "later").await;
        written.unwrap();
    }
    cluster.start(1).await;
    cluster.until_membership(1, "barred").await;
    let reason = cluster.node(1).status().barred.unwrap();
    assert!(reason.contains("keep this data directory"), "{reason}");
    let kept = cluster.node(1).get("key-4".into(), Consistency::Stale);
    assert_eq!(kept.await.unwrap().as_deref(), Some("answered"));
}

/// Regression test: the restored node and a lagging node elected a leader, and the entries that
/// both lacked were lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_member_does_not_elect_a_node_that_lacks_confirmed_entries() {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    cluster.id().await;
    let copy = cluster.stop_and_copy(3).await;
    cluster.start(3).await;
    cluster.until_all_have_met().await;
    cluster.stop(2).await;
    set(cluster.node(1), "key", "answered").await.unwrap();
    cluster.stop(1).await;
    cluster.stop(3).await;
    let newer = std::mem::replace(&mut cluster.dirs[2], copy);
    cluster.start(2).await;
    // However often it is started.
    for _ in 0..3 {
        cluster.start(3).await;
        cluster.until_membership(3, "barred").await;
        let reason = cluster.node(3).status().barred.unwrap();
        assert!(reason.contains("Put the newer directory back"), "{reason}");
        cluster.stop(3).await;
    }
    cluster.dirs[2] = newer;
    cluster.start(3).await;
    assert_eq!(
        get(cluster.node(2), "key").await.as_deref(),
        Some("answered")
    );
}

/// Sends node `to` a heartbeat from `leader` in `term`. Returns whether the node accepts it.
async fn send_heartbeat(leader: &Peers, to: u64, term: u64) -> bool {
    let heartbeat = AppendEntriesRequest {
        vote: openraft::Vote::new_committed(term, leader.local().id()),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    };
    let link = leader.link(to, "", TIMEOUT).await.unwrap();
    let mut responses = append::stream(
        leader.clone(),
        link,
        stream::iter([heartbeat]),
        Duration::from_secs(10),
    );
    responses.next().await.unwrap().unwrap().is_ok()
}

/// Regression test: any append exempted an older copy from being fenced, even one from a deposed
/// leader. To compare votes is not enough: the copy's vote is old, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_is_fenced_although_it_has_heard_from_a_deposed_leader() {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    // It plays node 1 as a leader that has no majority, and has missed the restart of node 3.
    let deposed = impostor(&cluster, 1, &cluster.id().await, SECRET);
    let copy = cluster.stop_and_copy(3).await;
    cluster.start(3).await;
    cluster.until_all_have_met().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    cluster.dirs[2] = copy;
    cluster.start(3).await;
    let raft = cluster.node(3).raft();
    let vote = raft.with_raft_state(|state| to_vote(state.vote_ref()));
    let term = vote.await.unwrap().term;
    // The copy refuses a leader from before it was made, and follows a leader from after that.
    assert!(!send_heartbeat(&deposed, 3, term - 1).await);
    for _ in 0..2 {
        assert!(send_heartbeat(&deposed, 3, term + 1).await);
    }
    // Node 2 knows the later start of node 3.
    cluster.start(2).await;
    let fenced = eventually("a verdict on the copy", || {
        let fenced = cluster.node(3).status().barred;
        let is_accepted = cluster.node(2).has_met(3, cluster.node(3));
        (fenced.is_some() || is_accepted).then_some(fenced)
    })
    .await;
    let reason = fenced.expect("node 2 has accepted the older copy");
    assert!(reason.contains("Put the newer directory back"), "{reason}");
}

/// Two nodes led in one term, and took each other's confirmed writes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_and_a_copy_of_it_that_run_at_once_are_both_fenced() {
    let mut cluster = Cluster::slow_to_elect(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    let twice = cluster.leader().await;
    let copy = cluster.stop_and_copy(twice).await;
    cluster.start(twice).await;
    let leader = cluster.leader().await;
    if leader != twice {
        cluster
            .node(leader)
            .transfer_leadership(Some(twice))
            .await
            .unwrap();
    }
    set(cluster.node(twice), "key", "new").await.unwrap();
    let options = Options {
        peer_listen: addresses(1)[&1].parse().unwrap(),
        ..cluster.options(twice)
    };
    let dir = DataDir::new(copy.path());
    let second = Node::start_with(&dir, fresh(&dir, Backend::Sqlite), options)
        .await
        .unwrap();
    eventually("word to the copy", || second.status().barred).await;
    cluster.until_membership(twice, "barred").await;
    let reason = cluster.node(twice).status().barred.unwrap();
    assert!(reason.contains("two processes run as node"), "{reason}");
    assert!(set(&second, "key", "lost").await.is_err());
    // The others go on with all that was confirmed.
    let other = *cluster.running.keys().find(|id| **id != twice).unwrap();
    assert_eq!(
        get(cluster.node(other), "key").await.as_deref(),
        Some("new")
    );
    // Without the copy, the node is what it was.
    second.stop().await.unwrap();
    cluster.stop(twice).await;
    cluster.start(twice).await;
    set(cluster.node(twice), "key", "newer").await.unwrap();
}

/// A copy of a paused leader asked for a vote. The leader went on in its old term with the copy's
/// vote for its own, and failed an assertion of openraft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_steps_down_when_a_member_has_voted_for_a_copy_of_it() {
    let cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "old").await.unwrap();
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let term = cluster.node(leader).status().term + 5;
    let last = aspen_base::model::raft_metadata::LogId::of(term, leader, 100);
    let vote = openraft::Vote::new(term, leader);
    let mut request = VoteRequest::new(vote, Some(from_log_id(last)));
    let followed = cluster
        .node(follower)
        .raft()
        .with_raft_state(|state| *state.vote_ref());
    request.leadership_transfer_from = Some(followed.await.unwrap());
    let response = cluster.node(follower).raft().vote(request).await.unwrap();
    assert!(response.vote_granted);
    eventually("a leader in a later term", || {
        let mut all = cluster.nodes().map(Node::status);
        all.all(|it| it.term > term && it.leader.is_some())
            .then_some(())
    })
    .await;
    assert!(cluster.nodes().all(|node| node.status().failed.is_none()));
}

/// Regression test: the message advised removing the healthy node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_with_an_id_that_is_in_use_is_advised_to_take_another() {
    let cluster = Cluster::slow_to_elect(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    cluster.until_all_have_met().await;
    let empty = quick_dir();
    let dir = DataDir::new(empty.path());
    let options = Options {
        peer_listen: addresses(1)[&1].parse().unwrap(),
        ..cluster.options(2)
    };
    let second = Node::start_with(&dir, fresh(&dir, Backend::Sqlite), options)
        .await
        .unwrap();
    let reason = eventually("word to the second", || second.status().barred).await;
    assert!(reason.contains("node.id 2 is in use"), "{reason}");
    assert!(!reason.contains("DELETE"), "{reason}");
    second.stop().await.unwrap();
    assert_eq!(cluster.node(2).status().membership, "voter");
    set(cluster.node(2), "key", "again").await.unwrap();
}

/// Regression test: new members replayed the old log and acted on each old membership in it. A node
/// that had once been the only voter became leader at once, and accepted writes that were lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_founded_on_old_data_forgets_the_old_log() {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    // The write needed only the other two nodes. A read waits until this one has it too.
    assert!(get(cluster.node(3), "key").await.is_some());
    let former = cluster.id().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let log = DataDir::new(cluster.dirs[2].path()).raft_log();
    let recovery = crate::raft::identity::recovery_record::RecoveryRecord {
        command: "new-cluster".into(),
        program: String::new(),
        uid: 0,
        host: String::new(),
        at: String::new(),
        from: former,
        cluster_id: crate::raft::new_cluster_id(),
        missing: String::new(),
    };
    let address = &cluster.addresses[&3];
    let bootstrapped = in_a_test(|| {
        crate::recovery::new_cluster::bootstrap_cluster(
            &log,
            None,
            3,
            address,
            &recovery,
            crate::raft::Predecessors::default(),
        )
        .unwrap()
    });
    cluster.start(3).await;
    cluster.stop(3).await;
    let purged = in_a_test(|| Log::open(&log, None).unwrap().bounds().last_purged);
    assert!(purged.is_some_and(|purged| purged.index > bootstrapped.at.index));
    cluster.start(3).await;
    for id in [1, 2] {
        cluster.dirs[usize::try_from(id).unwrap() - 1] = quick_dir();
        cluster.start_alone(id, true).await;
        cluster.add(3, id, true).await.unwrap();
        cluster.until_membership(id, "voter").await;
        let value = get(cluster.node(id), "key").await;
        assert_eq!(value.as_deref(), Some("value"));
    }
}
