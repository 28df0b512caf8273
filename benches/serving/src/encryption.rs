//! The cost of encrypting the traffic between three nodes.

use crate::cluster::{Cluster, NODES, compare_rates};
use crate::common::Result;
use crate::server::{Peer, Place};
use crate::{Bench, pairs};

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let start = |name, encrypted| {
        let mut places = Place::of(NODES)?;
        for place in &mut places {
            place.encrypted = encrypted;
        }
        Cluster::start(&bench.within(name)?, Peer::Sqlite, &places)
    };
    println!("\n## Three nodes that encrypt what they say to each other\n");
    pairs::print_head(["encrypted", "plain"]);
    compare_rates(bench, [start("first", true)?, start("second", false)?]).await
}
