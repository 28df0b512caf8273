//! Decides when the next test starts: one for each processor, and more while a processor is idle.
//! So tests that wait overlap, and tests that compute do not starve each other.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The most weight at once. Tests that wait can all wake up together, and idle processors say nothing
/// about that. An ordinary test weighs 1.
pub(super) const MOST: usize = 12;
/// For how long the processors are watched before a decision.
const WINDOW: Duration = Duration::from_millis(100);
/// Hundredths of a second: half a processor during the window.
const IDLE_TICKS: u64 = 5;

static RUNNING: AtomicUsize = AtomicUsize::new(0);
static WEIGHT: AtomicUsize = AtomicUsize::new(0);

/// A test that runs, until this is dropped.
pub(super) struct Admitted {
    weight: usize,
}

pub(super) fn wait(weight: usize) -> Admitted {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    while RUNNING.load(Ordering::Relaxed) >= processors {
        let before = idle_ticks();
        std::thread::sleep(WINDOW);
        let fits = WEIGHT.load(Ordering::Relaxed) + weight <= MOST;
        if fits && idle_ticks() >= before + IDLE_TICKS {
            break;
        }
    }
    RUNNING.fetch_add(1, Ordering::Relaxed);
    WEIGHT.fetch_add(weight, Ordering::Relaxed);
    Admitted { weight }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        WEIGHT.fetch_sub(self.weight, Ordering::Relaxed);
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The time since boot in which processors were idle, or ran work that yields to tests. Waiting for
/// the disk does not count: another test would only wait there too.
fn idle_ticks() -> u64 {
    const NICE: usize = 2;
    const IDLE: usize = 4;
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = |field| stat.split_whitespace().nth(field)?.parse::<u64>().ok();
    [NICE, IDLE].into_iter().filter_map(ticks).sum()
}
