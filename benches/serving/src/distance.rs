//! The latency of gets and puts on three distant nodes, compared with etcd. Relays delay all
//! traffic between the nodes. Clients have no delay.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, aspen};
use crate::cluster::{Cluster, start_node};
use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::{Request, fill, measure};
use crate::server::{Peer, Place};
use crate::{Bench, table};

const NODES: u64 = 3;
/// The delay between two nodes, in each direction.
const ONE_WAY: Duration = Duration::from_millis(10);

/// The rows of the table: title, request, whether it goes to the leader, and connections.
const ROWS: [(&str, Request, bool, u64); 6] = [
    ("get from the leader", Request::Get, true, 1),
    ("the same, 64 connections", Request::Get, true, 64),
    ("get from a follower", Request::Get, false, 1),
    ("put to the leader", Request::Put, true, 1),
    ("the same, 64 connections", Request::Put, true, 64),
    ("put to a follower", Request::Put, false, 1),
];

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let mut medians: BTreeMap<Peer, Vec<Runs>> = BTreeMap::new();
    for round in 1..=bench.rounds() {
        for &peer in bench.peers.iter().filter(|peer| **peer != Peer::Redb) {
            sync_disks();
            eprintln!("round {round}: {}", peer.name());
            let all = medians.entry(peer);
            let all = all.or_insert_with(|| ROWS.iter().map(|_| Runs::default()).collect());
            for (runs, median) in all.iter_mut().zip(median_latencies(bench, peer).await?) {
                runs.0.push(median);
            }
        }
    }
    let round_trip = 2.0 * ONE_WAY.as_secs_f64();
    println!(
        "\n## Three nodes, {} from each other and back\n",
        table::time(round_trip)
    );
    println!("Median latencies; medians of {} rounds.\n", bench.rounds());
    println!("| | aspen, SQLite | round trips | etcd |");
    println!("|---|---|---|---|");
    for (at, (what, ..)) in ROWS.iter().enumerate() {
        let median = |peer| medians.get(&peer).map(|rows| rows[at].median());
        let cell = |time: Option<f64>| time.map_or_else(String::new, table::time);
        let trips = median(Peer::Sqlite).map(|time| time / round_trip);
        println!(
            "| {what} | {} | {} | {} |",
            cell(median(Peer::Sqlite)),
            trips.map_or_else(String::new, |trips| format!("{trips:.1}")),
            cell(median(Peer::Etcd)),
        );
    }
    moves(bench).await
}

/// Measures how long a new third node needs to catch up, and how long a leadership transfer takes.
async fn moves(bench: &Bench) -> Result<()> {
    drop(bench.empty_dir("cluster")?);
    let shape = Shape {
        keys: if bench.quick { 20_000 } else { 1_000_000 },
        value_bytes: 1_000,
    };
    let places = Place::with_relays(NODES, relay)?;
    let mut cluster = Cluster::start(bench, Peer::Sqlite, &places[..2])?;
    fill(&cluster.0[&cluster.leader().await?], shape).await?;
    let began = Instant::now();
    let third = start_node(bench, Peer::Sqlite, &places[2])?;
    let ready = Client::connect_when_ready(third.peer, third.api).await;
    drop(ready.map_err(|error| third.with_output(error))?);
    let joined = began.elapsed();
    cluster.0.insert(NODES, third);
    let mut transfers = Runs::default();
    for _ in 0..5 {
        let leader = cluster.leader().await?;
        let server = &cluster.0[&leader];
        let client = aspen::Client::connect(server.api).await;
        let mut client = client.map_err(|error| server.with_output(error))?;
        let began = Instant::now();
        let handed = client.transfer_leadership(leader % NODES + 1).await;
        handed.map_err(|error| server.with_output(error))?;
        transfers.0.push(began.elapsed().as_secs_f64());
    }
    cluster.stop()?;
    println!(
        "\nA third node that gets {} bytes serves after {}; a hand-over of leadership takes {}.",
        table::thousands(shape.bytes()),
        table::time(joined.as_secs_f64()),
        table::time(transfers.median()),
    );
    Ok(())
}

/// The median latency of each row, in seconds.
async fn median_latencies(bench: &Bench, peer: Peer) -> Result<Vec<f64>> {
    drop(bench.empty_dir("cluster")?);
    let cluster = Cluster::start(bench, peer, &Place::with_relays(NODES, relay)?)?;
    let shape = Shape {
        keys: bench.keys.unwrap_or(10_000),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    fill(&cluster.0[&cluster.leader().await?], shape).await?;
    let leader = cluster.leader().await?;
    let follower = leader % NODES + 1;
    let time = Duration::from_secs(if bench.quick { 2 } else { 5 });
    let mut medians = Vec::new();
    for (what, request, of_leader, connections) in ROWS {
        let target = &cluster.0[if of_leader { &leader } else { &follower }];
        let outcome = measure(&[target], shape, request, connections, time).await?;
        let median = outcome.latencies.percentile(50.0);
        eprintln!(
            "  {what}: {}, failed {}",
            table::time(median),
            outcome.latencies.failures
        );
        medians.push(median);
    }
    cluster.stop()?;
    Ok(medians)
}

/// Starts a relay that delays the traffic to and from port `to`. Returns the relay's port.
fn relay(to: u16) -> Result<u16> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port();
    let listener = TcpListener::from_std(listener)?;
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(("127.0.0.1", to)).await else {
                continue;
            };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
            tokio::spawn(forward_delayed(near_in, far_out));
            tokio::spawn(forward_delayed(far_in, near_out));
        }
    });
    Ok(port)
}

/// Forwards the data, and delays each piece by `ONE_WAY`.
async fn forward_delayed(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut on_the_way) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    tokio::spawn(async move {
        let mut piece = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut piece).await {
            let sent = sender.send((Instant::now() + ONE_WAY, piece[..length].to_vec()));
            if sent.is_err() {
                return;
            }
        }
    });
    while let Some((arrives, piece)) = on_the_way.recv().await {
        sleep_until(arrives).await;
        if to.write_all(&piece).await.is_err() {
            return;
        }
    }
}
