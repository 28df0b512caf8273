//! The start's own watchdog: a start that makes no progress aborts, and names the step.
//!
//! systemd has a start timeout, but `systemctl daemon-reload` discards its extensions, and systemd
//! then kills a healthy migration. So the unit sets no timeout, and a thread of the node detects a
//! hang. That thread depends only on counters, not on the event loop, the disk or the text log.
//!
//! Both a report from a step and disk I/O of the process count as progress: redb may read a whole
//! file, for longer than the limit, before it reports anything.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use procfs::process::Process;

use aspen_base::os::exit::Exit;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::os::threads::{self, NoThread};
use aspen_base::telemetry::{self, events};

/// How long a start may go without progress.
const LIMIT: Duration = Duration::from_mins(5);
/// The number of checks within [`LIMIT`]. The watchdog counts checks instead of measuring time. So
/// time in which the process or the machine was suspended is not mistaken for a hang.
const POLLS_PER_LIMIT: u32 = 300;
/// After each progress report, the service manager is asked to extend its timeout, if any, by this
/// much. It is longer than the slowest step that cannot report progress: an fsync of much cached
/// data to a slow disk.
const EXTENSION: Duration = Duration::from_secs(120);

/// A handle to the start's watchdog. All clones report to the same thread.
#[derive(Clone)]
pub(super) struct StartWatchdog(Arc<WatchedStart>);

struct WatchedStart {
    notify: Notify,
    /// The number of reports so far.
    progress: AtomicU64,
    /// The name of the current step. The lock is held only to read or replace the name.
    step: Mutex<&'static str>,
    is_over: AtomicBool,
}

/// Why a start was aborted.
#[derive(Debug, thiserror::Error)]
#[error(
    "the start has made no progress for {} s and aborts at the step \"{step}\"; the usual cause is \
     a disk or a network file system that hangs (dmesg, mount); the next start begins again",
    limit.as_secs()
)]
struct Hung {
    step: &'static str,
    limit: Duration,
}

impl StartWatchdog {
    /// Starts the watchdog thread.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub(super) fn start(notify: &Notify) -> Result<Self, NoThread> {
        let start = Arc::new(WatchedStart {
            notify: notify.clone(),
            progress: AtomicU64::new(0),
            step: Mutex::new("configuration"),
            is_over: AtomicBool::new(false),
        });
        let watched = Arc::clone(&start);
        threads::start("start-watchdog", move || watched.watch(limit()))?;
        Ok(Self(start))
    }

    /// Records that the start has reached `step`.
    pub(super) fn step(&self, step: &'static str) {
        *self.0.step.lock() = step;
        self.0.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports progress in a long step. Call it for completed work, never from a timer.
    pub(super) fn progress(&self, step: &'static str) {
        self.step(step);
        self.0.notify.extend_timeout(EXTENSION);
    }

    /// Ends this watchdog when the node begins to serve. The service manager's watchdog takes over.
    pub(super) fn end(&self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl WatchedStart {
    fn watch(&self, limit: Duration) {
        let (mut previous, mut idle_polls) = ((0, 0), 0);
        while idle_polls < POLLS_PER_LIMIT {
            std::thread::sleep(limit / POLLS_PER_LIMIT);
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            let progress = (self.progress.load(Ordering::Relaxed), megabytes_of_io());
            idle_polls = if progress == previous {
                idle_polls + 1
            } else {
                0
            };
            previous = progress;
        }
        // Use `try_lock`: a thread that hangs while it holds the lock must not block the watchdog.
        let step = self.step.try_lock().map_or("unknown", |step| *step);
        self.abort(&Hung { step, limit });
    }

    fn abort(&self, hung: &Hung) {
        let exit = Exit::Io;
        self.notify.failed(&format!("Failed: {hung}"));
        if telemetry::is_set_up() {
            tracing::error!(
                target: "aspen::service::start_watchdog",
                MESSAGE_ID = events::START_HUNG,
                ASPEN_PHASE = hung.step,
                ASPEN_EXIT = exit.code(),
                "{hung}"
            );
            telemetry::flush();
        } else {
            telemetry::print_failure("aspen-node", hung);
        }
        self.notify.finish();
        threads::end_process(exit);
    }
}

/// Megabytes that this process has read from disks and written to files. I/O that hangs does not
/// count. The number is rounded down to whole megabytes, so that reading a few evicted pages of the
/// executable again does not look like progress.
fn megabytes_of_io() -> u64 {
    let io = Process::myself().and_then(|process| process.io());
    io.map_or(0, |io| (io.read_bytes + io.write_bytes) >> 20)
}

/// [`LIMIT`], or what a test sets in its place (`ASPEN_TEST_START_LIMIT_MS`).
fn limit() -> Duration {
    #[cfg(debug_assertions)]
    if let Some(limit) = std::env::var("ASPEN_TEST_START_LIMIT_MS")
        .ok()
        .and_then(|limit| limit.parse().ok())
    {
        return Duration::from_millis(limit);
    }
    LIMIT
}
