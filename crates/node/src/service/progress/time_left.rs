//! Estimates when a migration ends. The rest of the current stage follows from its measured speed.
//! Later stages are only guessed from their weights, and stages differ much in speed. So a live
//! migration has a figure only while the current stage is most of what is left. A start, which
//! clients wait for, gives its best guess, and keeps it while it measures the next stage.

use std::time::Duration;

use super::{PhaseWork, StartProgress, StartStage};

/// A speed is known after this time, and after [`MEASURED_PART`] of the stage.
const MEASURED_TIME: Duration = Duration::from_secs(1);
const MEASURED_PART: f64 = 0.05;
/// A start guesses once so many percent of all phases are done.
const GUESS_FROM_PERCENT: f64 = 5.0;
/// In the last seconds, the syncs count most, so a live migration gives no figure.
const LAST_SECONDS: f64 = 2.0;
/// New writes lengthen the catch-up by a factor of 1 to 2.
const CATCH_UP_GROWTH: f64 = 1.4;
/// The work of about 10,000 puts: what a slow catch-up does in a second.
const WORK_PER_SECOND: f64 = 90e6;

#[derive(Clone, Copy)]
pub(super) struct SpeedSample {
    stage: StartStage,
    share_percent: u8,
    at: Duration,
    part: f64,
}

impl StartProgress {
    /// Renews the time left. The migration began `at` ago, and works for `share_percent` of the
    /// time. Clients have written `client_work` since.
    pub(crate) fn estimate(&mut self, at: Duration, share_percent: u8, client_work: u64) {
        let (stage, work) = self.shown();
        let part = self
            .caught_up
            .or(work.map(PhaseWork::part))
            .unwrap_or_default();
        let now = SpeedSample {
            stage,
            share_percent,
            at,
            part,
        };
        self.first_sample.take_if(|first| {
            first.stage != stage || first.share_percent != share_percent || first.part == 0.0
        });
        let first = *self.first_sample.get_or_insert(now);
        if self.is_live {
            self.seconds_left = None;
        }
        let took = at.saturating_sub(first.at);
        if took < MEASURED_TIME || part - first.part < MEASURED_PART {
            return;
        }
        let whole = took.as_secs_f64() / (part - first.part);
        let rest = whole * (1.0 - part);
        let guessed = if let StartStage::Convert(phase) = stage {
            let all_left = whole * (100.0 - self.converted()) / self.weight(phase);
            (all_left - rest).max(0.0) + client_work as f64 / WORK_PER_SECOND
        } else {
            rest * (CATCH_UP_GROWTH - 1.0)
        };
        let is_told = if self.is_live {
            rest >= guessed.max(LAST_SECONDS)
        } else {
            self.converted() >= GUESS_FROM_PERCENT
        };
        let left = Duration::try_from_secs_f64((rest + guessed).round()).ok();
        self.seconds_left = left.filter(|_| is_told).map(|left| left.as_secs());
    }
}
