//! This node beside another build of it, such as the previous release: serving on one node and on
//! three, and a start after a kill.

use crate::cluster::{Cluster, compare_rates};
use crate::common::Result;
use crate::data::Shape;
use crate::load::fill;
use crate::pairs::{self, Row};
use crate::server::{Peer, Server};
use crate::start::{kill_under_load, start_once};
use crate::{Bench, compare, table};

const PEERS: [Peer; 2] = [Peer::Sqlite, Peer::Baseline];

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let bench = Bench {
        peers: PEERS.to_vec(),
        ..bench.within("baseline")?
    };
    compare::run(&bench).await?;
    compare_start_after_kill(&bench).await?;
    println!("\n## Three nodes\n");
    pairs::print_head(PEERS.map(Peer::name));
    compare_rates(&bench, Cluster::of_both_peers(&bench)?).await?;
    Ok(std::fs::remove_dir_all(&bench.dir)?)
}

async fn compare_start_after_kill(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: if bench.quick { 20_000 } else { 200_000 },
        value_bytes: 100,
    };
    let dirs = [
        bench.empty_dir("killed")?,
        bench.empty_dir("killed-baseline")?,
    ];
    for (peer, dir) in PEERS.into_iter().zip(&dirs) {
        let server = Server::start(&bench.programs, peer, dir)?;
        fill(&server, shape).await?;
        server.stop()?;
    }
    let row = Row {
        what: "start after `kill -9` in the middle of puts",
        show: table::time,
    };
    pairs::compare(bench, [row], async |side| {
        kill_under_load(bench, PEERS[side], shape, &dirs[side]).await?;
        Ok([start_once(&bench.programs, PEERS[side], &dirs[side])?])
    })
    .await
}
