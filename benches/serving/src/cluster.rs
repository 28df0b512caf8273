//! A cluster of three nodes on the loopback, compared with etcd: throughput through the leader and
//! a follower, and the time without responses when the leader changes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::aspen::KeyForm;
use crate::client::{Client, aspen};
use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::{Latencies, Load, Request, Windows, fill, fill_records};
use crate::pairs::{self, Row};
use crate::server::{Peer, Place, Server, Wrapping};
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

pub(crate) const NODES: u64 = 3;
const CONNECTIONS: u64 = 64;
/// How often leadership is handed over.
const TRANSFERS: usize = 5;
/// How long the load runs before the leader changes.
const BEFORE: Duration = Duration::from_secs(2);
/// How long the load runs afterwards: longer than any election should take.
const AFTER: Duration = Duration::from_secs(6);
/// The timeout for the election of a leader.
const LEADER_WITHIN: Duration = Duration::from_secs(30);

/// Running nodes, by id from 1.
pub(crate) struct Cluster(pub(crate) BTreeMap<u64, Server>);

/// The leader of a cluster, and one of its followers.
#[derive(Clone, Copy)]
pub(crate) struct Roles<'a> {
    pub(crate) leader: &'a Server,
    pub(crate) follower: &'a Server,
}

impl Cluster {
    /// Starts three nodes of each of the two peers.
    pub(crate) fn of_both_peers(bench: &Bench) -> Result<[Self; 2]> {
        let [first, second] = bench.two_peers()?;
        Ok([
            Self::start(&bench.within("first")?, first, &Place::of(NODES)?)?,
            Self::start(&bench.within("second")?, second, &Place::of(NODES)?)?,
        ])
    }

    /// Starts a node at each of these places, each in a directory of its own.
    pub(crate) fn start(bench: &Bench, peer: Peer, places: &[Place]) -> Result<Self> {
        let mut nodes = BTreeMap::new();
        for place in places {
            nodes.insert(place.id, start_node(bench, peer, place)?);
        }
        Ok(Self(nodes))
    }

    pub(crate) fn all(&self) -> Vec<&Server> {
        self.0.values().collect()
    }

