//! `aspen-node`: one node of an Aspen cluster, run by systemd.

use std::process::ExitCode;

use aspen::internal::exit;
use aspen::internal::service::{self, NodeArguments, run};
use nix::sys::prctl;

/// Requests allocate in one thread and free in another all the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // This comes first: SIGHUP, SIGUSR1 or SIGUSR2 would end the process until they are blocked.
    service::hold_signals();
    // Turn off transparent huge pages. The allocator spreads small objects over a large address
    // range, so a few kilobytes of data would keep a whole huge page resident: 20 MB more when
    // idle. If the call fails, the node only uses more memory.
    let _ = prctl::set_thp_disable(true);
    match exit::command_line::<NodeArguments>() {
        Ok(arguments) => run(&arguments).into(),
        Err(exit) => exit.into(),
    }
}
