//! `aspenctl`: asks the nodes of a cluster, and works on the directory of a stopped one.

use std::process::ExitCode;

use aspen::ctl::{Arguments, run};
use aspen::exit;

fn main() -> ExitCode {
    match exit::command_line::<Arguments>() {
        Ok(arguments) => run(&arguments),
        Err(exit) => exit.into(),
    }
}
