//! Retries of `aspenctl`. On a busy machine a node can be unhealthy for a moment, and the command
//! then fails.

use std::path::Path;
use std::process::{Child, Output};
use std::time::{Duration, Instant};

use common::cluster::Cluster;

use super::{printed, serve_restarts, text, wait_until_each_may_restart};

/// How long to retry before the test fails.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats `run` until it exits with `code` and prints `words`. Returns its standard output.
#[track_caller]
pub(super) fn until_printed(run: impl Fn() -> Output, code: i32, words: &str) -> String {
    let since = Instant::now();
    loop {
        let output = run();
        let is_expected = output.status.code() == Some(code) && text(&output).contains(words);
        if is_expected || since.elapsed() > TIMEOUT {
            let report = printed(&output, code);
            assert!(is_expected, "no {words:?} in {}", text(&output));
            return report;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Like [`serve_restarts`], but waits until every node is safe to restart, and retries if the program
/// refuses to begin.
pub(super) fn run_rolling(
    cluster: &mut Cluster,
    request_file: &Path,
    backend: Option<&'static str>,
    program: impl Fn(&Cluster) -> Child,
) -> (Vec<u64>, Output) {
    let since = Instant::now();
    loop {
        wait_until_each_may_restart(cluster);
        let program = program(cluster);
        let (order, output) = serve_restarts(cluster, request_file, backend, program);
        let refused_to_begin = order.is_empty() && output.status.code() == Some(69);
        if !refused_to_begin || since.elapsed() > TIMEOUT {
            return (order, output);
        }
    }
}

/// Asserts one handover for each node that the program restarted as the leader. There may be none,
/// if another leader was elected meanwhile.
#[track_caller]
pub(super) fn assert_handed_over(report: &str, handed_over: &str) {
    let leaders = report.matches("(leader)\n").count();
    assert_eq!(report.matches(handed_over).count(), leaders, "{report}");
}
