//! What a scrub costs: its time and memory on an idle node, and the latency of puts beside it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Method;
use tokio::time::sleep;

use crate::client::{Client, aspen};
use crate::common::{Result, sync_disks};
use crate::data::Shape;
use crate::load::{Load, Request, Windows, fill};
use crate::server::{Peer, Server};
use crate::{Bench, table};

const QUIET_TIME: Duration = Duration::from_secs(3);

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    println!("\n## A scrub\n");
    println!("| file | took | peak memory before | after | p99 of puts | during scrubs | ratio |");
    println!("|---|---|---|---|---|---|---|");
    let most = bench
        .keys
        .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 });
    for keys in [most.div_ceil(10), most] {
        let value_bytes = bench.value_bytes.unwrap_or(1_000);
        let (shape, dir) = (Shape { keys, value_bytes }, bench.empty_dir("scrub")?);
        let server = Server::start(&bench.programs, Peer::Sqlite, &dir)?;
        fill(&server, shape).await?;
        server.stop()?;
        sync_disks();
        let gb = dir.join("data/state-machine.db").metadata()?.len() as f64 / 1e9;

        let server = Server::start(&bench.programs, Peer::Sqlite, &dir)?;
        let ready = Client::connect_when_ready(server.peer, server.api).await;
        ready.map_err(|error| server.with_output(error))?;
        let (before, began) = (table::mib(server.memory()?.peak), Instant::now());
        scrub(&server).await?;
        let took = table::time(began.elapsed().as_secs_f64());
        let after = table::mib(server.memory()?.peak);

        let windows = Arc::new(Windows::new(2));
        let mut load =
            Load::start(&[&server], shape, Request::Put, 64, Arc::clone(&windows)).await?;
        for _ in 0..bench.rounds() {
            sleep(QUIET_TIME).await;
            windows.switch_to(1);
            scrub(&server).await?;
            windows.switch_to(0);
        }
        windows.end();
        let puts = load.join(&server).await?;
        puts.iter().for_each(|it| it.report_failures("puts"));
        let p99 = [0, 1].map(|window| puts[window].percentile(99.0));
        let ([quiet, busy], ratio) = (p99.map(table::time), p99[1] / p99[0]);
        println!("| {gb:.2} GB | {took} | {before} | {after} | {quiet} | {busy} | {ratio:.2} |");
        server.stop()?;
        std::fs::remove_dir_all(dir)?;
    }
    Ok(())
}

async fn scrub(server: &Server) -> Result<()> {
    let asked = async {
        let mut client = aspen::Client::connect(server.api).await?;
        client.drain(Method::POST, "/admin/scrub").await
    };
    let (_, body) = asked.await.map_err(|error| server.with_output(error))?;
    match serde_json::from_slice::<serde_json::Value>(&body)?["damage"].as_str() {
        Some(corruption) => Err(corruption.into()),
        None => Ok(()),
    }
}
