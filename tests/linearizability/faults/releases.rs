//! Upgrades and downgrades: nodes of two releases in one cluster. Node 1 is always of the older one:
//! once all nodes are of the later one, there may be no way back.

use std::path::{Path, PathBuf};

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::linearizability::faults::Fault;
use crate::linearizability::testbed::Testbed;
use common::client::wait_for;
use common::paths::node_program;
use common::previous_release::previous_release;

/// A node comes back as the release after this one, or as this one.
pub(crate) const RELEASE_AFTER: Fault = Fault {
    name: "release after",
    inject: |testbed, rng| {
        let victim = stop_or_kill_one(testbed, rng);
        let (name, ahead) = ("ASPEN_TEST_RELEASES_AHEAD", u8::from(rng.random::<bool>()));
        *testbed.environment(victim) = vec![(name.to_owned(), ahead.to_string())];
        testbed.start(victim);
    },
};

/// A node comes back as the release before this one, or as this one.
pub(crate) const RELEASE_BEFORE: Fault = Fault {
    name: "release before",
    inject: |testbed, rng| {
        let victim = stop_or_kill_one(testbed, rng);
        testbed.slots.get_mut(&victim).unwrap().program = match rng.random() {
            true => previous_program(),
            false => node_program().into(),
        };
        testbed.start(victim);
    },
};

/// A new node of this release gets all data from one of the release before.
pub(crate) const SNAPSHOT_TO_NEWER: Fault = Fault {
    name: "snapshot to the later release",
    inject: |testbed, rng| replace(testbed, rng, &previous_program(), node_program().into()),
};

/// A new node of the release before gets all data from one of this release.
pub(crate) const SNAPSHOT_TO_OLDER: Fault = Fault {
    name: "snapshot to the earlier release",
    inject: |testbed, rng| replace(testbed, rng, Path::new(node_program()), previous_program()),
};

/// It was built before the first of these faults struck.
fn previous_program() -> PathBuf {
    previous_release().unwrap()
}

/// Some node but the first, which was killed or stopped.
fn stop_or_kill_one(testbed: &mut Testbed, rng: &mut StdRng) -> u64 {
    let ids: Vec<_> = testbed.ids().into_iter().filter(|id| *id != 1).collect();
    let victim = ids[rng.random_range(0..ids.len())];
    match rng.random() {
        true => testbed.kill(victim),
        false => testbed.stop(victim),
    }
    victim
}

/// Has a new node with the program `newcomer` take the place of one that has lost its disk, while
/// one with the program `leader` leads.
fn replace(testbed: &mut Testbed, rng: &mut StdRng, leader: &Path, newcomer: PathBuf) {
    let victim = stop_or_kill_one(testbed, rng);
    std::fs::remove_dir_all(testbed.data(victim)).unwrap();
    testbed.remove_member(victim);
    testbed.forget(victim);
    let ids = testbed.ids();
    let has_program = |id: &&u64| testbed.slots[*id].program == leader;
    let leads = ids.iter().find(has_program).copied();
    let leads = leads.unwrap_or_else(|| {
        let last = ids[ids.len() - 1];
        testbed.stop(last);
        testbed.slots.get_mut(&last).unwrap().program = leader.to_owned();
        testbed.start(last);
        last
    });
    // A log that reaches back to the first entry would do without a snapshot.
    testbed.purge_beyond(0);
    wait_for(&format!("node {leads} never leads"), || {
        if testbed.leader() != Some(leads) {
            testbed.transfer_leadership(leads, leads);
            return None;
        }
        Some(())
    });
    testbed.add_voter_with(newcomer);
}
