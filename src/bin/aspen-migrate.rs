//! `aspen-migrate`: converts a state machine between redb and SQLite, offline.
//! Its command line and its work are in `crates/migration/src/migration/cli/mod.rs`.

use std::process::ExitCode;

use aspen::internal::cli::{MigrateArguments, run, stop_on_signals};
use aspen::internal::exit;

fn main() -> ExitCode {
    match exit::command_line::<MigrateArguments>() {
        Ok(arguments) => run(&arguments, stop_on_signals()).into(),
        Err(exit) => exit.into(),
    }
}
