//! Turns panics into errors, for libraries that panic on a corrupt file.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    /// Whether this thread is inside a call of `contained`.
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Passes each panic outside [`contained`] to `report`, instead of printing it on standard error.
pub fn report_with(report: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static) {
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
