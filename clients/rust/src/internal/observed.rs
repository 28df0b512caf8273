//! What the responses have told a client about the cluster's log.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use ureq::http::HeaderMap;

/// For how long an index serves as the `Idempotency-After` of new writes. The older it is, the sooner
/// the cluster forgets the writes after it.
pub(super) const FRESH: Duration = Duration::from_secs(2);
pub(super) const CLUSTER: &str = "aspen-cluster";
pub(super) const RUN: &str = "aspen-run";
/// More than a cluster has members.
const KEPT_RUNS: usize = 32;

#[derive(Default)]
pub(super) struct Observed {
    /// The index of the last response, and when it came. It need not be the highest: data can be put
    /// back.
    index: Option<(u64, Instant)>,
    /// The latest values of `Aspen-Run`.
    runs: VecDeque<Vec<u8>>,
    /// Grows whenever the cluster may have gone back to older data: a watch has lost its node,
    /// or a response comes from a process that has not responded before.
    pub(super) interruptions: u64,
}

impl Observed {
    pub(super) fn note_index(&mut self, index: Option<u64>) {
        self.index = index.map(|index| (index, Instant::now()));
    }

    pub(super) fn fresh_index(&self) -> Option<u64> {
        let (index, seen) = self.index?;
        (seen.elapsed() < FRESH).then_some(index)
    }

    pub(super) fn note_run(&mut self, headers: &HeaderMap) {
        if let Some(run) = headers.get(RUN)
            && !self.runs.iter().any(|known| known == run.as_bytes())
        {
            self.runs.push_front(run.as_bytes().to_vec());
            self.runs.truncate(KEPT_RUNS);
            self.interruptions += 1;
        }
    }
}

pub(super) fn text_in<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

pub(super) fn index_in(headers: &HeaderMap) -> Option<u64> {
    text_in(headers, "aspen-index")?.parse().ok()
}

/// Whether `/livez` says that other nodes may have a much newer index.
pub(super) fn is_behind(headers: &HeaderMap) -> bool {
    headers.contains_key("aspen-behind")
}
