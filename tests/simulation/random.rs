//! Deterministic randomness.
//!
//! The standard library, tokio and other crates seed their generators with `getrandom`. This module
//! replaces that function: on the simulation's thread, it returns numbers that follow from the
//! seed. Other threads, which only checkpoint, get real random numbers. They do not affect the run.

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

thread_local! {
    static RNG: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Makes all randomness of this thread follow from `seed`. Call it before the thread uses any.
pub(crate) fn set_seed(seed: u64) {
    RNG.set(Some(StdRng::seed_from_u64(seed)));
}

/// The C library's function of that name, for this program.
///
/// # Safety
/// `to` has room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(to: *mut u8, length: usize, flags: u32) -> isize {
    let is_drawn = RNG.with_borrow_mut(|rng| {
        rng.as_mut().is_some_and(|rng| {
            // SAFETY: the caller's promise.
            rng.fill_bytes(unsafe { std::slice::from_raw_parts_mut(to, length) });
            true
        })
    });
    if is_drawn {
        return isize::try_from(length).unwrap_or(isize::MAX);
    }
    // SAFETY: the caller's promise; the arguments are those of the system call.
    let drawn = unsafe { nix::libc::syscall(nix::libc::SYS_getrandom, to, length, flags) };
    isize::try_from(drawn).unwrap_or(-1)
}
