//! Nobody reads what it prints, as behind `| head -1`. It did nothing then, or half, and ended well.

use std::process::Command;

use super::again::restarted;
use super::{PROGRAM, ctl, printed, ready_cluster, rolling, text};
use crate::common::fixture::scratch;

/// An output whose reader has gone.
fn unread() -> std::io::PipeWriter {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    writer
}

#[test]
fn all_nodes_are_restarted_and_a_question_that_nobody_reads_is_not_answered_with_yes() {
    let dir = scratch();
    let asked = dir.join("asked");
    let mut cluster = ready_cluster();
    let (order, output) = restarted(&mut cluster, &asked, None, |cluster| {
        let mut program = rolling(cluster, "rolling-restart", &asked, &[]);
        program.stdout(unread()).spawn().unwrap()
    });
    assert_eq!(order.len(), 3, "{}", text(&output));
    assert!(output.status.success(), "{}", text(&output));

    cluster.stop(3);
    let mut new = Command::new(PROGRAM);
    let new = new.args(["new-cluster", "--data-dir"]).arg(cluster.data(3));
    let status = new.stderr(unread()).status().unwrap();
    assert_eq!(status.code(), Some(75));
}

/// Regression: behind `| head -1`, every command ended with 0, whatever it had found.
#[test]
fn the_exit_code_tells_the_result_though_nobody_reads_the_output() {
    let cluster = ready_cluster();
    printed(&ctl(&cluster, &[1], &["put", "key", "value"], ""), 0);
    let endpoint = format!("--endpoint=http://{}", cluster.address(1));
    let code = |arguments: &[&str]| {
        let mut program = Command::new(PROGRAM);
        let program = program.arg(&endpoint).args(arguments).stdout(unread());
        program.status().unwrap().code()
    };
    assert_eq!(code(&["list"]), Some(0));
    assert_eq!(code(&["--json", "get", "missing"]), Some(1));
}
