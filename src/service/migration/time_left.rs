//! Estimates when a live migration switches. Its stages differ too much in speed for one to predict
//! the next. So there is a figure only while the current stage is most of what is left.

use std::time::Duration;

use crate::migration::live_state::LiveStage;
use crate::migration::progress::Phase;

/// A speed is known after this many seconds, and this part of a stage.
const MEASURED: (f64, f64) = (1.0, 0.05);
/// The verification takes about this part of the time of the copy.
const VERIFY_PER_COPY: f64 = 0.5;
/// New writes lengthen the catch-up by a factor of 1 to 2.
const CATCH_UP_GROWTH: f64 = 1.4;
/// The work of about 10,000 puts: what a slow catch-up does in a second.
const WORK_PER_SECOND: f64 = 90e6;

/// The stage and the share of the time; and when, and how far in that stage, they were first seen.
#[derive(Default)]
pub(super) struct TimeLeft(Option<((LiveStage, u8), Duration, f64)>);

impl TimeLeft {
    /// Seconds, if this `part` of the stage is done `now`, and clients have written `work`.
    pub(super) fn estimate(
        &mut self,
        stage_and_share: (LiveStage, u8),
        now: Duration,
        part: f64,
        work: u64,
    ) -> Option<u64> {
        self.0
            .take_if(|first| first.0 != stage_and_share || first.2 == 0.0);
        let ((stage, _), since, from) = *self.0.get_or_insert((stage_and_share, now, part));
        let (took, done) = (now.saturating_sub(since).as_secs_f64(), part - from);
        if took < MEASURED.0 || done < MEASURED.1 {
            return None;
        }
        let (whole, catch_up) = (took / done, work as f64 / WORK_PER_SECOND);
        let rest = whole * (1.0 - part);
        let guessed = match stage {
            LiveStage::Convert(Phase::Copy) => whole * VERIFY_PER_COPY + catch_up,
            LiveStage::Convert(Phase::Verify) => catch_up,
            LiveStage::CatchUp => rest * (CATCH_UP_GROWTH - 1.0),
            LiveStage::Inspect | LiveStage::Convert(_) => return None,
        };
        let left = Duration::try_from_secs_f64((rest + guessed).round()).ok()?;
        // In the last seconds, the syncs count most.
        (rest >= guessed.max(2.0)).then_some(left.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a quick check and a backup by hard link made "1 s left" of 12 s.
    #[test]
    fn a_figure_is_within_a_factor_of_two_however_the_stages_differ() {
        let stages = [Phase::Check, Phase::Copy, Phase::Verify].map(LiveStage::Convert);
        for seconds in [[1, 10, 2, 0], [60, 20, 25, 0], [5, 40, 10, 90]] {
            let (mut estimator, mut now, mut figures) = (TimeLeft::default(), 0, 0);
            for (stage, lasts) in stages.into_iter().chain([LiveStage::CatchUp]).zip(seconds) {
                for second in 0..lasts {
                    let (part, truth) = (
                        second as f64 / lasts as f64,
                        seconds.iter().sum::<u64>() - now,
                    );
                    let (at, work) = (Duration::from_secs(now), seconds[3] * 90_000_000);
                    if let Some(left) = estimator.estimate((stage, 10), at, part, work) {
                        assert!(left <= 2 * truth && truth <= 2 * left, "{left} of {truth}");
                        figures += 1;
                    }
                    now += 1;
                }
            }
            assert!(figures > 0, "{seconds:?}");
        }
    }
}
