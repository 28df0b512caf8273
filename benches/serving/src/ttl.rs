//! Ttls and locks on three nodes: through an outage, rolling restarts, and masses of other keys.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use hyper::Method;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::{Client, Failure, aspen};
use crate::cluster::{Cluster, start_node};
use crate::common::Result;
use crate::server::{Peer, Place};
use crate::{Bench, table};

type Measured<T> = std::result::Result<T, Failure>;

const SECOND: Duration = Duration::from_secs(1);
/// A key that lives so long never expires.
const PATIENCE: Duration = Duration::from_secs(120);

fn row(what: &str, time: Measured<Duration>) -> Result<()> {
    println!(
        "| {what} | {} |",
        table::time(time.map_err(plain)?.as_secs_f64())
    );
    Ok(())
}

fn plain(error: Failure) -> Box<dyn std::error::Error> {
    error
}

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    bench.empty_dir("cluster")?;
    let places = Place::of(3)?;
    let mut cluster = Cluster::start(bench, Peer::Sqlite, &places)?;
    for server in cluster.all() {
        Client::connect_when_ready(server.peer, server.port)
            .await
            .map_err(plain)?;
    }
    let leader = cluster.leader().await?;
    let port = cluster.0[&leader].port;
    println!("\n## Ttls and locks\n\n| | |\n|---|---|");
    row(
        "from the delete of a lock until its command is signalled",
        lose_lock(bench, port).await,
    )?;

    let clients = JoinSet::from_iter((0..30).map(|n| keeps_its_key(port, n)));
    sleep(5 * SECOND).await;
    cluster.0.retain(|id, _| *id == leader);
    sleep(17 * SECOND).await;
    for place in places.iter().filter(|it| it.id != leader) {
        cluster
            .0
            .insert(place.id, start_node(bench, Peer::Sqlite, place)?);
    }
    let kept: Measured<Vec<_>> = clients.join_all().await.into_iter().collect();
    let lost = kept.map_err(plain)?.iter().filter(|kept| !**kept).count();
    println!("| of 30 renewing clients, those that lose their key in an outage of 17 s | {lost} |");

    let life = tokio::spawn(lifetime(port, 20));
    sleep(SECOND).await;
    for place in places.iter().cycle().take_while(|_| !life.is_finished()) {
        cluster.0.remove(&place.id).ok_or("no such node")?.stop()?;
        let server = start_node(bench, Peer::Sqlite, place)?;
        Client::connect_when_ready(server.peer, server.port)
            .await
            .map_err(plain)?;
        cluster.0.insert(place.id, server);
        sleep(SECOND).await;
    }
    row(
        "the life of a ttl of 20 s under rolling restarts",
        life.await?,
    )?;

    let port = cluster.0[&cluster.leader().await?].port;
    row(
        "from the end of a flood of ttls of 1 s until all are gone",
        flood(port).await,
    )?;
    row(
        "a ttl of 1 s while 290,000 others are due: late by",
        behind_a_mass(port).await,
    )?;
    cluster.stop()
}

async fn lose_lock(bench: &Bench, port: u16) -> Measured<Duration> {
    let mut holder = Command::new(bench.programs.node.with_file_name("aspenctl"));
    holder.arg(format!("--endpoint=127.0.0.1:{port}"));
    holder.args([
        "lock",
        "lock",
        "--ttl=60",
        "--",
        "sh",
        "-c",
        "trap 'echo; exit' TERM; echo; sleep 99 & wait",
    ]);
    let mut holder = holder
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut lines = BufReader::new(holder.stdout.take().ok_or("no output")?).lines();
    lines.next().ok_or("the command has not started")??;
    sleep(SECOND / 2).await;
    let began = Instant::now();
    aspen::Client::connect(port)
        .await?
        .drain(Method::DELETE, "/api/kv/lock")
        .await?;
    lines.next().ok_or("the command got no signal")??;
    let took = began.elapsed();
    holder.wait()?;
    Ok(took)
}

/// Renews a ttl of 10 s every 3 s, until well after the outage.
async fn keeps_its_key(port: u16, n: u32) -> Measured<bool> {
    let (key, end) = ([format!("client-{n}")], Instant::now() + 32 * SECOND);
    sleep(n * SECOND / 10).await;
    let mut client = aspen::Client::connect(port).await?;
    client.put_all_for(&key, 10).await?;
    loop {
        sleep(3 * SECOND).await;
        let renewed = client.renew(&key[0], 10).await;
        if Instant::now() > end {
            return renewed;
        }
    }
}

/// From the put of a key until it is gone.
async fn lifetime(port: u16, ttl: u64) -> Measured<Duration> {
    let began = Instant::now();
    aspen::Client::connect(port)
        .await?
        .put_all_for(&["timed".into()], ttl)
        .await?;
    until_gone(port, "timed").await?;
    Ok(began.elapsed())
}

async fn until_gone(port: u16, key: &str) -> Measured<()> {
    let (began, read) = (Instant::now(), async || {
        aspen::Client::connect(port).await?.get(key).await
    });
    while !matches!(read().await, Ok(None)) {
        if began.elapsed() > PATIENCE {
            return Err(format!("{key} does not expire").into());
        }
        sleep(SECOND / 50).await;
    }
    Ok(())
}

/// Eight clients write batches of 500 new keys for 10 s.
async fn flood(port: u16) -> Measured<Duration> {
    let end = Instant::now() + 10 * SECOND;
    let write = async move |writer: u32| {
        let (mut client, mut count) = (aspen::Client::connect(port).await?, 0);
        while Instant::now() < end {
            let keys = Vec::from_iter((1..=500).map(|n| format!("{writer}-{:08}", count + n)));
            client.put_all_for(&keys, 1).await?;
            count += 500;
        }
        until_gone(port, &format!("{writer}-{count:08}")).await
    };
    for written in JoinSet::from_iter((0..8).map(|n| async move { write(n).await }))
        .join_all()
        .await
    {
        written?;
    }
    Ok(end.elapsed())
}

async fn behind_a_mass(port: u16) -> Measured<Duration> {
    const KEYS: u64 = 290_000;
    let (mut client, due) = (
        aspen::Client::connect(port).await?,
        Instant::now() + 40 * SECOND,
    );
    let keys = Vec::from_iter((0..KEYS).map(|n| format!("mass-{:06}", n * 7919 % KEYS)));
    for keys in keys.chunks(1000) {
        let left = due.checked_duration_since(Instant::now());
        client
            .put_all_for(
                keys,
                left.ok_or("the keys took too long to write")?.as_secs() + 1,
            )
            .await?;
    }
    sleep_until(due + SECOND).await;
    Ok(lifetime(port, 1).await? - SECOND)
}
