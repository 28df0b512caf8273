//! Two sides that are measured in turn, so that a host whose speed drifts affects both alike.

use std::time::Duration;

use crate::common::{Result, Runs};
use crate::data::Shape;
use crate::load::{Request, measure};
use crate::server::Server;
use crate::{Bench, table};

/// How many pairs are measured, unless `--rounds` says otherwise.
const PAIRS: usize = 21;
/// How long one side is measured in a pair.
const LOAD_TIME: Duration = Duration::from_secs(1);

/// One row of a table.
pub(crate) struct Row<'a> {
    pub(crate) what: &'a str,
    pub(crate) show: fn(f64) -> String,
}

impl Row<'_> {
    /// Prints a figure that was measured once on each side.
    pub(crate) fn print(&self, [first, second]: [f64; 2]) {
        let (what, show, ratio) = (self.what, self.show, first / second);
        println!(
            "| {what} | {} | {} | {ratio:.2} |",
            show(first),
            show(second)
        );
    }
}

pub(crate) fn print_head([first, second]: [&str; 2]) {
    println!("| | {first} | {second} | ratio |\n|---|---|---|---|");
}

/// Calls `measure` for side 0 and side 1, many times. Prints a row for each of its figures: both
/// medians, and the median and the range of side 0 by side 1, pair by pair.
pub(crate) async fn compare<const N: usize>(
    bench: &Bench,
    rows: [Row<'_>; N],
    measure: impl AsyncFn(usize) -> Result<[f64; N]>,
) -> Result<()> {
    let mut pairs = Vec::new();
    for round in 0..bench.rounds.unwrap_or(if bench.quick { 1 } else { PAIRS }) {
        let mut pair = [[0.0; N]; 2];
        for side in [round % 2, 1 - round % 2] {
            pair[side] = measure(side).await?;
        }
        pairs.push(pair);
    }
    for (n, Row { what, show }) in rows.into_iter().enumerate() {
        let [first, second] =
            [0, 1].map(|side| show(Runs(pairs.iter().map(|it| it[side][n]).collect()).median()));
        let ratios = Runs(pairs.iter().map(|it| it[0][n] / it[1][n]).collect());
        let (ratio, (least, most)) = (ratios.median(), ratios.spread());
        println!("| {what} | {first} | {second} | {ratio:.2} ({least:.2} to {most:.2}) |");
    }
    Ok(())
}

/// Compares the rate and the p99 of requests. Each side has the servers that are asked.
pub(crate) async fn compare_load(
    bench: &Bench,
    what: &str,
    sides: [Vec<&Server>; 2],
    shape: Shape,
    request: Request,
    connections: u64,
) -> Result<()> {
    let sides = sides.map(|servers| (servers, request));
    compare_requests(bench, what, sides, shape, connections).await
}

/// The same, with a kind of request for each side.
pub(crate) async fn compare_requests(
    bench: &Bench,
    what: &str,
    sides: [(Vec<&Server>, Request); 2],
    shape: Shape,
    connections: u64,
) -> Result<()> {
    let rows = [
        Row {
            what,
            show: table::rate,
        },
        Row {
            what: "their p99",
            show: table::time,
        },
    ];
    compare(bench, rows, async |side| {
        let (servers, request) = &sides[side];
        let outcome = measure(servers, shape, *request, connections, LOAD_TIME).await?;
        let outcome = outcome.without_failures(servers[0])?;
        Ok([outcome.rate(), outcome.latencies.percentile(99.0)])
    })
    .await
}
