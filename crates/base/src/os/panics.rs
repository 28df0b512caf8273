//! What a panic does. [`contained`] turns it into an error, for libraries that panic on a corrupt file.
//! Otherwise it ends only its own thread or task. But a broken invariant of durability or order ends the
//! process, wherever it is found: see `assert_invariant`.

use std::cell::Cell;
use std::ffi::OsString;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Once};

use super::exit::Exit;
use super::threads;

/// Set once an invariant is broken.
static IS_ENDING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this thread is inside a call of `contained`.
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Passes each panic outside [`contained`] to `report`, instead of printing it on standard error.
pub(crate) fn report_with(report: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static) {
    set_hook(Box::new(move |info| {
        if !CONTAINED.get() {
            report(info);
        }
    }));
}

/// Runs `work`, and returns the panic message if it panicked. Nothing is printed on standard error,
/// because the caller reports the failure better. The caller must not trust any state that `work`
/// left half-done.
///
/// # Errors
/// When `work` panicked.
pub fn contained<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| report_with(take_hook()));
    let was_contained = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(was_contained);
    result.map_err(|panic| {
        let reason = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied());
        reason.unwrap_or("no reason given").to_owned()
    })
}

/// Ends the process with [`Exit::Software`] unless the invariant `what` holds, in release builds too.
///
/// No `catch_unwind`, task or thread can contain that, and no destructor runs, so nothing is flushed or
/// answered on the way out. While the failure is logged, other threads stop at their next assertion. Each
/// write to the Raft log or the state machine has one before it, and one before its response.
#[inline]
#[track_caller]
pub fn assert_invariant(holds: bool, what: &str) {
    if !holds || is_broken_by_a_test(what) {
        end_process(what);
    }
    while is_ending() {
        std::thread::park();
    }
}

/// Whether an invariant is broken. The process then ends as soon as the panic is reported.
pub(crate) fn is_ending() -> bool {
    IS_ENDING.load(Ordering::Relaxed)
}

#[cold]
#[track_caller]
fn end_process(what: &str) -> ! {
    // This crate's unit tests share their process. Those of the others show the message with `--nocapture`.
    let _end = (!cfg!(test)).then(|| {
        IS_ENDING.store(true, Ordering::Relaxed);
        // This is the first thing that the panic drops.
        DropGuard::new((), |()| threads::end_process(Exit::Software))
    });
    CONTAINED.set(false);
    panic!("an invariant is broken: {what}");
}

/// In a debug build, an invariant counts as broken while the file `ASPEN_TEST_BREAK_FILE` holds its text.
#[allow(clippy::disallowed_methods)] // a test's own file
fn is_broken_by_a_test(what: &str) -> bool {
    static FILE: LazyLock<Option<OsString>> =
        LazyLock::new(|| std::env::var_os("ASPEN_TEST_BREAK_FILE"));
    let names_it = |file| std::fs::read_to_string(file).is_ok_and(|text| text == what);
    cfg!(debug_assertions) && FILE.as_ref().is_some_and(names_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_returned_as_its_message() {
        assert_eq!(contained(|| 5), Ok(5));
        let reason = |result: Result<(), String>| result.err();
        assert_eq!(
            reason(contained(|| panic!("text"))).as_deref(),
            Some("text")
        );
        let formatted = reason(contained(|| panic!("page {}", 7)));
        assert_eq!(formatted.as_deref(), Some("page 7"));
        let inner = contained(|| reason(contained(|| panic!("inner"))));
        assert_eq!(inner, Ok(Some("inner".to_owned())));
    }
}
