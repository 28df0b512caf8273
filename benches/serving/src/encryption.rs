//! The cost of TLS, between three nodes and to their clients, and of a token.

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
    println!("\n## Three nodes with TLS and a token\n");
    pairs::print_head(["encrypted", "plain"]);
    compare_rates(bench, [start("first", true)?, start("second", false)?]).await
}
