//! Leadership transfer, partitioned leaders, and nodes that return after a partition.

use openraft::raft::VoteRequest;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::untrusted_peers::{TERM, candidacy, impostor, send_call};
use super::*;
use crate::raft::CommandError;
use crate::raft::types::from_log_id;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::peer::{Call, PeerResponse};

const SQLITE: [Backend; 3] = [Backend::Sqlite; 3];

/// Long enough for several elections.
const LONG: Duration = Duration::from_secs(3);

/// Writes on `node` until it is stopped. Every write must succeed. Returns their number.
fn writing(node: Node, name: &'static str) -> (watch::Sender<()>, tokio::task::JoinHandle<u64>) {
    let (stop, stopped) = watch::channel(());
    let writes = tokio::spawn(async move {
        let mut count = 0;
        while stopped.has_changed().is_ok() {
            set(&node, &format!("{name}-{count}"), "value")
                .await
                .unwrap();
            count += 1;
        }
        count
    });
    (stop, writes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_on_request_from_any_node_and_no_write_fails() {
    let cluster = Cluster::slow_to_elect(&SQLITE).await;
    cluster.leader().await;
    let writers = [(1, "a"), (2, "b"), (3, "c")];
    let writers = writers.map(|(id, name)| (name, writing(cluster.node(id).clone(), name)));
    let mut term = cluster.node(1).status().term;
    for (asked, to) in [(1, 2), (1, 3), (2, 1), (1, 2), (2, 3), (3, 1)] {
        // A node that leads already says so.
        let led = cluster
            .node(asked)
            .transfer_leadership(Some(to))
            .await
            .unwrap();
        assert_eq!(led.leader, to);
        assert!(led.term >= term, "{led:?} after {term}");
        term = led.term;
        assert_eq!(cluster.leader().await, to);
    }
    for (name, (stop, writes)) in writers {
        drop(stop);
        let count = writes.await.unwrap();
        assert!(count > 0);
        let last = format!("{name}-{}", count - 1);
        assert_eq!(get(cluster.node(1), &last).await.as_deref(), Some("value"));
    }
}

/// A leader that was deposed meanwhile sent it to the next one among what clients had written, and
/// all of that was refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_only_entry_is_not_forwarded_and_concurrent_writes_succeed() {
    let cluster = Cluster::slow_to_elect(&SQLITE).await;
    let id = cluster.id().await;
    let follower = cluster.node(cluster.follower().await);
    for _ in 0..20 {
        let name = Request::Name {
            cluster: "another".into(),
            anew: true,
        };
        let named = follower.router().propose_as_leader(name);
        let (written, _) = tokio::join!(set(follower, "key", "value"), named);
        written.unwrap();
    }
    assert_eq!(cluster.id().await, id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_without_a_target_picks_a_voter_and_a_wrong_target_changes_nothing() {
    let mut cluster = Cluster::all(&SQLITE).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let before = cluster.leader().await;
    let led = cluster
        .node(before)
        .transfer_leadership(None)
        .await
        .unwrap();
    assert_ne!(led.leader, before);
    assert_eq!(cluster.leader().await, led.leader);
    let unknown = cluster.node(before).transfer_leadership(Some(9)).await;
    assert!(
        matches!(unknown, Err(CommandError::NoMember(_))),
        "{unknown:?}"
    );
    let same = cluster
        .node(before)
        .transfer_leadership(Some(led.leader))
        .await;
    assert_eq!(same.unwrap(), led);
    let away = *cluster
        .addresses
        .keys()
        .find(|id| **id != led.leader)
        .unwrap();
    cluster.stop(away).await;
    let leader = cluster.node(led.leader).clone();
    let refused = eventually("a refusal", || {
        let leader = leader.clone();
        tokio::task::block_in_place(|| {
            let asked = leader.transfer_leadership(Some(away));
            match tokio::runtime::Handle::current().block_on(asked) {
                Err(CommandError::Refused(reason)) => Some(reason),
                // The leader does not know yet that this node is away.
                _ => None,
            }
        })
    })
    .await;
    assert!(refused.contains(&format!("node {away}")), "{refused}");
    set(&leader, "key", "again").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_stops_hands_over_first_and_no_write_on_another_node_fails() {
    let mut cluster = Cluster::slow_to_elect(&SQLITE).await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let term = cluster.node(leader).status().term;
        let others = cluster.running.iter().filter(|(id, _)| **id != leader);
        let writers: Vec<_> = others
            .map(|(_, node)| writing(node.clone(), "key"))
            .collect();
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.node(leader).prepare_to_stop().await;
        assert_ne!(cluster.node(leader).status().leader, Some(leader));
        cluster.stop(leader).await;
        let next = cluster.leader().await;
        assert_eq!(cluster.node(next).status().term, term + 1);
        for (stop, writes) in writers {
            drop(stop);
            assert!(writes.await.unwrap() > 0);
        }
        cluster.start(leader).await;
    }
}

/// Regression test: a node that began to stop while there was no leader was elected. It accepted
/// forwarded writes and left them unconfirmed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_is_not_elected() {
    let mut cluster = Cluster::all(&SQLITE).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    cluster.node(others[0]).prepare_to_stop().await;
    for _ in 0..3 {
        // The other one has to lead each time, however often there is an election.
        let leader = cluster.leader().await;
        assert_ne!(leader, others[0]);
        cluster.stop(leader).await;
        cluster.start(leader).await;
        set(cluster.node(others[0]), "key", "value").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_other_voters_stops_without_a_hand_over() {
    let cluster = Cluster::all(&[Backend::Sqlite]).await;
    cluster.node(1).prepare_to_stop().await;
    let refused = cluster.node(1).transfer_leadership(None).await;
    assert!(
        matches!(refused, Err(CommandError::Refused(_))),
        "{refused:?}"
    );
    set(cluster.node(1), "key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_that_only_a_learner_answers_steps_down() {
    let mut cluster = Cluster::all(&SQLITE).await;
    cluster.id().await;
    let learner = cluster.newcomer(Backend::Sqlite).await;
    cluster.add(1, learner, false).await.unwrap();
    for id in [1, learner] {
        let knows_all = || (cluster.node(id).status().members.len() == 4).then_some(());
        eventually("a learner", knows_all).await;
    }
    cluster.stop(2).await;
    cluster.stop(3).await;

    // Real voters cannot be stopped between their vote and the first append. So node 1 is handed
    // the result of an election: a committed vote for itself.
    let node = cluster.node(1);
    let term = node.status().term + 1;
    eventually_async("an election", || async {
        let last = from_log_id(LogId::of(term, 1, 0));
        let elected = VoteRequest::new(openraft::Vote::new_committed(term, 1), Some(last));
        node.raft().vote(elected).await.unwrap().vote_granted
    })
    .await;
    eventually("a learner that follows", || {
        let status = cluster.node(learner).status();
        (status.term == term && status.leader == Some(1)).then_some(())
    })
    .await;

    let status = eventually("a leader that steps down", || {
        Some(node.status()).filter(|status| status.term == term && status.role == "candidate")
    })
    .await;
    assert_eq!(status.leader, None);
    assert_eq!(status.quorum_age_ms, None, "a majority has answered");
}

/// A relay to `address` that works while `open` is true. When `open` becomes false, its connections
/// break.
async fn relay(address: String, open: watch::Receiver<bool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let here = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let (address, mut open) = (address.clone(), open.clone());
            tokio::spawn(async move {
                if !*open.borrow() {
                    return;
                }
                let Ok(mut far) = TcpStream::connect(address).await else {
                    return;
                };
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    _ = open.wait_for(|open| !open) => {}
                }
            });
        }
    });
    here
}

/// For each node, a switch that cuts all its links.
type Switches = BTreeMap<u64, watch::Sender<bool>>;

/// Three nodes with such switches.
async fn with_switches(election_timeout: Duration) -> (Cluster, Switches) {
    let mut cluster = Cluster::new(&SQLITE);
    cluster.election_timeout = election_timeout;
    // It is formed with the addresses that all agree on. A node that stopped before it had the
    // cluster's id could form anew, with those of its relays.
    let mut cluster = cluster.started().await;
    cluster.id().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let switches: Switches = (1..=3).map(|id| (id, watch::channel(true).0)).collect();
    for from in 1..=3 {
        for to in (1..=3).filter(|to| *to != from) {
            // The link passes both relays, so it works only while both are open.
            let address = cluster.addresses[&to].clone();
            let inner = relay(address, switches[&from].subscribe()).await;
            let outer = relay(inner, switches[&to].subscribe()).await;
            cluster.relays.insert((from, to), outer);
        }
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.leader().await;
    (cluster, switches)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_serves_nobody_and_follows_when_it_is_back() {
    let (cluster, switches) = with_switches(SLOW_ELECTION).await;
    set(cluster.node(1), "key", "before").await.unwrap();
    let old = cluster.leader().await;
    switches[&old].send_replace(false);
    let others: Vec<_> = (1..=3).filter(|id| *id != old).collect();
    let new = eventually("another leader", || {
        let leader = cluster.node(others[0]).status().leader;
        leader.filter(|leader| *leader != old)
    })
    .await;
    set(cluster.node(others[1]), "key", "after").await.unwrap();
    let alone = cluster.node(old);
    assert!(alone.ready().await.is_err());
    let read = alone.get("key".into(), Consistency::Linearizable).await;
    assert!(read.is_err(), "{read:?}");
    // Its lease is over: nothing enters its log.
    let before = alone.status().last_log_index;
    let refused = set(alone, "key", "lost").await.unwrap_err();
    assert!(matches!(refused, RequestError::NoLeader), "{refused:?}");
    assert_eq!(alone.status().last_log_index, before);
    let term = cluster.node(new).status().term;
    switches[&old].send_replace(true);
    eventually("the old leader following", || {
        (cluster.node(old).status().leader == Some(new)).then_some(())
    })
    .await;
    assert_eq!(
        get(cluster.node(old), "key").await.as_deref(),
        Some("after")
    );
    assert_eq!(cluster.node(new).status().term, term);
}

/// Partitions a follower for a long time. Returns the leaders and terms that were seen.
async fn while_one_is_away(cluster: &Cluster, switches: &Switches) -> Vec<(Option<u64>, u64)> {
    let leader = cluster.leader().await;
    let of = |id| {
        let status = cluster.node(id).status();
        (status.leader, status.term)
    };
    let (away, before) = (cluster.follower().await, of(leader));
    switches[&away].send_replace(false);
    tokio::time::sleep(LONG).await;
    // By now its election timer has fired many times, and each pre-vote has failed.
    let alone = (before.0, of(away).1);
    let written = set(cluster.node(leader), "key", "value").await;
    switches[&away].send_replace(true);
    if written.is_ok() {
        // A read waits only briefly for a leader, and the connections have yet to come back.
        let is_back = || async { cluster.node(away).ready().await.is_ok() };
        eventually_async("a leader for the follower", is_back).await;
        let read = get(cluster.node(away), "key").await;
        assert_eq!(read.as_deref(), Some("value"));
    }
    vec![before, alone, of(leader)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_vote_keeps_a_partitioned_follower_from_disturbing_the_cluster() {
    let (cluster, switches) = with_switches(Duration::from_millis(600)).await;
    let mut seen = Vec::new();
    // On a busy machine the others may have an election of their own, but not each time.
    for _ in 0..5 {
        seen = while_one_is_away(&cluster, &switches).await;
        seen.dedup();
        if seen.len() == 1 {
            return;
        }
    }
    panic!("there was an election each time, at last {seen:?}");
}

/// Regression test: a restarted voter forgot its vote lease. It could elect another leader while
/// the old leader still served reads under its lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_voter_honours_its_vote_lease() {
    let mut cluster = Cluster::new(&SQLITE);
    // Its lease is longer than this test takes on a busy machine.
    cluster.election_timeout = Duration::from_secs(12);
    let mut cluster = cluster.started().await;
    // The first election may have to be held again, which takes longer than a write waits.
    let leader = cluster.leader().await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let voter = cluster.follower().await;
    let other = (1..=3).find(|id| ![leader, voter].contains(id)).unwrap();
    let id = cluster.id().await;
    let candidate = impostor(&cluster, other, &id, SECRET);
    // No leader renews the vote lease.
    cluster.stop(leader).await;
    cluster.stop(voter).await;
    cluster.start(voter).await;
    let mut candidacy = candidacy(other, false);
    candidacy.last_log_id = cluster.node(other).status().last_applied;
    candidacy.transfer = false;
    for call in [Call::PreVote(candidacy), Call::Vote(candidacy)] {
        let response = send_call(&candidate, voter, &call).await.unwrap();
        assert!(
            matches!(response, PeerResponse::Voted { granted: false, vote, .. } if vote.term < TERM),
            "{response:?}"
        );
    }
    // After the lease has expired, it votes again.
    assert_ne!(cluster.leader().await, leader);
    set(cluster.node(voter), "key", "again").await.unwrap();
}
