//! `aspenctl`: sends requests to a cluster, and works on the data directory of a stopped node.

use std::process::ExitCode;

use aspen::internal::ctl::{CtlArguments, run, run_if_keeper};
use aspen::internal::exit;

fn main() -> ExitCode {
    if let Some(code) = run_if_keeper() {
        return code;
    }
    match exit::command_line::<CtlArguments>() {
        Ok(arguments) => run(&arguments),
        Err(exit) => exit.into(),
    }
}
