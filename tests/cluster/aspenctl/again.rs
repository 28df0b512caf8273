//! What is run again until it ends as it should: on a busy machine a node is found wanting for a
//! moment, and the program says so.

use std::path::Path;
use std::process::{Child, Output};
use std::time::{Duration, Instant};

use crate::common::cluster::Cluster;

use super::{printed, serve, text, wait_until_each_may_restart};

/// After this long what shall happen never does.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Asks until the program ends with `code` and says `words`; what it prints then.
#[track_caller]
pub(super) fn until_printed(run: impl Fn() -> Output, code: i32, words: &str) -> String {
    let since = Instant::now();
    loop {
        let output = run();
        let is_so = output.status.code() == Some(code) && text(&output).contains(words);
        if is_so || since.elapsed() > TIMEOUT {
            let told = printed(&output, code);
            assert!(is_so, "no {words:?} in {}", text(&output));
            return told;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Has a program restart the nodes of a cluster that are well, as [`serve`].
pub(super) fn restarted(
    cluster: &mut Cluster,
    asked: &Path,
    backend: Option<&'static str>,
    program: impl Fn(&Cluster) -> Child,
) -> (Vec<u64>, Output) {
    let since = Instant::now();
    loop {
        wait_until_each_may_restart(cluster);
        let program = program(cluster);
        let (order, output) = serve(cluster, asked, backend, program);
        let not_now = order.is_empty() && output.status.code() == Some(69);
        if !not_now || since.elapsed() > TIMEOUT {
            return (order, output);
        }
    }
}

/// Fails unless the program had a leader hand over before it was restarted. Another one may have been
/// elected meanwhile: then the last node was none.
#[track_caller]
pub(super) fn assert_handed_over(told: &str, handed_over: &str) {
    let leaders = told.matches("(leader)\n").count();
    assert_eq!(told.matches(handed_over).count(), leaders, "{told}");
}
