//! SIGBUS: a page of a mapped file cannot be had. `wait_for_page` waits for it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_void};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use signal_hook::consts::SIGTERM;

use crate::exit::Exit;

/// Has a thread that writes to a mapped file wait until there is room.
pub(super) fn handle_sigbus() {
    // The handler must not be the one to make it.
    LazyLock::force(&TERMINATED);
    let handler = SigHandler::SigAction(wait_for_page);
    let action = SigAction::new(handler, SaFlags::SA_ONSTACK, SigSet::empty());
    // SAFETY: the handler makes system calls only, and leaves `errno` as it was.
    let _ = unsafe { sigaction(Signal::SIGBUS, &action) };
}

/// Has SIGTERM end what waits for room in a mapped file, ten seconds later. Called by whoever
/// handles that signal: from now on it does not end the process by itself.
pub fn end_waits_on_sigterm() {
    // Without it, SIGKILL ends the wait.
    let _ = signal_hook::flag::register(SIGTERM, Arc::clone(&TERMINATED));
}

/// What waits for room in a mapped file, if anything does.
#[must_use]
pub fn waits_for_room() -> Option<String> {
    (WAITING.load(Ordering::Relaxed) > 0).then(|| {
        "the disk or its quota is full: a write to a mapped file waits for space; free some (df -h, \
         btrfs qgroup show)"
            .to_owned()
    })
}

/// Threads that wait in [`wait_for_page`].
static WAITING: AtomicU32 = AtomicU32::new(0);
/// Whether SIGTERM has come.
static TERMINATED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// Bytes of a page, or a part of one where the machine's are larger.
const SMALLEST_PAGE: usize = 4096;

/// Handles SIGBUS: a page of a mapped file cannot be had.
///
/// SQLite's readers and writers, those of other programs too, share the index of the write-ahead
/// log as a mapped file. A file system that writes each page to a new place, such as btrfs, may
/// need room whenever a page of it is written again, long after the file got its length. There
/// is no operation that could fail: the thread tries again until there is room, and nothing else
/// waits for it but what has to. Once the process is told to end, it has ten more seconds.
///
/// A page that cannot even be read is another matter: the file was cut short, or the disk fails.
extern "C" fn wait_for_page(_: c_int, about: *mut libc::siginfo_t, _: *mut c_void) {
    static PAUSE: libc::timespec = libc::timespec {
        tv_sec: 0,
        tv_nsec: 200_000_000,
    };
    const PAUSES_AFTER_TERM: u32 = 50;
    let errno = Errno::last_raw();
    // SAFETY: the kernel hands over a valid `siginfo_t`, which has an address for this signal.
    let address = unsafe { (*about).si_addr() } as usize;
    let page = (address & !(SMALLEST_PAGE - 1)) as *mut c_void;
    // SAFETY: `madvise` with the two that are asked for has pages loaded, and changes none.
    let can = |advice| unsafe { libc::madvise(page, SMALLEST_PAGE, advice) == 0 };
    let (mut reported, mut after_term) = (false, 0);
    while !can(libc::MADV_POPULATE_WRITE) {
        after_term += u32::from(TERMINATED.load(Ordering::Relaxed));
        if !can(libc::MADV_POPULATE_READ) || after_term > PAUSES_AFTER_TERM {
            say(
                b"Error: a page of a mapped file cannot be had: its disk or quota is full, the \
                file was cut short, or the disk fails; see df -h and dmesg, then start again\n",
            );
            // SAFETY: ends the process, and runs nothing of ours.
            unsafe { libc::_exit(Exit::Io.code().into()) };
        }
        if !reported {
            say(
                b"The disk or its quota is full: a write to a mapped file waits for space; \
                free some (df -h, btrfs qgroup show)\n",
            );
            WAITING.fetch_add(1, Ordering::Relaxed);
        }
        reported = true;
        // SAFETY: reads the pause only.
        unsafe { libc::nanosleep(&raw const PAUSE, std::ptr::null_mut()) };
    }
    WAITING.fetch_sub(u32::from(reported), Ordering::Relaxed);
    Errno::set_raw(errno);
}

/// Writes to standard error, from a signal handler.
fn say(text: &[u8]) {
    // SAFETY: the buffer outlives the call.
    let _ = unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
}
