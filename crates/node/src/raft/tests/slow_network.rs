//! Clusters whose network delays the responses.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::*;

/// How much later responses come.
const DELAY: Duration = Duration::from_millis(400);

/// A relay to `address` that delays the responses by `delay`.
async fn delaying_relay(address: String, delay: watch::Receiver<Duration>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let here = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (near, _) = listener.accept().await.unwrap();
            // The node may be away.
            if let Ok(far) = TcpStream::connect(&address).await {
                tokio::spawn(pass(near, far, delay.clone()));
            }
        }
    });
    here
}

async fn pass(mut near: TcpStream, mut far: TcpStream, delay: watch::Receiver<Duration>) {
    let (mut from_near, mut to_near) = near.split();
    let (mut from_far, mut to_far) = far.split();
    let (sender, mut on_their_way) = mpsc::unbounded_channel();
    let back = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from_far.read(&mut buffer).await {
            let arrives = Instant::now() + *delay.borrow();
            if sender.send((arrives, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    };
    let late = async {
        while let Some((arrives, bytes)) = on_their_way.recv().await {
            sleep_until(arrives).await;
            if to_near.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
        () = back => {}
        () = late => {}
    }
}

/// Three nodes whose responses to each other take as long as the sender says.
async fn distant() -> (Cluster, watch::Sender<Duration>) {
    let mut cluster = Cluster::slow_to_elect(&[Backend::Sqlite; 3]).await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let delay = watch::channel(Duration::ZERO).0;
    for from in 1..=3 {
        for to in (1..=3).filter(|to| *to != from) {
            let address = cluster.addresses[&to].clone();
            let relay = delaying_relay(address, delay.subscribe()).await;
            cluster.relays.insert((from, to), relay);
        }
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    set(cluster.node(1), "key", "value").await.unwrap();
    (cluster, delay)
}

/// Heartbeats were given up before they were answered. When nobody had written for a while, the
/// leader had no majority any more, and took no write that could have brought it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_distant_members_takes_writes_after_a_quiet_time() {
    let (cluster, delay) = distant().await;
    delay.send_replace(Duration::from_millis(250));
    tokio::time::sleep(cluster.election_timeout).await;
    set(cluster.node(1), "key", "later").await.unwrap();
}

/// Regression test: a leader counted the response to one append for the next append, too, if that one
/// only carried the commit index. So delayed responses seemed fresh, and the leader served reads
/// under an expired lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_answer_is_not_attributed_to_a_later_request() {
    let (cluster, delay) = distant().await;
    let leader = cluster.node(cluster.leader().await).clone();
    delay.send_replace(DELAY);
    let least = u64::try_from(DELAY.as_millis()).unwrap();
    let age = {
        let leader = leader.clone();
        move || leader.status().quorum_age_ms
    };
    // What was answered before is forgotten by then.
    eventually("an old answer", || age().filter(|age| *age >= least)).await;
    let writes = tokio::spawn(async move {
        for n in 0..5 {
            set(&leader, "key", &n.to_string()).await.unwrap();
        }
    });
    while !writes.is_finished() {
        if let Some(age) = age() {
            assert!(age >= least, "an answer from {age} ms ago");
        }
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
    writes.await.unwrap();
}

/// Regression test: a leader reconnected at once to a follower that refused connections, and used a
/// whole processor for it. openraft backs off only when its stream of appends is consumed, and that
/// began only after a connection was made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_refuses_connections_is_retried_with_backoff() {
    /// Several times what the leader's appends and heartbeats, and all of the others, need.
    const MOST: usize = 500;
    let mut cluster = Cluster::all(&[Backend::Sqlite; 3]).await;
    let away = cluster.follower().await;
    cluster.stop(away).await;
    let listener = TcpListener::bind(&cluster.addresses[&away]).await.unwrap();
    let (counter, attempts) = watch::channel(0);
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            drop(caller);
            counter.send_modify(|count| *count += 1);
        }
    });
    let leader = cluster.leader().await;
    set(cluster.node(leader), "key", "value").await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let attempts = *attempts.borrow();
    assert!((1..MOST).contains(&attempts), "{attempts} times");
}
