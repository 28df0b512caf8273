//! Everyday operations through each of Aspen's interfaces, beside etcd and its own tools.
//!
//! Both systems run at once and take turns, so that a host whose speed drifts affects both alike. A
//! turn returns the seconds of one operation. It checks its results, outside that time where it can.
//!
//! `etcd`, `etcdctl`, `etcdutl` and `python3` come from `PATH`. Python needs `httptools`, `orjson` and `aetcd`.

mod calls;
mod commands;
mod laps;
mod operations;
mod python;
mod report;
mod stage;

use std::time::Duration;

use tokio::time::timeout;

use self::operations::{Case, Reference, Work};
use self::python::Python;
use self::report::Figures;
use self::stage::Stage;
use crate::Bench;
use crate::common::{Result, Runs, sync_disks};
use crate::load::{Request, measure_after};
use crate::setting::{describe, fdatasync_rate};

/// The warm-up and the measured time of a turn with many connections.
const LOAD_TIMES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
const CONNECTIONS: u64 = 64;
/// Turns a hang into an error.
const TURN_WITHIN: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Aspen,
    Reference,
}

/// Measures the rows that match one of `filters`, or else all rows, and prints the table.
pub(crate) async fn run(bench: &Bench, filters: &[String]) -> Result<()> {
    let operations = operations::all();
    let mut cases = Vec::from_iter(operations.iter().flat_map(|operation| operation.cases()));
    let all = Vec::from_iter(cases.iter().map(Case::to_string)).join("\n");
    cases.retain(|case| filters.is_empty() || filters.iter().any(|words| case.matches(words)));
    cases.retain(|case| !(bench.quick && case.is_large));
    if cases.is_empty() {
        return Err(format!("--rows matches none of these:\n{all}").into());
    }
    // Cases with the same data share their servers.
    cases.sort_by_key(Case::store);

    let bench = &bench.within("everyday")?;
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    let setting = describe(&bench.programs, &bench.dir, &disk)?;
    let (mut python, mut results) = (Python::new(&bench.dir), Vec::new());
    let mut running: Option<Stage> = None;
    for case in cases {
        let mut figures = Figures::of(case);
        for round in 0..bench.rounds() {
            let stage = match running.take().filter(|stage| stage.serves(case.store())) {
                Some(stage) => stage,
                None => Stage::start(bench, case.store()).await?,
            };
            let mut sides = [Side::Aspen, Side::Reference];
            sides.rotate_left(round % 2);
            for side in sides {
                sync_disks();
                let entries_before = stage.log_entries().await?;
                let seconds = timeout(TURN_WITHIN, turn(bench, &stage, &mut python, case, side));
                let seconds = seconds.await.unwrap_or_else(|hang| Err(hang.into()));
                let seconds = seconds
                    .map_err(|error| stage.server(side).with_output(format!("{case}: {error}")))?;
                figures.add(side, seconds, stage.log_entries().await? - entries_before);
            }
            running = Some(stage);
        }
        eprintln!("{figures}");
        results.push(figures);
    }
    drop(running);
    println!("\n## Everyday operations\n");
    println!("Medians of {} rounds. {setting}\n", bench.rounds());
    report::print(&operations, &results);
    Ok(std::fs::remove_dir_all(&bench.dir)?)
}

async fn turn(
    bench: &Bench,
    stage: &Stage,
    python: &mut Python,
    case: Case<'_>,
    side: Side,
) -> Result<f64> {
    let server = stage.server(side);
    match case.operation.work {
        Work::Http(call) => calls::over_http(server, call, case.amount).await,
        Work::Rust(call) => calls::through_library(server, call, case.amount).await,
        Work::RustList => calls::list(server, case.shape()).await,
        Work::Python(call) => python.time(server, call, case.amount).await,
        Work::Command(task) => commands::time(bench, server, task, case).await,
        Work::Load(request, reference) => {
            let (server, request) = match (side, reference) {
                (Side::Reference, Reference::PlainPuts) => {
                    (stage.server(Side::Aspen), Request::Put)
                }
                _ => (server, request),
            };
            let outcome =
                measure_after(&[server], case.shape(), request, CONNECTIONS, LOAD_TIMES).await?;
            Ok(outcome.without_failures(server)?.rate().recip())
        }
    }
}
