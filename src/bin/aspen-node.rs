//! `aspen-node`: one node of an Aspen cluster, run by systemd.

use std::process::ExitCode;

use aspen::internal::exit;
use aspen::internal::service::{self, NodeArguments, run};

/// Requests allocate in one thread and free in another all the time.
///
/// Its feature `no_thp` turns transparent huge pages off. With them, a few kilobytes of data keep a whole
/// huge page resident, and the allocator returns free memory only in pieces of 2 MiB.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // This comes first: SIGHUP, SIGUSR1 or SIGUSR2 would end the process until they are blocked.
    service::hold_signals();
    match exit::command_line::<NodeArguments>() {
        Ok(arguments) => run(&arguments).into(),
        Err(exit) => exit.into(),
    }
}
