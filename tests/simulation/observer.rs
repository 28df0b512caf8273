//! Watches a cluster as its clients and a load balancer would, and checks what they saw.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;

use crate::lasting_faults::Scenario;
use crate::machine::Command;
use crate::probes::{Probe, TTL_SECONDS};
use crate::run::World;

pub(crate) const PROMISE: Duration = Duration::from_secs(45);
/// How long a write may take.
pub(crate) const WRITE_TIME: Duration = Duration::from_secs(10);
/// For so many seconds in a row, a cluster must serve.
pub(crate) const STEADY_SECONDS: usize = 15;
/// How long a probe's key may live in a cluster that serves. Its removal is a write, too.
pub(crate) const LONGEST_LIFE: Duration =
    Duration::from_secs(TTL_SECONDS as u64 * 3 / 2).saturating_add(WRITE_TIME);
/// So much of a time without acknowledged writes may count for TTLs: a write takes two slow syncs, and
/// the first second of an outage counts.
const COUNTED_OF_A_PAUSE: Duration = Duration::from_secs(8);

/// Probes every running node once a second.
#[derive(Default)]
pub(crate) struct Observer(Vec<Arc<Mutex<Probe>>>);

impl Observer {
    pub(crate) fn observe(&mut self, world: &mut World, time: Duration) {
        for _ in 0..time.as_secs() {
            self.begin_probes(world, true);
            // Other writes come at any time, so the probes meet slow syncs in every phase.
            let pause = Duration::from_millis(world.rng.random_range(0..1_000));
            world.pass(pause);
            for machine in world.machines.values().filter(|it| it.node().is_some()) {
                machine.enqueue(Command::BeginWrite(1));
            }
            world.pass(Duration::from_secs(1) - pause);
        }
    }

    /// Like [`Self::observe`], but only checks readiness.
    pub(crate) fn observe_idle(&mut self, world: &mut World, time: Duration) {
        for _ in 0..time.as_secs() {
            self.begin_probes(world, false);
            world.pass(Duration::from_secs(1));
        }
    }

    fn begin_probes(&mut self, world: &World, writes: bool) {
        for machine in world.machines.values().filter(|it| it.node().is_some()) {
            let probe = Arc::new(Mutex::new(Probe {
                node: machine.id,
                began: world.sim.elapsed(),
                writes,
                ..Probe::default()
            }));
            machine.enqueue(Command::Probe(Arc::clone(&probe)));
            self.0.push(probe);
        }
    }

    pub(crate) fn probes(&self) -> Vec<Probe> {
        self.0.iter().map(|probe| probe.lock().clone()).collect()
    }

    /// The first time from `since` on at which the cluster began to serve steadily.
    pub(crate) fn serves_from(&self, since: Duration, scenario: &Scenario) -> Option<Duration> {
        let mut seconds = BTreeMap::<Duration, bool>::new();
        let probes = self.probes();
        for second in probes.chunk_by(|one, next| one.began == next.began) {
            if second[0].began >= since {
                seconds.insert(second[0].began, scenario.is_served(second));
            }
        }
        let seconds = Vec::from_iter(seconds);
        let mut windows = seconds.windows(STEADY_SECONDS);
        let steady = windows.find(|window| window.iter().all(|(_, serves)| *serves))?;
        Some(steady[0].0)
    }

    /// One line for each node, and one character for each second.
    pub(crate) fn chart(&self) -> String {
        let mut lines = BTreeMap::<u64, String>::new();
        for probe in self.probes() {
            let mark = match (probe.ready, probe.acknowledged) {
                (true, Some(_)) => '#',
                (true, None) if probe.has_ended || !probe.writes => 'r',
                (false, Some(_)) => 'w',
                _ => '.',
            };
            lines.entry(probe.node).or_default().push(mark);
        }
        let lines = lines.iter().map(|(id, line)| format!("\n{id} {line}"));
        format!("r: ready, w: written, #: both{}", String::from_iter(lines))
    }

    /// A commit, such as the first one of a new leader, makes nodes ready until writes have had time to fail.
    pub(crate) fn assert_ready_nodes_write(&self) {
        let mut last_writes = BTreeMap::new();
        let mut last_unready = BTreeMap::new();
        for probe in &self.probes() {
            let last_write = last_writes.entry(probe.node).or_insert(probe.began);
            let last_unready = last_unready.entry(probe.node).or_insert(probe.began);
            if probe.acknowledged.is_some() || !probe.has_ended {
                *last_write = probe.began;
            }
            if !probe.ready {
                *last_unready = probe.began;
            }
            assert!(
                probe.began - *last_write <= PROMISE || probe.began - *last_unready <= WRITE_TIME,
                "ready without writes: {probe:?}\n{}",
                self.chart()
            );
        }
    }

    /// Some node must have been ready in each second of `time`.
    pub(crate) fn assert_ready_in(&self, time: Range<Duration>) {
        let probes = self.probes();
        for second in probes.chunk_by(|one, next| one.began == next.began) {
            let began = second[0].began;
            assert!(
                !time.contains(&began) || second.iter().any(|probe| probe.ready),
                "no node is ready at {began:?}\n{}",
                self.chart()
            );
        }
    }

    /// The keys that node `id` wrote from `since` on must have expired in time.
    pub(crate) fn assert_ttls_ran(&self, since: Duration, id: u64) {
        let mut probes = self.probes();
        probes.retain(|probe| probe.began >= since && probe.node == id);
        for probe in probes {
            let Some(written) = probe.acknowledged else {
                continue;
            };
            let is_in_time = probe.expired.is_some_and(|at| at - written <= LONGEST_LIFE);
            assert!(is_in_time, "expired late: {probe:?}\n{}", self.chart());
        }
    }

    pub(crate) fn assert_no_ttl_ran_in_an_outage(&self) {
        let probes = self.probes();
        let mut writes = Vec::from_iter(probes.iter().filter_map(|probe| probe.acknowledged));
        // While nobody writes, a TTL may run.
        let idle = probes.iter().filter(|probe| !probe.writes);
        writes.extend(idle.map(|probe| probe.began));
        writes.sort_unstable();
        for probe in &probes {
            let Some(expired) = probe.expired else {
                continue;
            };
            let mut moments = vec![probe.began];
            moments.extend(
                writes
                    .iter()
                    .filter(|at| (probe.began..expired).contains(*at)),
            );
            moments.push(expired);
            let pauses = moments.windows(2).map(|pair| pair[1] - pair[0]);
            let counted: Duration = pauses.map(|pause| pause.min(COUNTED_OF_A_PAUSE)).sum();
            let is_early = counted.as_secs() < TTL_SECONDS.into();
            assert!(!is_early, "expired early: {probe:?}\n{}", self.chart());
        }
    }
}
