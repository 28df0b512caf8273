//! `aspenctl` with a closed output, as behind `| head -1`. It used to skip some or all of its work
//! and exit with 0.

use std::process::Command;

use super::retry::run_rolling;
use super::{ctl, printed, ready_cluster, rolling_command, text};
use common::fixture::scratch;
use common::paths::ctl_program;

/// A pipe whose read end is closed.
fn closed_pipe() -> std::io::PipeWriter {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    writer
}

#[test(slow)]
fn closed_output_does_not_stop_a_rolling_restart_and_does_not_confirm_new_cluster() {
    let dir = scratch();
    let request_file = dir.join("asked");
    let mut cluster = ready_cluster();
    let (order, output) = run_rolling(&mut cluster, &request_file, None, |cluster| {
        let mut program = rolling_command(cluster, "rolling-restart", &request_file, &[]);
        program.stdout(closed_pipe()).spawn().unwrap()
    });
    assert_eq!(order.len(), 3, "{}", text(&output));
    assert!(output.status.success(), "{}", text(&output));

    cluster.stop(3);
    let mut new = Command::new(ctl_program());
    let new = new.args(["new-cluster", "--data-dir"]).arg(cluster.data(3));
    let status = new.stderr(closed_pipe()).status().unwrap();
    assert_eq!(status.code(), Some(75));
}

/// Regression: behind `| head -1`, every command ended with 0, whatever it had found.
#[test(slow)]
fn the_exit_code_reports_the_result_even_if_standard_output_is_closed() {
    let cluster = ready_cluster();
    printed(&ctl(&cluster, &[1], &["put", "key", "value"], ""), 0);
    let endpoint = format!("--endpoint=http://{}", cluster.address(1));
    let code = |arguments: &[&str]| {
        let mut program = Command::new(ctl_program());
        let program = program.arg(&endpoint).args(arguments).stdout(closed_pipe());
        program.status().unwrap().code()
    };
    assert_eq!(code(&["list"]), Some(0));
    assert_eq!(code(&["--json", "get", "missing"]), Some(1));
    // A script must not take an incomplete export for a complete one.
    assert_eq!(code(&["export", "-"]), Some(74));
}
