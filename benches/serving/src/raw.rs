//! Raw values beside JSON, on the same node.

use crate::common::{Result, sync_disks};
use crate::data::Shape;
use crate::load::{Request, fill};
use crate::server::{Peer, Server};
use crate::{Bench, pairs};

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench.keys.unwrap_or(100_000),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    let dir = bench.empty_dir("raw")?;
    let server = Server::start(&bench.programs, Peer::Sqlite, &dir)?;
    fill(&server, shape).await?;
    println!("\n## Raw values of {} bytes\n", shape.value_bytes);
    pairs::print_head(["raw", "JSON"]);
    for (what, requests) in [
        ("linearizable gets", [Request::RawGet, Request::Get]),
        ("durable puts", [Request::RawPut, Request::Put]),
    ] {
        sync_disks();
        let what = format!("{what} a second, 64 connections");
        let sides = requests.map(|request| (vec![&server], request));
        pairs::compare_requests(bench, &what, sides, shape, 64).await?;
    }
    server.stop()?;
    Ok(std::fs::remove_dir_all(dir)?)
}
