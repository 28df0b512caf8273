//! `aspenctl import` into an empty node: whether ten times the keys take ten times as long.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::common::{Result, Runs, sync_disks};
use crate::data::{Random, Shape};
use crate::server::{Memory, Peer, Server};
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let most = bench
        .keys
        .unwrap_or(if bench.quick { 100_000 } else { 1_000_000 });
    let value_bytes = bench.value_bytes.unwrap_or(100);
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    println!("\n## Import\n");
    println!(
        "JSON lines with values of {value_bytes} bytes, into one empty node; medians of {} rounds. {}\n",
        bench.rounds(),
        describe(&bench.programs, &bench.dir, &disk)?,
    );
    println!("| keys | order | time | of the first row | peak memory of aspenctl |");
    println!("|---|---|---|---|---|");
    let (file, mut first) = (bench.dir.join("import.jsonl"), None);
    for (keys, is_sorted) in [(most.div_ceil(10), false), (most, false), (most, true)] {
        write_file(&file, Shape { keys, value_bytes }, is_sorted)?;
        let (mut times, mut memory) = (Runs::default(), Memory::default());
        for _ in 0..bench.rounds() {
            times.0.push(import(bench, &file, &mut memory).await?);
        }
        println!(
            "| {} | {} | {} | {:.1} × | {} |",
            table::thousands(keys),
            if is_sorted { "sorted" } else { "none" },
            table::time(times.median()),
            times.median() / *first.get_or_insert(times.median()),
            table::mib(memory.peak),
        );
    }
    Ok(std::fs::remove_file(file)?)
}

fn write_file(path: &Path, shape: Shape, is_sorted: bool) -> Result<()> {
    let (mut ids, mut random) = (Vec::from_iter(0..shape.keys), Random(1));
    if !is_sorted {
        ids.sort_by_cached_key(|_| random.next());
    }
    let mut file = BufWriter::new(File::create(path)?);
    for id in ids {
        serde_json::to_writer(&mut file, &shape.pair(id, 0))?;
        writeln!(file)?;
    }
    Ok(file.flush()?)
}

/// The seconds of one import. `aspenctl` must be beside the node's program.
async fn import(bench: &Bench, file: &Path, memory: &mut Memory) -> Result<f64> {
    let node = Server::start(&bench.programs, Peer::Sqlite, &bench.empty_dir("import")?)?;
    let ready = Client::connect_when_ready(node.peer, node.api).await;
    drop(ready.map_err(|error| node.with_output(error))?);
    sync_disks();
    let mut command = Command::new(bench.programs.node.with_file_name("aspenctl"));
    command.arg(format!("--endpoint=http://127.0.0.1:{}", node.api.port));
    command.arg("import").arg(file).stdout(Stdio::null());
    let (began, mut child) = (Instant::now(), command.spawn()?);
    let status = loop {
        // A process that has ended no longer shows its memory.
        memory.add(Memory::of(child.id()).unwrap_or_default());
        match child.try_wait()? {
            Some(status) => break status,
            None => sleep(Duration::from_millis(5)).await,
        }
    };
    let took = began.elapsed().as_secs_f64();
    node.stop()?;
    match status.success() {
        true => Ok(took),
        false => Err(format!("aspenctl import: {status}").into()),
    }
}
