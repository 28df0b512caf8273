//! Progress bars, shown on standard error if that is a terminal.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use aspen_migration::migration::progress::{MigrationEvent, Observer, Phase};

const BYTES_TEMPLATE: &str = "{bar:40} {bytes} of {total_bytes}, {eta} left";
const STEPS_TEMPLATE: &str = "{msg:7} {bar:40} {percent} %, {eta} left";
const KEYS_TEMPLATE: &str = "{human_pos} keys, {elapsed}";

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// A progress bar for `length` bytes; the length may be unknown.
pub(super) fn bytes(length: Option<u64>) -> ProgressBar {
    let bar = length.map_or_else(ProgressBar::no_length, ProgressBar::new);
    styled(bar, BYTES_TEMPLATE)
}

/// A progress bar from 0 to 100, with a message. It disappears when it is dropped.
pub(super) fn percent() -> ProgressBar {
    styled(ProgressBar::new(100), "{bar:20} {wide_msg}").with_finish(ProgressFinish::AndClear)
}

/// A counter for an unknown number of keys.
pub(super) fn keys() -> ProgressBar {
    styled(ProgressBar::no_length(), KEYS_TEMPLATE)
}

/// Shows the progress of copying a state machine. The bar starts again for each [`Phase`].
pub(super) struct Steps(ProgressBar);

impl Steps {
    pub(super) fn new() -> Self {
        Self(styled(ProgressBar::no_length(), STEPS_TEMPLATE))
    }
}

impl Observer for Steps {
    fn event(&self, _: &MigrationEvent<'_>) {}

    fn work(&self, phase: Phase, done: u64, total: u64) {
        if self.0.message() != phase.name() {
            self.0.set_message(phase.name());
            self.0.reset();
        }
        self.0.set_length(total);
        self.0.set_position(done);
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
