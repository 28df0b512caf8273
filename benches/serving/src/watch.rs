//! Watches beside etcd's, and many keys that expire at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::client::watcher::Watcher;
use crate::client::{Client, Failure, aspen};
use crate::cluster::Cluster;
use crate::common::{Result, Runs};
use crate::data::Shape;
use crate::load::{Load, Request, Windows, fill, measure};
use crate::pairs::{self, Row};
use crate::server::{Peer, Server};
use crate::{Bench, table};

type Measured<T> = std::result::Result<T, Failure>;

const SHAPE: Shape = Shape {
    keys: 10_000,
    value_bytes: 100,
};
const WATCHERS: u64 = 1000;
const CONNECTIONS: u64 = 64;
const EXPIRING: u64 = 100_000;

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    println!("\n## Watches and expiry\n");
    pairs::print_head(bench.two_peers()?.map(Peer::name));
    compare_delays(bench).await?;
    let mut figures = BTreeMap::<String, BTreeMap<Peer, Runs>>::new();
    for _ in 0..bench.rounds() {
        for peer in bench.two_peers()? {
            let mut note = |name: &str, figure| {
                figures
                    .entry(name.into())
                    .or_default()
                    .entry(peer)
                    .or_default()
                    .0
                    .push(figure)
            };
            round(bench, peer, &mut note).await?;
        }
    }
    for (name, by_peer) in figures {
        let [ours, theirs] = bench
            .two_peers()?
            .map(|it| by_peer.get(&it).map_or(f64::NAN, Runs::median));
        let cells = [ours, theirs, ours / theirs].map(|figure| match figure {
            50.0.. => table::rate(figure),
            0.0.. => table::fraction(figure),
            _ => String::new(),
        });
        println!("| {name} | {} |", cells.join(" | "));
    }
    Ok(())
}

async fn compare_delays(bench: &Bench) -> Result<()> {
    let clusters = Cluster::of_both_peers(bench)?;
    let roles = [clusters[0].roles().await?, clusters[1].roles().await?];
    for (role, watched) in [
        ("the leader", roles.map(|it| it.leader)),
        ("a follower", roles.map(|it| it.follower)),
    ] {
        let median = format!("from a put to its event on {role}: median");
        let rows = [&median, "p99"].map(|what| Row {
            what,
            show: table::time,
        });
        pairs::compare(bench, rows, async |side| {
            let delays = delays(roles[side].leader, watched[side]).await;
            let delays = delays.map_err(|error| watched[side].with_output(error))?;
            Ok([50, 99].map(|percent| delays[delays.len() * percent / 100].as_secs_f64()))
        })
        .await?;
    }
    clusters.into_iter().try_for_each(Cluster::stop)
}

async fn round(bench: &Bench, peer: Peer, note: &mut impl FnMut(&str, f64)) -> Result<()> {
    let server = Server::start(&bench.programs, peer, &bench.empty_dir("watch")?)?;
    let failed = |error| server.with_output(error);
    fill(&server, SHAPE).await?;
    note(
        "watchers of one prefix: events a second",
        fan_out(&server).await.map_err(failed)?,
    );
    note("watchers of one prefix: peak MiB", server.memory()?.peak);
    let servers = [&server];
    let puts = |seconds| {
        measure(
            &servers,
            SHAPE,
            Request::Put,
            CONNECTIONS,
            Duration::from_secs(seconds),
        )
    };
    let before = puts(3).await?.rate();
    let idle = watchers(&server, |n| format!("key-{n:04}/"))
        .await
        .map_err(failed)?;
    let with = puts(6).await?.rate();
    drop(idle);
    let without = before.midpoint(puts(3).await?.rate());
    note("watchers of other prefixes: puts a second", with);
    note(
        "watchers of other prefixes: part of the rate without",
        with / without,
    );
    if peer != Peer::Etcd {
        let (mut watcher, due) = until_many_are_due(&server).await.map_err(failed)?;
        let windows = Arc::new(Windows::new(1));
        let mut load = Load::start(
            &servers,
            SHAPE,
            Request::Put,
            CONNECTIONS,
            Arc::clone(&windows),
        )
        .await?;
        watcher.receive(EXPIRING).await.map_err(failed)?;
        note(
            "expiry: from the first key's time until all are gone, s",
            due.elapsed().as_secs_f64(),
        );
        windows.end();
        let puts = load.join(&server).await?.remove(0);
        puts.report_failures("puts");
        note(
            "expiry: longest put meanwhile, ms",
            puts.percentile(100.0) * 1e3,
        );
    }
    server.stop()
}

/// From the sending of each put until its event, sorted.
async fn delays(leader: &Server, watched: &Server) -> Measured<Vec<Duration>> {
    Client::connect_when_ready(watched.peer, watched.api).await?;
    let mut client = Client::connect(leader.peer, leader.api).await?;
    let mut watcher = Watcher::start(watched.peer, watched.api, "key-").await?;
    let mut delays = Vec::new();
    for n in 0..1000 {
        let (pair, began) = (SHAPE.pair(n, 0), Instant::now());
        let event = async { watcher.receive(1).await.map(|_| began.elapsed()) };
        delays.push(tokio::try_join!(event, client.put(&pair))?.0);
    }
    delays.sort_unstable();
    Ok(delays)
}

async fn watchers(server: &Server, prefix: impl Fn(u64) -> String) -> Measured<Vec<Watcher>> {
    let mut all = Vec::new();
    for n in 0..WATCHERS {
        all.push(Watcher::start(server.peer, server.api, &prefix(n)).await?);
    }
    Ok(all)
}

/// Events a second, until every watcher has every put.
async fn fan_out(server: &Server) -> Measured<f64> {
    const PUTS: u64 = 30 * CONNECTIONS;
    let mut tasks = JoinSet::<Measured<()>>::new();
    for mut watcher in watchers(server, |_| "key-".into()).await? {
        tasks.spawn(async move {
            match watcher.receive(PUTS).await? {
                PUTS => Ok(()),
                count => Err(format!("{count} events for {PUTS} puts").into()),
            }
        });
    }
    let began = Instant::now();
    for id in 0..CONNECTIONS {
        let mut client = Client::connect(server.peer, server.api).await?;
        tasks.spawn(async move {
            for n in 0..PUTS / CONNECTIONS {
                client.put(&SHAPE.pair(id, n)).await?;
            }
            Ok(())
        });
    }
    tasks
        .join_all()
        .await
        .into_iter()
        .collect::<Measured<()>>()?;
    Ok((PUTS * WATCHERS) as f64 / began.elapsed().as_secs_f64())
}

/// Writes keys in no order, whose ttls end within one second. Returns when that second begins.
async fn until_many_are_due(server: &Server) -> Measured<(Watcher, Instant)> {
    let mut client = aspen::Client::connect(server.api).await?;
    let keys = Vec::from_iter((0..EXPIRING).map(|n| format!("ttl-{:06}", n * 7919 % EXPIRING)));
    let due = Instant::now() + Duration::from_secs(10);
    for keys in keys.chunks(1000) {
        let left = due
            .checked_duration_since(Instant::now())
            .ok_or("the keys took too long to write")?;
        client.put_all_for(keys, left.as_secs() + 1).await?;
    }
    let watcher = Watcher::start(server.peer, server.api, "ttl-").await?;
    tokio::time::sleep_until(due.into()).await;
    Ok((watcher, due))
}
