//! `aspen-node`: one node of an Aspen cluster, run by systemd.

use std::process::ExitCode;

use aspen::exit;
use aspen::service::{self, Arguments, run};
use nix::sys::prctl;

/// Requests allocate in one thread and free in another all the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Before anything else: a signal may come at any time, and would end the process.
    service::hold_signals();
    // The allocator spreads small things over a large range, of which each huge page would be
    // filled for a few kilobytes: 20 MB more when idle. What goes on without this is slower, not wrong.
    let _ = prctl::set_thp_disable(true);
    match exit::command_line::<Arguments>() {
        Ok(arguments) => run(&arguments).into(),
        Err(exit) => exit.into(),
    }
}
