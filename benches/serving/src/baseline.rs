//! This node beside another build of it, such as the previous release: serving, a start after a kill, and the
//! start-up migration.

use std::time::Instant;

use crate::client::Client;
use crate::common::{Result, sync_disks};
use crate::data::Shape;
use crate::legacy::FILES;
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
    compare_migration(&bench).await?;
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

/// The source is that of a node on redb, and is in the page cache.
async fn compare_migration(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: if bench.quick { 20_000 } else { 200_000 },
        value_bytes: 1000,
    };
    let source = bench.empty_dir("source")?;
    let on_redb = Server::start(&bench.programs, Peer::Redb, &source)?;
    fill(&on_redb, shape).await?;
    on_redb.stop()?;
    let keys = table::thousands(shape.keys);
    let rows = [
        Row {
            what: &format!("start-up migration, {keys} values of 1,000 bytes"),
            show: table::time,
        },
        Row {
            what: "its peak memory",
            show: table::mib,
        },
    ];
    pairs::compare(bench, rows, async |side| {
        let dir = bench.empty_dir("migration")?;
        let [from, to] = [&source, &dir].map(|dir| dir.join("data"));
        let [state_machine, log] = FILES;
        std::fs::create_dir(&to)?;
        std::fs::hard_link(from.join(state_machine), to.join(state_machine))?;
        std::fs::copy(from.join(log), to.join(log))?;
        sync_disks();
        let began = Instant::now();
        let server = Server::start(&bench.programs, PEERS[side], &dir)?;
        let served = async {
            let mut client = Client::connect_when_ready(server.peer, server.port).await?;
            shape.check(0, client.get(&shape.key(0)).await?.as_deref())
        };
        served.await.map_err(|error| server.with_output(error))?;
        let figures = [began.elapsed().as_secs_f64(), server.memory()?.peak];
        server.stop()?;
        Ok(figures)
    })
    .await
}
