//! The cost of encrypting the traffic between three nodes, compared with etcd.

use std::collections::BTreeMap;

use crate::cluster::{Sample, rates};
use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::Outcome;
use crate::server::Peer;
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench.keys.unwrap_or(100_000),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    let mut samples: BTreeMap<(Peer, bool), Vec<Sample>> = BTreeMap::new();
    let peers = bench.peers.iter().filter(|peer| **peer != Peer::Redb);
    for round in 1..=bench.rounds() {
        for &peer in peers.clone() {
            for encrypted in [false, true] {
                sync_disks();
                eprintln!("round {round}: {}, encrypted: {encrypted}", peer.name());
                let sample = rates(bench, peer, shape, encrypted).await?;
                samples.entry((peer, encrypted)).or_default().push(sample);
            }
        }
    }
    println!("\n## Three nodes that encrypt what they say to each other\n");
    println!(
        "{} keys, values of {} bytes, 64 connections; medians of {} rounds. {}\n",
        table::thousands(shape.keys),
        shape.value_bytes,
        bench.rounds(),
        describe(&bench.programs, &bench.dir, &disk)?,
    );
    println!("| a second | | plain | encrypted | ratio |");
    println!("|---|---|---|---|---|");
    let phases: [(&str, fn(&Sample) -> &Outcome); 3] = [
        ("puts through the leader", |sample| &sample.through_leader),
        ("puts through a follower", |sample| &sample.through_follower),
        ("linearizable gets through all nodes", |sample| &sample.gets),
    ];
    for (what, outcome) in phases {
        for &peer in peers.clone() {
            let rate = |encrypted| {
                let samples = samples.get(&(peer, encrypted)).into_iter().flatten();
                Runs(samples.map(|sample| outcome(sample).rate()).collect()).median()
            };
            let [plain, encrypted] = [false, true].map(rate);
            println!(
                "| {what} | {} | {} | {} | {:.2} |",
                peer.name(),
                table::rate(plain),
                table::rate(encrypted),
                encrypted / plain
            );
        }
    }
    Ok(())
}
