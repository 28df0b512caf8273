//! Notices that the process has stood still: it was stopped or frozen, its machine was suspended, or
//! its event loop hung.
//!
//! A pause is a long time between two readings of the clock. [`watch`] reads the clock regularly, and
//! so does each question. So the answer is right even for the first task that runs after a pause, and
//! an event loop that is merely busy with requests has no pauses.

use std::time::Duration;

use nix::time::ClockId;
use parking_lot::Mutex;

const TICK: Duration = Duration::from_millis(200);

/// `None` until [`watch`] runs, and so in a simulation.
static READINGS: Mutex<Option<Readings>> = Mutex::new(None);

/// How long a pause is at least.
#[derive(Clone, Copy)]
pub enum Pause {
    /// The most impatient client may have given up. This is less than [`TICK`], so a process that is
    /// merely idle has such pauses too.
    Brief,
    /// A usual client or another member may have given up. An overloaded machine can cause this, too.
    Short,
    /// The client libraries have turned to another node.
    Long,
}

impl Pause {
    pub fn length(self) -> Duration {
        match self {
            Self::Brief => Duration::from_millis(50),
            Self::Short => Duration::from_millis(700),
            Self::Long => Duration::from_secs(3),
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Readings {
    last: Duration,
    /// When the last [`Pause`] of each length ended.
    resumed: [Option<Duration>; 3],
}

impl Readings {
    fn advance(&mut self, now: Duration) {
        for pause in [Pause::Brief, Pause::Short, Pause::Long] {
            if now.saturating_sub(self.last) >= pause.length() {
                self.resumed[pause as usize] = Some(now);
            }
        }
        self.last = now;
    }
}

/// The time since the boot, which includes a suspend.
fn clock() -> Duration {
    let now = ClockId::CLOCK_BOOTTIME.now();
    now.map(Duration::from).unwrap_or_default()
}

fn read() -> Readings {
    let mut readings = READINGS.lock();
    readings
        .as_mut()
        .map_or_else(Readings::default, |readings| {
            readings.advance(clock());
            *readings
        })
}

/// Must run on the event loop until the process ends.
pub async fn watch() {
    *READINGS.lock() = Some(Readings {
        last: clock(),
        ..Readings::default()
    });
    loop {
        tokio::time::sleep(TICK).await;
        read();
    }
}

/// A moment in the life of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(Duration);

impl Moment {
    pub fn now() -> Self {
        Self(read().last)
    }

    pub(crate) fn before(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(time))
    }

    /// What has happened between this moment and now.
    pub fn until_now(self) -> Interval {
        Interval {
            start: self.0,
            end: read(),
        }
    }
}

pub struct Interval {
    start: Duration,
    end: Readings,
}

impl Interval {
    pub fn length(&self) -> Duration {
        self.end.last.saturating_sub(self.start)
    }

    /// Whether a pause has ended in the interval, or at most `margin` before it.
    pub fn has(&self, pause: Pause, margin: Duration) -> bool {
        self.end.resumed[pause as usize].is_some_and(|resumed| resumed + margin >= self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_time_without_any_reading_is_a_pause() {
        // Readings in milliseconds, the start of the interval, and its short and long pauses.
        for (times, start, pauses) in [
            (&[600, 1200, 1800, 2400, 3000, 3600][..], 0, [false, false]),
            (&[200, 1200, 1400], 200, [true, false]),
            (&[200, 5000], 200, [true, true]),
            (&[5000, 5100], 5100, [true, true]),
            (&[5000, 5101], 5101, [false, false]),
        ] {
            let mut end = Readings::default();
            for time in times {
                end.advance(Duration::from_millis(*time));
            }
            let start = Duration::from_millis(start);
            let interval = Interval { start, end };
            let margin = Duration::from_millis(100);
            let found = [Pause::Short, Pause::Long].map(|pause| interval.has(pause, margin));
            assert_eq!(found, pauses, "{times:?}");
        }
    }
}
