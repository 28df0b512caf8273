//! The identity of nodes and clusters after disks were lost, copied or swapped.

use std::collections::BTreeSet;

use super::members::refused;
use super::*;
use crate::raft::CommandError;
use crate::raft::start::cluster_formation::form;
use crate::raft::storage::log_storage::LogStore;
use aspen_base::os::blocking_pool::in_a_test;
use aspen_migration::raft_log::Log;

/// Three nodes that have all met, of which two have lost their disks. The third is down.
async fn two_empty_and_one_with_data() -> (Cluster, String) {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    for n in 0..20 {
        set(cluster.node(1), &format!("former-{n}"), "value")
            .await
            .unwrap();
    }
    assert!(get(cluster.node(3), "former-19").await.is_some());
    cluster.until_all_have_met().await;
    let former = cluster.id().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in [1, 2] {
        cluster.dirs[usize::try_from(id).unwrap() - 1] = quick_dir();
    }
    (cluster, former)
}

async fn stale(cluster: &Cluster, id: u64, key: &str) -> Option<String> {
    let got = cluster.node(id).get(key.to_owned(), Consistency::Stale);
    got.await.unwrap()
}

/// A cluster that was formed anew of the members of a former one had its id, too, and a node that
/// still had the former data was taken for a member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_data_of_a_former_cluster_of_the_same_members_is_never_mixed_with_the_new() {
    let (mut cluster, former) = two_empty_and_one_with_data().await;
    for id in [1, 2] {
        cluster.start_with_entries(id).await;
    }
    set(cluster.node(1), "new", "kept").await.unwrap();
    assert_ne!(cluster.id().await, former);
    cluster.start(3).await;
    assert!(set(cluster.node(3), "former-0", "again").await.is_err());
    assert_eq!(cluster.node(3).status().cluster_id, former);
    for id in [1, 2] {
        set(cluster.node(id), "new", "kept too").await.unwrap();
        assert_eq!(stale(&cluster, id, "former-0").await, None);
    }
    assert_eq!(stale(&cluster, 3, "new").await, None);
    assert_eq!(
        stale(&cluster, 3, "former-0").await.as_deref(),
        Some("value")
    );
}

/// Regression test: the empty nodes formed a second cluster, and served requests in place of the
/// first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_that_comes_back_without_its_disks_forms_no_cluster_beside_the_one_that_is_left()
{
    let (mut cluster, former) = two_empty_and_one_with_data().await;
    for id in [3, 1, 2] {
        cluster.start(id).await;
    }
    for id in [1, 2] {
        cluster.until_membership(id, "barred").await;
        assert!(set(cluster.node(id), "new", "lost").await.is_err());
    }
    assert_eq!(cluster.node(3).status().membership, "voter");
    assert_eq!(cluster.node(3).status().cluster_id, former);
    assert_eq!(
        stale(&cluster, 3, "former-0").await.as_deref(),
        Some("value")
    );
}

/// The operator gave the same `initial_members` to a lone node and to two new ones. These were
/// a majority, and formed a second cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_nodes_form_no_cluster_with_one_that_has_its_own() {
    let mut cluster = Cluster::new(&[Backend::Sqlite; 3]);
    cluster.start_alone(1, false).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    cluster.stop(1).await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    for id in [2, 3] {
        cluster.until_membership(id, "barred").await;
        let reason = cluster.node(id).status().barred.unwrap();
        assert!(
            reason.contains(&format!("aspenctl members add {id} 127.")),
            "{reason}"
        );
        // Regression: the message quoted node 1, which advised the opposite.
        for contradiction in ["keep the data", "an id that was never used"] {
            assert!(!reason.contains(contradiction), "{reason}");
        }
    }
    // They formed one after they had been restarted.
    for id in [2, 3] {
        cluster.stop(id).await;
    }
    for id in [2, 3] {
        cluster.start(id).await;
    }
    for id in [2, 3] {
        cluster.until_membership(id, "barred").await;
    }
    assert_eq!(get(cluster.node(1), "key").await.as_deref(), Some("value"));
}

/// Regression test: the new node waited for ever, and no message gave the reason.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_id_of_a_node_that_was_removed_is_not_given_to_another() {
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    cluster.until_all_have_met().await;
    let removed = cluster.follower().await;
    cluster.stop(removed).await;
    let leader = cluster.leader().await;
    cluster.node(leader).remove_member(removed).await.unwrap();
    let at = usize::try_from(removed).unwrap() - 1;
    cluster.dirs[at] = quick_dir();
    // Added before it can say which data it has, it would be waited for and never let in.
    let early = cluster.add(leader, removed, true).await;
    assert!(
        matches!(early, Err(CommandError::NewcomerUnreachable(_))),
        "{early:?}"
    );
    assert_eq!(
        cluster.node(leader).members().await.unwrap().members.len(),
        2
    );
    cluster.start_alone(removed, true).await;
    // A joining node answers no leader that has yet to record the cluster's id. That passes.
    let view = &cluster.node(leader).comparison().0.peers.local().cluster;
    let id = eventually("an id of the cluster", || view.agreed_id()).await;
    view.set_id(&id, true);
    let early = cluster.add(leader, removed, true).await;
    assert!(matches!(early, Err(CommandError::NotYet(_))), "{early:?}");
    view.set_id(&id, false);
    let reason = refused(cluster.until_decided(leader, removed).await);
    assert!(reason.contains("an id that was never used"), "{reason}");
    assert_eq!(cluster.voters(leader).await.len(), 2);
}

/// A node that was alone got the configuration of a cluster while it was down. The others had
/// formed that without it, and both answered, each with its own data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_alone_does_not_start_beside_the_cluster_that_the_others_formed() {
    let mut cluster = Cluster::new(&[Backend::Sqlite; 3]);
    cluster.start_alone(1, false).await;
    set(cluster.node(1), "key", "precious").await.unwrap();
    cluster.stop(1).await;
    cluster.start_with_entries(2).await;
    cluster.start_with_entries(3).await;
    cluster.id().await;
    let dir = DataDir::new(cluster.dirs[0].path());
    let started = Node::start_with(&dir, fresh(&dir, Backend::Sqlite), cluster.options(1)).await;
    let Err(error) = started else {
        panic!("it started");
    };
    assert!(
        error
            .to_string()
            .contains("which belongs to another cluster"),
        "{error}"
    );
}

/// Its power was cut, or its disk was full, before it had written the id. No later start wrote it,
/// and its state machine could be taken for that of another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_whose_first_start_was_cut_short_writes_its_id_at_the_next() {
    let mut cluster = Cluster::new(&[Backend::Sqlite]);
    let dir = DataDir::new(cluster.dirs[0].path());
    let log = in_a_test(|| Log::open(&dir.raft_log(), None)).unwrap();
    let alone = Options {
        members: BTreeMap::new(),
        ..cluster.options(1)
    };
    form(&LogStore::new(log.clone(), 1), &alone).await.unwrap();
    log.close().unwrap();
    let mut ids = BTreeSet::new();
    for _ in 0..2 {
        cluster.start_alone(1, false).await;
        ids.insert(cluster.id().await);
        cluster.stop(1).await;
        let machine = fresh(&dir, Backend::Sqlite);
        ids.insert(machine.applied().cluster.unwrap());
        in_a_test(move || machine.close()).unwrap();
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
}
