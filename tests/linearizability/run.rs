//! One run: clients, a series of faults, and the final checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::linearizability::clients::{CONTENDED, Clients, Reads, WRITE_ONCE, number};
use crate::linearizability::faults::Fault;
use crate::linearizability::testbed::Testbed;
use crate::linearizability::{coordination, library};
use common::client::wait_for;
use common::load::OnDrop;
use common::seed::seed;
use common::watched::Watched;

/// Clients at a time.
const CLIENTS: u64 = 6;
/// Seconds of faults: by default, and with `ASPEN_TEST_EXHAUSTIVE=1`.
const SECONDS: (u64, u64) = (4, 25);
/// Acknowledged writes before the first fault, and after the last.
const WRITES: usize = 50;

/// For how long faults are injected.
fn time() -> Duration {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    match (
        number("ASPEN_TEST_SOAK_MINUTES"),
        number("ASPEN_TEST_EXHAUSTIVE"),
    ) {
        (Some(minutes), _) => Duration::from_secs(60 * minutes),
        (None, Some(1)) => Duration::from_secs(SECONDS.1),
        (None, _) => Duration::from_secs(SECONDS.0),
    }
}

/// Runs clients on a cluster while `faults` are injected. Then every key's history must be
/// linearizable, acknowledged writes must be stored, refused ones must not, and all nodes must hold
/// the same data. Returns the stored pairs that these clients did not write.
pub(crate) fn run(testbed: Testbed, faults: &[Fault]) -> BTreeMap<String, String> {
    run_with(testbed, faults, None)
}

/// With `watched`, the clients also use watches, conditions on batches and ttls.
pub(crate) fn run_with(
    mut testbed: Testbed,
    faults: &[Fault],
    watched: Option<Watched>,
) -> BTreeMap<String, String> {
    let seed = seed();
    let mut clients = Clients::new(Arc::clone(&testbed.addresses));
    clients.watched = watched;
    let mut injected = BTreeMap::<&str, u32>::new();
    std::thread::scope(|scope| {
        for n in 0..CLIENTS {
            let client = clients.client(seed.wrapping_add(n + 1), Reads::Any);
            scope.spawn(move || client.run());
        }
        coordination::start(scope, &clients, seed);
        scope.spawn(|| library::run(&clients, seed));
        // Ends them also when a check fails.
        let _end = OnDrop(|| clients.stop.store(true, Ordering::Relaxed));
        wait_for_writes(&clients);
        let (mut rng, began) = (StdRng::seed_from_u64(seed), Instant::now());
        for round in 0.. {
            // Each once, then any.
            let any = rng.random_range(0..faults.len());
            let fault = faults.get(round).unwrap_or(&faults[any]);
            (fault.inject)(&mut testbed, &mut rng);
            *injected.entry(fault.name).or_default() += 1;
            std::thread::sleep(Duration::from_millis(rng.random_range(0..500)));
            if round + 1 >= faults.len() && began.elapsed() >= time() {
                break;
            }
        }
        testbed.until_ready();
        wait_for_writes(&clients);
        if let Some(watched) = &clients.watched {
            wait_for("no lock is used, or none expires", || {
                watched.check().then_some(())
            });
        }
    });
    if let Some(watched) = &clients.watched {
        watched.check();
        coordination::until_all_expired(&testbed);
    }
    let others = final_checks(&testbed, &clients);
    println!("{injected:?}; {}", clients.history.summary());
    for id in testbed.ids() {
        testbed.stop(id);
    }
    others
}

fn wait_for_writes(clients: &Clients) {
    let before = clients.history.acknowledged();
    wait_for("no write is acknowledged", || {
        (clients.history.acknowledged() > before + WRITES).then_some(())
    });
}

fn final_checks(testbed: &Testbed, clients: &Clients) -> BTreeMap<String, String> {
    // Read every key once more: otherwise a lost last write would go unnoticed.
    let (ids, mut reader) = (testbed.ids(), clients.client(0, Reads::Linearizable));
    for (key, id) in clients.history.keys().into_iter().zip(ids.iter().cycle()) {
        reader.read_until_answered(testbed.http(*id), key);
    }
    if let Err(reason) = clients.history.is_linearizable() {
        panic!("{reason}");
    }
    clients.history.check_log_order();
    let (mut batches, mut others) = (BTreeMap::<u32, usize>::new(), testbed.same_data());
    others.retain(|key, value| {
        if let Some(rest) = key.strip_prefix(WRITE_ONCE) {
            let (written, _) = rest.split_once('/').unwrap();
            assert!(written.parse() == Ok(number(value)), "{key} holds {value}");
            *batches.entry(number(value)).or_default() += 1;
        }
        !key.starts_with(WRITE_ONCE) && !key.starts_with(CONTENDED)
    });
    clients.history.check_batches(&batches);
    others
}
