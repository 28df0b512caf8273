//! The clock for TTLs: for how many milliseconds this node has seen its cluster work.
//!
//! The clock follows the monotonic clock, but stops [`MAX_SILENCE`] after the last sign of a majority,
//! because no client can renew a key without a majority. A TTL counts from the write's *stamp*: a reading
//! of this clock that is taken after the write's commit. The clock never runs faster than real time, so no
//! key is due early.
//!
//! The clock and a sample of the stamps are saved together, and a restart continues from them. If the saved
//! record is out of date, keys only seem younger than they are.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use aspen_base::telemetry::milliseconds;

/// For how many milliseconds the clock keeps running after the last [`ExpiryClock::confirm`].
pub(crate) const MAX_SILENCE: u64 = 1000;
/// Only one stamp is kept for each interval of this many milliseconds. A write whose stamp was dropped uses
/// the next later stamp. So it seems younger by up to this interval, or by up to its age divided by
/// [`PRECISION`].
const STAMP_INTERVAL: u64 = 500;
/// Old stamps are thinned out to a distance of their age divided by this number. About 1,000 stamps then
/// cover a year of steady writes.
const PRECISION: u64 = 64;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ExpiryClock {
    /// The clock's reading at the instant `confirmed`.
    time: u64,
    /// Pairs of an index and a reading at which all entries up to that index were committed. Both ascend.
    stamps: Vec<(u64, u64)>,
    /// When the cluster was last seen to work; `None` if this process has not seen that yet.
    #[serde(skip)]
    confirmed: Option<Instant>,
    /// The reading at which the clock last stood still.
    #[serde(skip)]
    stopped_at: u64,
}

impl ExpiryClock {
    fn silence(&self) -> Option<u64> {
        self.confirmed.map(|at| milliseconds(at.elapsed()))
    }

    pub(crate) fn now(&self) -> u64 {
        self.time + self.silence().map_or(0, |it| it.min(MAX_SILENCE))
    }

    /// The clock's reading at the last outage or start. During an outage, this is the current reading.
    pub(crate) fn last_outage(&self) -> u64 {
        match self.silence() {
            Some(..=MAX_SILENCE) => self.stopped_at,
            _ => self.now(),
        }
    }

    /// Notes that the cluster works.
    pub(crate) fn confirm(&mut self) {
        let (time, stopped_at) = (self.now(), self.last_outage());
        // The fraction of a millisecond is kept, or the clock would lose minutes each day.
        let counted = std::time::Duration::from_millis(time - self.time);
        let running = self.confirmed.filter(|_| time - self.time < MAX_SILENCE);
        self.confirmed = Some(running.map_or_else(Instant::now, |at| at + counted));
        (self.time, self.stopped_at) = (time, stopped_at);
    }

    /// The stamp of the entry at `index`: a reading at which the entry was already committed. The entry
    /// must be applied.
    pub(crate) fn stamp(&mut self, index: u64) -> u64 {
        let later = self.stamps.partition_point(|(it, _)| *it < index);
        if let Some((_, time)) = self.stamps.get(later) {
            return *time;
        }
        let now = self.now();
        self.stamps
            .pop_if(|(_, last)| *last / STAMP_INTERVAL == now / STAMP_INTERVAL);
        self.stamps.push((index, now));
        now
    }

    /// Thins out the stamps (see [`PRECISION`]), and encodes the clock as JSON.
    pub(crate) fn encode(&mut self) -> serde_json::Result<Vec<u8>> {
        let (time, mut stamps) = (self.now(), Vec::<(u64, u64)>::new());
        for &(index, at) in &self.stamps {
            if matches!(stamps[..], [.., (_, before), _] if at - before <= (time - at) / PRECISION)
            {
                stamps.pop();
            }
            stamps.push((index, at));
        }
        self.stamps.clone_from(&stamps);
        serde_json::to_vec(&Self {
            time,
            stamps,
            ..Self::default()
        })
    }
}
