//! `aspenctl`: sends requests to a cluster, and works on the data directory of a stopped node.

use std::process::ExitCode;

use aspen::ctl::{CtlArguments, run};
use aspen::exit;

fn main() -> ExitCode {
    match exit::command_line::<CtlArguments>() {
        Ok(arguments) => run(&arguments),
        Err(exit) => exit.into(),
    }
}
