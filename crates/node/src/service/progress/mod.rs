//! How far a migration or the replay of the Raft log is. `time_left` estimates the rest, and
//! `render` has the forms for HTTP, the peers and systemd.

mod render;
#[cfg(test)]
mod tests;
mod time_left;

use std::collections::BTreeMap;
use std::time::Instant;

pub(super) use self::render::{ProgressSinks, progress_for_peers};
use self::time_left::SpeedSample;
use crate::http::KeptFile;
use aspen_migration::migration::progress::Phase;

/// The share of the catch-up in the progress of a live migration. The true one depends on the load.
const CATCH_UP_PERCENT: f64 = 10.0;

/// What is being done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartStage {
    Inspect,
    Convert(Phase),
    /// All phases that have begun are finished. More may follow.
    Publish,
    CatchUp,
    Replay,
}

impl StartStage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Inspect => "inspect",
            Self::Convert(phase) => phase.name(),
            Self::Publish => "publish",
            Self::CatchUp => "catch-up",
            Self::Replay => "replay",
        }
    }
}

/// The work of one phase, in the phase's unit.
pub(super) struct PhaseWork {
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) since: Instant,
    pub(super) ended: Option<Instant>,
}

impl PhaseWork {
    fn part(&self) -> f64 {
        match (self.ended, self.total) {
            (Some(_), _) => 1.0,
            (_, 0) => 0.0,
            (_, total) => (self.done as f64 / total as f64).min(1.0),
        }
    }
}

/// The progress of one attempt at a migration, or of a replay.
#[derive(Default)]
pub(super) struct StartProgress {
    /// Whether the node serves meanwhile.
    pub(super) is_live: bool,
    /// Whether the data stays in redb, and only its file format changes.
    pub(super) stays_in_redb: bool,
    /// The size of the state machine's redb file; 0 if that file is not being migrated.
    pub(super) redb_bytes: u64,
    /// The size of the Raft log; 0 if the Raft log is not being migrated.
    pub(super) log_bytes: u64,
    /// The files that are being migrated, as shown to operators.
    pub(super) files: Vec<KeptFile>,
    /// The phases that have begun. Several may be under way.
    pub(super) phases: BTreeMap<Phase, PhaseWork>,
    /// The part of the clients' writes that the copy has, once the catch-up has begun.
    pub(super) caught_up: Option<f64>,
    /// The index of the last applied entry, in a replay.
    pub(super) replayed: Option<u64>,
    /// Where the measurement of the current stage's speed began.
    first_sample: Option<SpeedSample>,
    seconds_left: Option<u64>,
}

impl StartProgress {
    /// The work of `phase`, which begins now unless it has begun.
    pub(super) fn work(&mut self, phase: Phase) -> &mut PhaseWork {
        self.phases.entry(phase).or_insert_with(|| PhaseWork {
            done: 0,
            total: 0,
            since: Instant::now(),
            ended: None,
        })
    }

    /// The stage for the journal and the watchdog: of several phases under way, the earliest.
    pub(super) fn stage(&self) -> StartStage {
        match self.shown() {
            (StartStage::Convert(_), Some(work)) if work.ended.is_some() => StartStage::Publish,
            (stage, _) => stage,
        }
    }

    /// Like [`Self::stage`], but a finished phase stays until the next begins.
    fn shown(&self) -> (StartStage, Option<&PhaseWork>) {
        let under_way = self.phases.iter().find(|(_, work)| work.ended.is_none());
        match under_way.or_else(|| self.phases.last_key_value()) {
            _ if self.replayed.is_some() => (StartStage::Replay, None),
            _ if self.caught_up.is_some() => (StartStage::CatchUp, None),
            Some((phase, work)) => (StartStage::Convert(*phase), Some(work)),
            None => (StartStage::Inspect, None),
        }
    }

    /// The share of `phase` in all phases, in percent. Each file counts by its size.
    fn weight(&self, phase: Phase) -> f64 {
        let log = self.log_bytes as f64 / (self.log_bytes + self.redb_bytes).max(1) as f64;
        let file = if phase.is_log_phase() { log } else { 1.0 - log };
        file * phase.percent()
    }

    /// How much of all phases is done, in percent.
    fn converted(&self) -> f64 {
        let done = |(phase, work): (&Phase, &PhaseWork)| self.weight(*phase) * work.part();
        self.phases.iter().map(done).sum()
    }

    #[allow(clippy::cast_possible_truncation)] // 0 to 99 after the clamp
    fn percent(&self) -> u8 {
        let percent = match self.caught_up {
            Some(part) => 100.0 - CATCH_UP_PERCENT * (1.0 - part),
            None if self.is_live => self.converted() * (1.0 - CATCH_UP_PERCENT / 100.0),
            None => self.converted(),
        };
        percent.clamp(0.0, 99.0) as u8
    }
}
