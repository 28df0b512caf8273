//! All of Aspen's own threads are started here. If a thread cannot be started, the error says what
//! to do. The standard library's `spawn` would panic, and code that waits for that thread would
//! wait forever.
//!
//! The kernel delivers a signal to any one thread that does not block it. If that thread is waiting
//! for a disk, the signal waits too. So all threads block the signals that Aspen handles, except
//! the thread that [`start_for_signals`] starts.

use std::io;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};
use std::time::Duration;

use nix::libc;
use nix::sys::signal::{SigSet, Signal};

use super::exit::Exit;
use super::throttle::Throttle;

/// How long work may take to end by itself after a stop request. The documentation promises an exit
/// within 2 s, and this leaves 200 ms for the exit itself.
pub(crate) const STOP_WITHIN: Duration = Duration::from_millis(1_800);

/// A thread cannot be started.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot start a thread ({name}): this user, service or machine has reached its thread limit; \
     raise `ulimit -u`, or TasksMax= of the service, or end other processes of this user"
)]
pub struct NoThread {
    name: &'static str,
    source: io::Error,
}

impl From<NoThread> for io::Error {
    fn from(error: NoThread) -> Self {
        Self::new(error.source.kind(), error)
    }
}

/// Starts a thread that may outlive its caller. The kernel keeps only 15 bytes of `name`.
///
/// # Errors
/// When the system cannot start a thread.
pub fn start<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, NoThread> {
    let thread = Builder::new()
        .name(name.to_owned())
        .spawn(|| without_signals(work));
    thread.map_err(|source| NoThread { name, source })
}

/// Starts the one thread that receives SIGTERM, SIGINT and SIGHUP. The caller blocks them from now
/// on, and so do the threads and programs that it starts. `work` must not return before the process
/// has begun to end.
///
/// # Errors
/// When the system cannot start a thread.
pub fn start_for_signals(
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> Result<(), NoThread> {
    start(name, || {
        let _ = handled_signals().thread_unblock();
        work();
    })?;
    without_signals(|| Ok(()))
}

/// A program inherits the blocked signals of the thread that starts it, and would then survive Ctrl-C. Only
/// for a process that does not call [`start_for_signals`].
pub fn unblock_signals() {
    let _ = handled_signals().thread_unblock();
}

/// Whether the process was started to ignore `signal`, as by `nohup`. A handler would end that, also for
/// the programs that the process starts.
pub fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: all zeroes are a valid `sigaction`. Without a new action, the call only fills it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

fn handled_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP])
}

/// Blocks the handled signals on this thread permanently, then does `work`.
fn without_signals<T>(work: impl FnOnce() -> T) -> T {
    // This fails only for invalid arguments.
    let _ = handled_signals().thread_block();
    work()
}

/// Starts a thread that ends before `scope` does. A scope waits for all of its threads. So if the
/// thread waits for a flag from the caller, the flag must be set even if the caller fails or
/// panics: use [`set_on_drop`] for that.
///
/// # Errors
/// When the system cannot start a thread.
pub fn start_in<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, NoThread> {
    let throttle = Throttle::current();
    let thread = Builder::new()
        .name(name.to_owned())
        .spawn_scoped(scope, || {
            throttle.into_iter().for_each(Throttle::adopt);
            without_signals(work)
        });
    thread.map_err(|source| NoThread { name, source })
}

/// Fails unless `count` more threads can be started now. tokio does not report when it cannot start
/// a thread: its work then waits forever.
///
/// # Errors
/// When the system cannot start that many threads.
pub fn require(count: usize) -> Result<(), NoThread> {
    std::thread::scope(|scope| {
        let started: Vec<_> = (0..count)
            .map(|_| start_in(scope, "try", std::thread::park))
            .collect();
        for thread in started.iter().flatten() {
            thread.thread().unpark();
        }
        started.into_iter().try_for_each(|thread| thread.map(drop))
    })
}

/// Gives the process [`STOP_WITHIN`] to end by itself, then ends it with `exit`,
/// unless `keep_running` was set meanwhile. Only for work that may be killed at any
/// moment.
pub fn end_process_unless(keep_running: &AtomicBool, exit: Exit) {
    std::thread::sleep(stop_within());
    if !keep_running.load(Ordering::Relaxed) {
        std::process::exit(exit.code().into());
    }
}

/// [`STOP_WITHIN`], unless a test overrides it with `ASPEN_TEST_STOP_WITHIN_MS`. The override lets
/// a test check how work ends by itself, even on a busy machine.
pub fn stop_within() -> Duration {
    #[cfg(debug_assertions)]
    if let Some(limit) = std::env::var("ASPEN_TEST_STOP_WITHIN_MS")
        .ok()
        .and_then(|limit| limit.parse().ok())
    {
        return Duration::from_millis(limit);
    }
    STOP_WITHIN
}

/// Ends the process at once. It skips the exit handlers, because they could wait for a thread that
/// hangs. The caller must flush its messages first.
pub fn end_process(exit: Exit) -> ! {
    // SAFETY: `_exit` takes only a number, and does not return.
    unsafe { libc::_exit(exit.code().into()) }
}

/// Sets a flag when it is dropped, also during a panic.
pub fn set_on_drop(flag: &AtomicBool) -> DropGuard<(), impl FnOnce(())> {
    DropGuard::new((), |()| flag.store(true, Ordering::Release))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_failed_thread_start_says_what_to_do() {
        let error = NoThread {
            name: "copy",
            source: io::ErrorKind::WouldBlock.into(),
        };
        let error = io::Error::from(error);
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let message = error.to_string();
        assert!(
            message.contains("ulimit -u") && message.contains("TasksMax="),
            "{message}"
        );
    }

    #[test]
    fn set_on_drop_sets_its_flag_during_a_panic() {
        let flag = AtomicBool::new(false);
        let reason: Result<(), _> = crate::os::panics::contained(|| {
            let _guard = set_on_drop(&flag);
            panic!("for the test")
        });
        assert_eq!(reason, Err("for the test".to_owned()));
        assert!(flag.load(Ordering::Acquire));
    }
}
