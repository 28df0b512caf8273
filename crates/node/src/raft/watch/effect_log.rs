//! The effects of the latest entries. The Raft log alone does not tell whether a condition held, whether a
//! deleted key existed, or whether a request repeated an idempotent write. An entry and its effect together
//! give the changes of keys.
//!
//! A committed entry has the same effect whenever it is applied. So a saved [`EffectLog`] is never wrong;
//! it only lacks the entries that were applied after it was saved.
//!
//! The saved effects reach back as far as the last 4,000 or so writes that failed or found no key.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::store::Effect;
use aspen_base::model::entry::{Change, Outcome, Request};

/// The limit on the number of runs plus the number of `not_removed` positions in them. At this size, the
/// JSON fits into the space that the node keeps free for a stop, even when it refuses writes.
const MAX_WEIGHT: usize = 8192;

/// Consecutive entries with the same effect: the first index, the last index, and the effect. The effect is
/// `None` if the entries changed nothing, and otherwise their [`Effect::not_removed`].
type EffectRun = (u64, u64, Option<Vec<usize>>);

/// The effects of the latest entries, run-length encoded. The oldest runs are dropped at [`MAX_WEIGHT`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct EffectLog {
    runs: VecDeque<EffectRun>,
    weight: usize,
}

fn weight((.., not_removed): &EffectRun) -> usize {
    1 + not_removed.as_ref().map_or(0, Vec::len)
}

/// The effect of a request that changes all its keys.
pub(crate) fn full_effect() -> Effect {
    Outcome::Done { deleted: 0 }.into()
}

impl EffectLog {
    pub(crate) fn record(&mut self, index: u64, effect: &Effect) {
        let done = matches!(effect.outcome, Outcome::Done { .. }).then_some(&effect.not_removed);
        match self.runs.back_mut() {
            Some((_, last, _)) if index <= *last => {}
            Some((_, last, same)) if index == *last + 1 && same.as_ref() == done => *last = index,
            _ => {
                let run = (index, index, done.cloned());
                self.weight += weight(&run);
                self.runs.push_back(run);
            }
        }
        while self.weight > MAX_WEIGHT
            && let Some(oldest) = self.runs.pop_front()
        {
            self.weight -= weight(&oldest);
        }
    }

    /// An effect that changes the same keys as `request` did at `index`. `None` if the effect is not
    /// recorded and does not follow from the request alone.
    pub(crate) fn effect(&self, index: u64, request: &Request) -> Option<Effect> {
        let run = self
            .runs
            .get(self.runs.partition_point(|(_, last, _)| *last < index));
        match (run.filter(|(first, ..)| *first <= index), request) {
            (Some((.., Some(not_removed))), _) => Some(Effect {
                not_removed: not_removed.clone(),
                ..full_effect()
            }),
            (Some(_), _) => Some(Outcome::LargeConflict.into()),
            (None, Change::Set { .. } | Change::SetMulti { .. }) => Some(full_effect()),
            (None, Change::Batch { delete, .. }) => delete.is_empty().then(full_effect),
            (None, Change::Transaction(it)) => {
                (it.expect.is_empty() && it.delete.is_empty()).then(full_effect)
            }
            (None, _) => None,
        }
    }
}
