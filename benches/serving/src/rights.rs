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
const LOAD_TIME: Duration = Duration::from_millis(500);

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
    let mut servers = Vec::new();
    for (side, variables) in sides.iter().enumerate() {
        let mut wrapping = Wrapping::default();
        wrapping.prefix.push("env".into());
        wrapping.prefix.extend(variables.iter().map(Into::into));
        let dir = bench.empty_dir(&format!("rights-{side}"))?;
        let server = Server::start_wrapped(&bench.programs, Peer::Sqlite, &dir, &wrapping)?;
        fill(&server, SHAPE).await?;
        servers.push(server);
    }
    let rates = async |side: usize| {
        let all = [&servers[side]];
        let load = |request| measure(&all, &all, SHAPE, request, 64, LOAD_TIME);
        let rates = [
            load(Request::Get).await?.rate(),
            load(Request::Put).await?.rate(),
        ];
        Ok(rates)
    };
    pairs::compare(
        bench,
        pairs::SHORT,
        ["gets a second", "puts a second"],
        table::rate,
        rates,
    )
    .await?;
    *AUTHORIZATION.write()? = None;
    servers.into_iter().try_for_each(Server::stop)
}
