//! `aspen-node`: one node of an Aspen cluster, run by systemd.

use std::process::ExitCode;

use aspen::exit;
use aspen::service::{self, NodeArguments, run};
use nix::sys::prctl;

/// Requests allocate in one thread and free in another all the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // This comes first: a signal may arrive at any time, and would end the process.
    service::hold_signals();
    // The allocator spreads small objects over a large address range. Each huge page there would be
    // resident for a few kilobytes of data: 20 MB more when idle. A failure of this call costs only
    // performance.
    let _ = prctl::set_thp_disable(true);
    match exit::command_line::<NodeArguments>() {
        Ok(arguments) => run(&arguments).into(),
        Err(exit) => exit.into(),
    }
}