    /// The id of the node that leads.
    pub(crate) async fn leader(&self) -> Result<u64> {
        let began = Instant::now();
        loop {
            for (id, server) in &self.0 {
                let leads = async {
                    Client::connect(server.peer, server.api)
                        .await?
                        .leads()
                        .await
                };
                // A node that is not reachable yet is not the leader.
                if leads.await.unwrap_or(false) {
                    return Ok(*id);
                }
            }
            if began.elapsed() > LEADER_WITHIN {
                return Err(self.all()[0].with_output("nobody leads").into());
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn roles(&self) -> Result<Roles<'_>> {
        let leader = self.leader().await?;
        Ok(Roles {
            leader: &self.0[&leader],
            follower: &self.0[&(leader % NODES + 1)],
        })
    }

    /// That of the node which has needed the most, in MiB.
    fn peak_memory(&self) -> Result<f64> {
        let mut peak = 0.0_f64;
        for server in self.all() {
            peak = peak.max(server.memory()?.peak);
        }
        Ok(peak)
    }

    pub(crate) fn stop(self) -> Result<()> {
        self.0.into_values().try_for_each(Server::stop)
    }
}

/// Where configuration, output and data of a node are.
pub(crate) fn dir_of(bench: &Bench, id: u64) -> PathBuf {
    bench.dir.join(format!("cluster/{id}"))
}

/// Starts one node.
pub(crate) fn start_node(bench: &Bench, peer: Peer, place: &Place) -> Result<Server> {
    let dir = dir_of(bench, place.id);
    std::fs::create_dir_all(&dir)?;
    Server::start_at(&bench.programs, peer, &dir, &Wrapping::default(), place)
}

/// The measurements of several changes of the leader.
#[derive(Default)]
struct LeaderChanges {
    gaps: Runs,
    puts: Latencies,
}

/// Measures and prints the tables.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = shape(bench);
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    println!("\n## Three nodes\n");
    println!(
        "{} keys, values of {} bytes, {CONNECTIONS} connections. {}\n",
        table::thousands(shape.keys),
        shape.value_bytes,
        describe(&bench.programs, &bench.dir, &disk)?,
    );
    pairs::print_head(bench.two_peers()?.map(Peer::name));
    compare_rates(bench, Cluster::of_both_peers(bench)?).await?;
    let (handed_over, killed) = moves(bench, shape).await?;
    println!("\n### When leadership moves, puts through all nodes\n");
    println!("| | times | puts | failed | longest put | longest time without an answer |");
    println!("|---|---|---|---|---|---|");
    print_moves("handed over", &handed_over);
    print_moves("leader killed, puts through the others", &killed);
    Ok(())
}

fn shape(bench: &Bench) -> Shape {
    Shape {
        keys: bench.keys.unwrap_or(100_000),
        value_bytes: bench.value_bytes.unwrap_or(100),
    }
}

/// Fills two clusters, prints the rows that compare them, and stops them.
pub(crate) async fn compare_rates(bench: &Bench, clusters: [Cluster; 2]) -> Result<()> {
    let shape = shape(bench);
    let roles = [clusters[0].roles().await?, clusters[1].roles().await?];
    for Roles { leader, .. } in roles {
        fill(leader, shape).await?;
        if !bench.quick {
            fill_records(leader, shape, KeyForm::Timed).await?;
        }
    }
    let compare = async |what, sides, request| {
        sync_disks();
        pairs::compare_load(bench, what, sides, shape, request, CONNECTIONS).await
    };
    let what = "durable puts a second through the leader";
    compare(what, roles.map(|it| vec![it.leader]), Request::LIBRARY_PUT).await?;
    let what = "durable puts a second through a follower";
    compare(
        what,
        roles.map(|it| vec![it.follower]),
        Request::LIBRARY_PUT,
    )
    .await?;
    let what = "linearizable gets a second through the leader";
    compare(what, roles.map(|it| vec![it.leader]), Request::Get).await?;
    let what = "linearizable gets a second through all nodes";
    compare(what, clusters.each_ref().map(Cluster::all), Request::Get).await?;
    let memory = Row {
        what: "peak memory of one node",
        show: table::mib,
    };
    memory.print([clusters[0].peak_memory()?, clusters[1].peak_memory()?]);
    clusters.into_iter().try_for_each(Cluster::stop)
}

/// Hands leadership over and then kills leaders, while puts go on.
async fn moves(bench: &Bench, shape: Shape) -> Result<(LeaderChanges, LeaderChanges)> {
    drop(bench.empty_dir("cluster")?);
    let places = Place::of(NODES)?;
    let mut cluster = Cluster::start(bench, Peer::Sqlite, &places)?;
    let leader = cluster.leader().await?;
    fill(&cluster.0[&leader], shape).await?;
    let mut handed_over = LeaderChanges::default();
    for _ in 0..if bench.quick { 2 } else { TRANSFERS } {
        let leader = cluster.leader().await?;
        let next = leader % NODES + 1;
        let api = cluster.0[&leader].api;
        let targets = cluster.all();
        let moving = async {
            let mut client = aspen::Client::connect(api).await?;
            client.transfer_leadership(next).await
        };
        let (gap, puts) = one_move(&targets, shape, moving).await?;
        handed_over.add("handed over", gap, puts);
    }
    let mut killed = LeaderChanges::default();
    for _ in 0..if bench.quick { 1 } else { 3 } {
        let leader = cluster.leader().await?;
        let server = cluster.0.remove(&leader).ok_or("no such node")?;
        let targets = cluster.all();
        let moving = async { server.kill().map_err(|error| error.to_string().into()) };
        let (gap, puts) = one_move(&targets, shape, moving).await?;
        killed.add("killed", gap, puts);
        let place = places.iter().find(|place| place.id == leader);
        let place = place.ok_or("no such place")?;
        let back = start_node(bench, Peer::Sqlite, place)?;
        drop(
            Client::connect_when_ready(back.peer, back.api)
                .await
                .map_err(|e| back.with_output(e))?,
        );
        cluster.0.insert(leader, back);
    }
    cluster.stop()?;
    Ok((handed_over, killed))
}

impl LeaderChanges {
    fn add(&mut self, what: &str, gap: Duration, puts: Latencies) {
        eprintln!(
            "  {what}: nobody was answered for {}",
            table::time(gap.as_secs_f64())
        );
        puts.report_failures(what);
        self.gaps.0.push(gap.as_secs_f64());
        self.puts.add(puts);
    }
}

/// Runs puts before, during and after `moving`. Returns the longest time without a response, and
/// the latencies.
pub(crate) async fn one_move(
    targets: &[&Server],
    shape: Shape,
    moving: impl Future<Output = std::result::Result<(), crate::client::Failure>>,
) -> Result<(Duration, Latencies)> {
    let windows = Arc::new(Windows::new(2));
    let shared = Arc::clone(&windows);
    let mut load = Load::start(targets, shape, Request::Put, CONNECTIONS, shared).await?;
    sleep(BEFORE).await;
    windows.switch_to(1);
    let moved = moving.await;
    sleep(AFTER).await;
    let gap = windows.gap();
    windows.end();
    let mut all = load.join(targets[0]).await?;
    moved.map_err(|error| targets[0].with_output(error))?;
    Ok((gap, all.swap_remove(1)))
}

fn print_moves(what: &str, moves: &LeaderChanges) {
    let gap = moves.gaps.most();
    println!(
        "| {what} | {} | {} | {} | {} | {} (median {}) |",
        moves.gaps.0.len(),
        table::thousands(moves.puts.count()),
        moves.puts.failures,
        table::time(moves.puts.percentile(100.0)),
        table::time(gap),
        table::time(moves.gaps.median()),
    );
}
