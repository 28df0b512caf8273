//! Gets and puts on a node with 100 clients, beside one with a single token.

use std::time::Duration;

use crate::client::aspen::AUTHORIZATION;
use crate::common::Result;
use crate::data::Shape;
use crate::load::{Request, fill, measure};
use crate::server::{Peer, Server, Wrapping};
use crate::{Bench, pairs, table};

const SHAPE: Shape = Shape {
    keys: 10_000,
    value_bytes: 100,
};
const HEADER: &str = "Bearer 0123456789abcdef0123456789abcdef0123456789abcdef";
const LOAD_TIME: Duration = Duration::from_secs(2);

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let token = HEADER.trim_start_matches("Bearer ");
    let clients = (0..100).flat_map(|n| {
        let token = if n == 99 {
            token.to_owned()
        } else {
            format!("{n:048}")
        };
        [format!("TOKEN={token}"), format!("WRITE=['{n}/', 'key-']")]
            .map(|setting| format!("ASPEN_HTTP__CLIENTS__C{n}__{setting}"))
    });
    let sides = [
        Vec::from_iter(clients),
        vec![format!("ASPEN_HTTP__TOKEN={token}")],
    ];
    println!("\n## Clients with rights\n");
    println!("| | 100 clients | one token | ratio |\n|---|---|---|---|");
    *AUTHORIZATION.write()? = Some(HEADER);
    let rates = async |side: usize| {
        let mut wrapping = Wrapping::default();
        wrapping.prefix.push("env".into());
        wrapping.prefix.extend(sides[side].iter().map(Into::into));
        let dir = bench.empty_dir("rights")?;
        let server = Server::start_wrapped(&bench.programs, Peer::Sqlite, &dir, &wrapping)?;
        fill(&server, SHAPE).await?;
        let all = [&server];
        let load = |request| measure(&all, &all, SHAPE, request, 64, LOAD_TIME);
        let rates = [
            load(Request::Get).await?.rate(),
            load(Request::Put).await?.rate(),
        ];
        server.stop().map(|()| rates)
    };
    pairs::compare(
        bench,
        ["gets a second", "puts a second"],
        table::rate,
        rates,
    )
    .await?;
    *AUTHORIZATION.write()? = None;
    Ok(())
}
