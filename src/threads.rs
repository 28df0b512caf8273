//! All threads of Aspen's own are started here. If one cannot be had, the error says what to do.
//! The standard library's `spawn` would panic, and whoever waits for that thread would wait for
//! ever.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};
use std::time::Duration;

use crate::exit::Exit;

/// How long work that was told to stop may take to end by itself: what users
/// are promised is 2 s.
pub const STOP_WITHIN: Duration = Duration::from_millis(1_800);

/// A thread cannot be had.
#[derive(Debug, thiserror::Error)]
#[error(
    "no thread can be had ({name}): this user, service or machine has as many as it may; \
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

/// Starts a thread that may outlive its caller. Its name has 15 bytes at most.
///
/// # Errors
/// When the system has no thread to give.
pub fn start<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, NoThread> {
    let thread = Builder::new().name(name.to_owned()).spawn(work);
    thread.map_err(|source| NoThread { name, source })
}

/// Starts a thread that ends before `scope` does. A scope waits for all of its
/// threads: whatever one of them waits for must come even if the caller fails or
/// panics, for which there is [`SetOnDrop`].
///
/// # Errors
/// When the system has no thread to give.
pub fn start_in<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, NoThread> {
    let thread = Builder::new()
        .name(name.to_owned())
        .spawn_scoped(scope, work);
    thread.map_err(|source| NoThread { name, source })
}

/// Fails unless `count` more threads can be had now. tokio does not report when it gets none: its
/// work then waits for ever.
///
/// # Errors
/// When the system has fewer to give.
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
/// unless `goes_on` was set meanwhile. Only for work that may be killed at any
/// moment.
pub fn end_process_unless(goes_on: &AtomicBool, exit: Exit) {
    std::thread::sleep(stop_within());
    if !goes_on.load(Ordering::Relaxed) {
        std::process::exit(exit.code().into());
    }
}

/// [`STOP_WITHIN`], or what a test sets in its place (`ASPEN_TEST_STOP_WITHIN_MS`): what it looks
/// for is how work ends by itself, however busy the machine is.
fn stop_within() -> Duration {
    #[cfg(debug_assertions)]
    if let Some(limit) = std::env::var("ASPEN_TEST_STOP_WITHIN_MS")
        .ok()
        .and_then(|limit| limit.parse().ok())
    {
        return Duration::from_millis(limit);
    }
    STOP_WITHIN
}

/// Ends the process at once, without the exit handlers, which another thread may block. Messages
/// must have been flushed before.
pub fn end_process(exit: Exit) -> ! {
    // SAFETY: it takes a number, and does not return.
    unsafe { nix::libc::_exit(exit.code().into()) }
}

/// Sets a flag once it is dropped, which a panic does too.
#[derive(Debug)]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_cannot_be_had_is_told_with_what_to_do() {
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
    fn whoever_watches_a_flag_hears_of_a_panic() {
        let over = AtomicBool::new(false);
        let reason: Result<(), _> = crate::panics::contained(|| {
            let _over = SetOnDrop(&over);
            panic!("for the test")
        });
        assert_eq!(reason, Err("for the test".to_owned()));
        assert!(over.load(Ordering::Acquire));
    }
}
