//! Handles SIGBUS, which the kernel sends when it cannot provide a page of a mapped file. If the
//! cause is a full disk, the thread waits for space and the process keeps running.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_void};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use signal_hook::consts::SIGTERM;

use crate::os::exit::Exit;

/// Installs the handler that makes a thread that writes to a mapped file wait for space.
pub(super) fn handle_sigbus() {
    // The signal handler must not be the one that initializes this static.
    LazyLock::force(&TERMINATED);
    let handler = SigHandler::SigAction(wait_for_page);
    let action = SigAction::new(handler, SaFlags::SA_ONSTACK, SigSet::empty());
    // SAFETY: the handler makes system calls only, and leaves `errno` as it was.
    let _ = unsafe { sigaction(Signal::SIGBUS, &action) };
}

/// After SIGTERM, a thread waits at most ten seconds for space in a mapped file, and then ends the
/// process. The caller must handle SIGTERM itself: after this call, the signal no longer ends the
/// process by default.
pub fn end_waits_on_sigterm() {
    // If the registration fails, SIGKILL ends the wait.
    let _ = signal_hook::flag::register(SIGTERM, Arc::clone(&TERMINATED));
}

/// A status message, if a write to a mapped file is waiting for space.
#[must_use]
pub fn waiting_for_space() -> Option<String> {
    (WAITING.load(Ordering::Relaxed) > 0).then(|| {
        "the disk or its quota is full: a write to a mapped file waits for space; free some (df -h, \
         btrfs qgroup show)"
            .to_owned()
    })
}

/// The number of threads that wait in [`wait_for_page`].
static WAITING: AtomicU32 = AtomicU32::new(0);
/// Whether SIGTERM has come.
static TERMINATED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// The smallest page size of Linux, in bytes. Some machines have larger pages.
const SMALLEST_PAGE: usize = 4096;

/// Handles SIGBUS: a page of a mapped file is unavailable.
///
/// SQLite's readers and writers, including those of other programs, share the index of the
/// write-ahead log as a mapped file. A copy-on-write file system, such as btrfs, may need space
/// whenever a page of that file is rewritten, long after the file got its length. No operation can
/// return this error. So the thread retries until there is space, and only work that depends on
/// this thread waits with it. After SIGTERM, the thread retries for ten more seconds, and then the
/// process exits.
///
/// If the page cannot even be read, the process exits at once: the file was truncated, or the disk
/// fails.
extern "C" fn wait_for_page(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    static PAUSE: libc::timespec = libc::timespec {
        tv_sec: 0,
        tv_nsec: 200_000_000,
    };
    const PAUSES_AFTER_TERM: u32 = 50;
    let errno = Errno::last_raw();
    // SAFETY: the kernel hands over a valid `siginfo_t`, which has an address for this signal.
    let address = unsafe { (*info).si_addr() } as usize;
    let page = (address & !(SMALLEST_PAGE - 1)) as *mut c_void;
    // SAFETY: with the two advice values used here, `madvise` only loads pages and changes none.
    let populate = |advice| unsafe { libc::madvise(page, SMALLEST_PAGE, advice) == 0 };
    let (mut reported, mut after_term) = (false, 0);
    while !populate(libc::MADV_POPULATE_WRITE) {
        after_term += u32::from(TERMINATED.load(Ordering::Relaxed));
        if !populate(libc::MADV_POPULATE_READ) || after_term > PAUSES_AFTER_TERM {
            write_stderr(
                b"Error: a page of a mapped file cannot be loaded: its disk or quota is full, the \
                file was truncated, or the disk fails; see df -h and dmesg, then start again\n",
            );
            // SAFETY: ends the process, and runs nothing of ours.
            unsafe { libc::_exit(Exit::Io.code().into()) };
        }
        if !reported {
            write_stderr(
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
fn write_stderr(text: &[u8]) {
    // SAFETY: the buffer outlives the call.
    let _ = unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
}
