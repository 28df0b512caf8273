//! Seeded faults in closed files: each one is found, or changes nothing that is read.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Fixture, file, scrub, set, try_open};
use aspen_base::model::entry::Entry;
use aspen_base::os::exit::Exit;
use aspen_migration::raft_log::Log;

pub(super) const PAGE_BYTES: usize = 4096;

pub(super) fn entries() -> Vec<Entry> {
    let entry = |n: u64| {
        set(
            n,
            &format!("key {:04}", n * 617 % 1000),
            &format!("{n:0>100}"),
        )
    };
    (0..1200).map(entry).collect()
}

/// Calls `check` with each faulty copy of `path` in its place. It returns whether it found corruption.
fn with_each_fault(path: &Path, check: impl Fn(&str) -> bool) {
    let count = std::env::var_os("ASPEN_TEST_EXHAUSTIVE").map_or(20, |_| 334);
    let seed = std::env::var("ASPEN_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (intact, mut rng) = (std::fs::read(path).unwrap(), StdRng::seed_from_u64(seed));
    let is_used = |page: &usize| intact[*page..][..PAGE_BYTES].iter().any(|byte| *byte != 0);
    let pages: Vec<_> = (0..intact.len())
        .step_by(PAGE_BYTES)
        .filter(is_used)
        .collect();
    let mut found = 0;
    for n in 0..count {
        let (mut bytes, page) = (intact.clone(), pages[rng.random_range(0..pages.len())]);
        let at = page + rng.random_range(0..PAGE_BYTES);
        match n % 4 {
            0 => bytes[page..][..PAGE_BYTES].fill(0),
            _ => bytes[at] ^= 1 << rng.random_range(0..8),
        }
        std::fs::write(path, bytes).unwrap();
        found += usize::from(check(&format!(
            "seed {seed}, fault {n} at byte {at} of {path:?}"
        )));
    }
    assert!(found >= count / 4, "{found}");
}

#[test]
fn a_fault_in_a_state_machine_is_found_by_a_scrub_or_is_harmless() {
    for fixture in Fixture::on_disk() {
        fixture.store.apply(&entries()).unwrap();
        let intact = (
            super::digest(fixture.store.as_ref()),
            super::contents(fixture.store.as_ref()),
        );
        fixture.store.close().unwrap();
        let (backend, dir) = (fixture.backend, fixture.dir.path());
        with_each_fault(&file(backend, dir), |fault| {
            let store = match try_open(backend, dir) {
                Ok(store) => store,
                Err(error) => {
                    assert_eq!(error.exit(), Exit::Data, "{fault}: {error:?}");
                    return true;
                }
            };
            let scrubbed = scrub(store.as_ref(), false, &mut || {});
            match &scrubbed {
                Ok(digests) => {
                    assert_eq!(*digests, intact.0, "{fault}");
                    let is_right = |(key, value): (&String, &String)| {
                        store.get(std::slice::from_ref(key)).unwrap() == [Some(value.clone())]
                    };
                    assert!(intact.1.iter().all(is_right), "{fault}");
                }
                Err(error) => assert!(error.corruption().is_some(), "{fault}: {error:?}"),
            }
            let _ = store.close();
            scrubbed.is_err()
        });
    }
}

#[test]
fn a_fault_in_the_raft_log_is_found_by_the_read_or_is_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft-log.redb");
    let log = Log::open(&path, None).unwrap();
    log.append(entries(), Box::new(|done| done.unwrap()));
    log.close().unwrap();
    with_each_fault(&path, |fault| {
        let read = Log::open(&path, None).and_then(|log| {
            let read = log.read(0..u64::MAX, u64::MAX);
            let _ = log.close();
            read
        });
        match &read {
            Ok(read) => assert!(*read == entries(), "{fault}"),
            Err(error) => assert_eq!(error.exit(), Exit::Data, "{fault}: {error:?}"),
        }
        read.is_err()
    });
}
