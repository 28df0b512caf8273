//! How far a migration is, from the reports of its phases.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::http;
use crate::migration::progress::{Phase, Unit};

/// The progress, in percent, from which the remaining time is reported. Earlier estimates are
/// unreliable.
const MIN_ESTIMATE_PERCENT: f64 = 5.0;
/// The name that is reported as the phase until the first [`Phase`] begins.
pub(super) const INSPECT: &str = "inspect";

#[derive(Clone, Copy)]
pub(super) struct PhaseProgress {
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) since: Instant,
    pub(super) ended: Option<Instant>,
}

#[derive(Default)]
pub(super) struct ReporterState {
    pub(super) work: BTreeMap<Phase, PhaseProgress>,
    pub(super) reported_at: Option<Instant>,
    /// Whether the catch-up of a live migration has begun.
    pub(super) is_catching_up: bool,
    /// The size of the state machine's redb file; 0 if that file is not being migrated.
    pub(super) redb_bytes: u64,
    /// The size of the Raft log; 0 if the Raft log is not being migrated.
    pub(super) log_bytes: u64,
    /// The files that are being migrated, as shown to operators.
    pub(super) files: Vec<http::KeptFile>,
}

impl ReporterState {
    /// The name of the earliest phase that has begun and is not finished. It is [`INSPECT`] if none
    /// has begun, and "publish" if all that have begun are finished, even if more will follow.
    pub(super) fn phase(&self) -> &'static str {
        let unfinished = self.work.iter().find(|(_, work)| work.ended.is_none());
        match unfinished {
            _ if self.is_catching_up => "catch-up",
            Some((phase, _)) => phase.name(),
            None if self.work.is_empty() => INSPECT,
            None => "publish",
        }
    }

    /// The earliest phase that is under way, or else the last one.
    pub(super) fn current(&self) -> Option<(&Phase, &PhaseProgress)> {
        let unfinished = self.work.iter().find(|(_, work)| work.ended.is_none());
        unfinished.or_else(|| self.work.last_key_value())
    }

    /// Records that a phase has begun, unless that is already recorded. Returns its progress.
    pub(super) fn begin_phase(&mut self, phase: Phase, total: u64) -> &mut PhaseProgress {
        self.work.entry(phase).or_insert(PhaseProgress {
            done: 0,
            total,
            since: Instant::now(),
            ended: None,
        })
    }

    /// Notes a file that is kept as a backup.
    pub(super) fn add_file(&mut self, file: &Path, bytes: u64) {
        self.files.push(http::KeptFile {
            name: file_name(file),
            bytes,
            backup: None,
        });
    }

    /// Notes under which name a file is kept.
    pub(super) fn set_backup(&mut self, file: &Path, backup: &Path) {
        let file = file_name(file);
        let mut files = self.files.iter_mut();
        if let Some(kept) = files.find(|kept| kept.name == file) {
            kept.backup = Some(file_name(backup));
        }
    }

    /// All phases of this migration, in their order.
    pub(super) fn steps(&self) -> Vec<http::Step> {
        let is_included = |phase: &Phase| match phase.is_log_phase() {
            true => self.log_bytes > 0,
            false => self.redb_bytes > 0,
        };
        let step = |phase: Phase| {
            let work = self.work.get(&phase);
            let took = work.map(|work| work.ended.unwrap_or_else(Instant::now) - work.since);
            http::Step {
                name: phase.name(),
                state: match work {
                    None => "to_come",
                    Some(work) if work.ended.is_some() => "done",
                    Some(_) => "under_way",
                },
                done: work.map_or(0, |work| work.done),
                total: work.map_or(0, |work| work.total),
                seconds: took.unwrap_or_default().as_secs_f64(),
            }
        };
        Phase::ALL
            .into_iter()
            .filter(is_included)
            .map(step)
            .collect()
    }

    /// The overall progress in percent, with each file weighted by its size.
    pub(super) fn percent(&self) -> f64 {
        #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a percentage
        let log_share = self.log_bytes as f64 / (self.log_bytes + self.redb_bytes).max(1) as f64;
        let done = self.work.iter().map(|(phase, work)| {
            let weight = match phase.is_log_phase() {
                true => log_share,
                false => 1.0 - log_share,
            };
            weight * phase.percent() * fraction(work)
        });
        done.sum()
    }
}

/// The last part of a path.
fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or(path.as_os_str());
    name.to_string_lossy().into_owned()
}

/// Estimates the remaining seconds, given that `percent` of the work needed the time `took`.
pub(super) fn seconds_left(took: Duration, percent: f64) -> Option<u64> {
    let rest = took.as_secs_f64() * (100.0 - percent) / percent;
    let rest = Duration::try_from_secs_f64(rest).ok();
    rest.filter(|_| percent >= MIN_ESTIMATE_PERCENT)
        .map(|rest| rest.as_secs())
}

pub(super) fn fraction(work: &PhaseProgress) -> f64 {
    match (work.ended, work.total) {
        (Some(_), _) => 1.0,
        (_, 0) => 0.0,
        #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a fraction
        (_, total) => (work.done as f64 / total as f64).min(1.0),
    }
}

/// Describes the progress of a phase, such as `copy, 1234567 of 4000000 keys, 1900000 keys/s`.
pub(super) fn describe(phase: Phase, work: &PhaseProgress) -> String {
    let (unit, size): (_, u64) = match phase.unit() {
        Unit::Keys => ("keys", 1),
        Unit::Entries => ("entries", 1),
        Unit::Bytes => ("MiB", 1 << 20),
    };
    let seconds = work.since.elapsed().as_secs_f64().max(0.001);
    #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a rate
    let rate = work.done as f64 / seconds / size as f64;
    let (name, done, total) = (phase.name(), work.done / size, work.total / size);
    format!("{name}, {done} of {total} {unit}, {rate:.0} {unit}/s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_is_estimated_only_after_enough_progress() {
        let took = Duration::from_secs(60);
        assert_eq!(seconds_left(took, 0.0), None);
        assert_eq!(seconds_left(took, 4.9), None);
        assert_eq!(seconds_left(took, 20.0), Some(240));
        assert_eq!(seconds_left(took, 100.0), Some(0));
        // The sum of the fractions can be slightly above 100.
        assert_eq!(seconds_left(took, 100.1), None);
    }
}
