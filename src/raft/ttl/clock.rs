//! The time that counts for ttls: how long this node has seen its cluster work, in milliseconds.
//!
//! It follows the monotonic clock, but stops [`MAX_SILENCE`] after the last sign of a majority, since
//! no client can renew without one. It never runs faster than real time, and a write is stamped after
//! its commit. So no key is due early.
//!
//! The clock and a few of the stamps are saved together, and a restart goes on from them. An older
//! copy only makes keys seem younger.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::telemetry::milliseconds;

pub(crate) const MAX_SILENCE: u64 = 1000;
/// A write that lost its own stamp seems younger by this much, or by its age over [`PRECISION`].
const STAMP_INTERVAL: u64 = 500;
/// About 1,000 stamps then cover a year of steady writes.
const PRECISION: u64 = 64;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ExpiryClock {
    /// The time at `confirmed`.
    time: u64,
    /// An index, and a time at which the entries up to it were committed. Both ascend.
    stamps: Vec<(u64, u64)>,
    /// `None` until the cluster has worked in this process.
    #[serde(skip)]
    confirmed: Option<Instant>,
    /// The time at which the clock last stood still.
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

    /// The time of the last outage or start; now, while it lasts.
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

    /// A time at which the entry at `index` was committed already. The entry must be applied.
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

    /// Drops each stamp whose neighbours are close together for their age, and encodes the clock.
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
