//! The simulated system clock.
//!
//! turmoil controls tokio's clock, but some crates read the system clock: h2 remembers reset
//! streams for one second of it. This module replaces that clock on the simulation's thread. No
//! code there sleeps on it: all timers use tokio's clock.

use std::cell::Cell;
use std::time::Duration;

use nix::libc;

thread_local! {
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Sets this thread's clock to `elapsed` since the start of the simulation.
pub(crate) fn set(elapsed: Duration) {
    NOW.set(Some(elapsed));
}

/// The C library's function of that name, for this program.
///
/// # Safety
/// `to` has room for a time.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, to: *mut libc::timespec) -> libc::c_int {
    if let Some(now) = NOW.get() {
        // SAFETY: the caller's promise.
        unsafe {
            (*to).tv_sec = now.as_secs().cast_signed();
            (*to).tv_nsec = now.subsec_nanos().into();
        }
        return 0;
    }
    // SAFETY: the caller's promise; the arguments are those of the system call.
    let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, to) };
    libc::c_int::try_from(result).unwrap_or(-1)
}
