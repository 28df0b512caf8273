//! Two sides that are measured in turn, so that a host whose speed drifts affects both alike.

use crate::Bench;
use crate::common::{Result, Runs};

/// How many pairs are measured, unless `--rounds` says otherwise: of about a second, and of longer.
pub(crate) const SHORT: usize = 21;
pub(crate) const LONG: usize = 5;

/// Calls `measure` for side 0 and side 1, `rounds` times by default. Prints a row for each of its
/// figures: both medians, and the median and the range of side 0 by side 1, pair by pair.
pub(crate) async fn compare<const N: usize>(
    bench: &Bench,
    rounds: usize,
    rows: [&str; N],
    show: fn(f64) -> String,
    measure: impl AsyncFn(usize) -> Result<[f64; N]>,
) -> Result<()> {
    let mut pairs = Vec::new();
    for round in 0..bench.rounds.unwrap_or(if bench.quick { 1 } else { rounds }) {
        let mut pair = [[0.0; N]; 2];
        for side in [round % 2, 1 - round % 2] {
            pair[side] = measure(side).await?;
        }
        pairs.push(pair);
    }
    for (n, what) in rows.into_iter().enumerate() {
        let [first, second] =
            [0, 1].map(|side| show(Runs(pairs.iter().map(|it| it[side][n]).collect()).median()));
        let ratios = Runs(pairs.iter().map(|it| it[0][n] / it[1][n]).collect());
        let (ratio, (least, most)) = (ratios.median(), ratios.spread());
        println!("| {what} | {first} | {second} | {ratio:.2} ({least:.2} to {most:.2}) |");
    }
    Ok(())
}
