//! Operations that read a whole state machine that is larger than memory, compared with
//! reading its file and writing it once. Each node has its own control group, and each measurement begins
//! with an empty page cache. Puts run at the same time.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Method;

use crate::client::{Client, Failure, aspen};
use crate::cluster::{Cluster, dir_of};
use crate::common::cgroup::Group;
use crate::common::{Result, disk_bytes, drop_caches, sync_disks};
use crate::data::Shape;
use crate::load::{Load, Request, Windows, fill_by_steps};
use crate::server::{Peer, Place, Server, Wrapping};
use crate::{Bench, table};

const MEMORY_BYTES: u64 = 512 << 20;
/// Only one: more puts would keep the disk busy and dominate the measurement.
const CONNECTIONS: u64 = 1;
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The order in which keys are loaded, by the step from one to the next. The second is a prime.
const ORDERS: [(&str, u64); 2] = [("in key order", 1), ("scattered", 2_654_435_761)];

/// Measures and prints the tables.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench
            .keys
            .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 }),
        value_bytes: bench.value_bytes.unwrap_or(1_010),
    };
    for (order, step) in ORDERS {
        let (keys, mib) = (table::thousands(shape.keys), MEMORY_BYTES >> 20);
        println!("\n## {keys} keys in {mib} MiB, loaded {order}\n");
        println!(
            "| | took | reading and writing the file once | ratio | read, written | p99 of puts | failed |"
        );
        println!("|---|---|---|---|---|---|---|");
        measure(bench, shape, step).await?;
    }
    Ok(std::fs::remove_dir_all(bench.dir.join("cluster"))?)
}

async fn measure(bench: &Bench, shape: Shape, step: u64) -> Result<()> {
    drop(bench.empty_dir("cluster")?);
    let places = Place::of(3)?;
    let cluster = Cluster::start(bench, Peer::Sqlite, &places[..2])?;
    fill_by_steps(&cluster.0[&cluster.leader().await?], shape, step).await?;
    cluster.stop()?;

    let groups = places.iter().map(|_| Group::with_memory(MEMORY_BYTES));
    let groups = groups.collect::<Result<Vec<_>>>()?;
    let start = |n: usize| {
        let (prefix, dir) = (groups[n].prefix(), dir_of(bench, places[n].id));
        let wrapping = Wrapping {
            prefix,
            notify: None,
        };
        std::fs::create_dir_all(&dir)?;
        Server::start_at(&bench.programs, Peer::Sqlite, &dir, &wrapping, &places[n])
    };
    let cluster = Cluster([(1, start(0)?), (2, start(1)?)].into());
    let leader = &cluster.0[&cluster.leader().await?];
    let ask = async |method, path| {
        let mut client = aspen::Client::connect(leader.api).await?;
        client.drain(method, path).await
    };
    let third = async || {
        let third = start(2).map_err(|error| error.to_string())?;
        let ready = Client::connect_when_ready(third.peer, third.api).await;
        ready.map_err(|error| third.with_output(error))?;
        Ok(third)
    };
    let quiet = async {
        tokio::time::sleep(QUIET_TIME).await;
        Ok(())
    };
    let rows = Rows {
        bench,
        leader,
        shape,
    };
    rows.print("3 s of puts alone", quiet).await?;
    rows.print("digest", ask(Method::GET, "/admin/digest"))
        .await?;
    rows.print("backup", ask(Method::GET, "/admin/backup"))
        .await?;
    rows.print(
        "`aspenctl backup`",
        verified_backup(bench, leader, &groups[2]),
    )
    .await?;
    rows.print("compaction", ask(Method::POST, "/admin/compact"))
        .await?;
    rows.print("snapshot to a new node", third())
        .await?
        .kill()?;
    rows.print("start after a kill", third()).await?.stop()?;
    cluster.stop()
}

/// Runs `aspenctl backup` in `group`. That program must be beside the node's.
async fn verified_backup(
    bench: &Bench,
    node: &Server,
    group: &Group,
) -> std::result::Result<(), Failure> {
    let mut words = group.prefix();
    words.push(bench.programs.node.with_file_name("aspenctl").into());
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdout(Stdio::null());
    command.arg(format!("--endpoint=http://127.0.0.1:{}", node.api.port));
    command
        .arg("backup")
        .arg(bench.dir.join("cluster/backup.db"));
    match tokio::task::spawn_blocking(move || command.status()).await?? {
        status if status.success() => Ok(()),
        status => Err(format!("aspenctl backup: {status}").into()),
    }
}

/// The seconds that it takes to read `path` in sequence, and to write and sync its bytes.
fn read_and_write(path: &Path) -> Result<f64> {
    let (began, copy) = (Instant::now(), path.with_file_name("../plain-copy"));
    let (mut from, mut to) = (File::open(path)?, File::create(&copy)?);
    let mut buffer = vec![0; 1 << 20];
    while let read @ 1.. = from.read(&mut buffer)? {
        to.write_all(&buffer[..read])?;
    }
    to.sync_all()?;
    let took = began.elapsed().as_secs_f64();
    std::fs::remove_file(copy)?;
    Ok(took)
}

/// What all rows of a table share.
struct Rows<'a> {
    bench: &'a Bench,
    leader: &'a Server,
    shape: Shape,
}

impl Rows<'_> {
    /// Times `work`, and prints its row.
    async fn print<T>(
        &self,
        what: &str,
        work: impl Future<Output = std::result::Result<T, Failure>>,
    ) -> Result<T> {
        sync_disks();
        drop_caches()?;
        let in_sequence = read_and_write(&dir_of(self.bench, 1).join("data/state-machine.db"))?;
        drop_caches()?;
        let (windows, targets) = (Arc::new(Windows::new(1)), [self.leader]);
        let shared = Arc::clone(&windows);
        let mut load = Load::start(&targets, self.shape, Request::Put, CONNECTIONS, shared).await?;
        let (began, before) = (Instant::now(), disk_bytes()?);
        let done = work.await.map_err(|error| self.leader.with_output(error))?;
        let took = began.elapsed().as_secs_f64();
        windows.end();
        sync_disks();
        let after = disk_bytes()?;
        let [read, written] = [0, 1].map(|n| (after[n] - before[n]) as f64 / 1e9);
        let puts = load.join(self.leader).await?.swap_remove(0);
        println!(
            "| {what} | {} | {} | {:.1} | {read:.1}, {written:.1} GB | {} | {} |",
            table::time(took),
            table::time(in_sequence),
            took / in_sequence,
            table::time(puts.percentile(99.0)),
            puts.failures,
        );
        puts.report_failures(what);
        Ok(done)
    }
}
