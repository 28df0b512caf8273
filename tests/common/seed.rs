//! The random choices of tests follow from one seed, so that a run can be repeated.

use std::sync::{LazyLock, Mutex, MutexGuard};

use proptest::test_runner::{Config, RngSeed};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// `ASPEN_TEST_SEED`, or 1. It is printed, so the output of a test that fails has it.
pub fn seed() -> u64 {
    let given = std::env::var("ASPEN_TEST_SEED");
    let seed = given.map_or(1, |seed| seed.parse().expect("ASPEN_TEST_SEED is a number"));
    println!("ASPEN_TEST_SEED={seed}");
    seed
}

/// The generator that all threads of a test share. Do not wait while you hold it.
pub fn rng() -> MutexGuard<'static, StdRng> {
    static RNG: LazyLock<Mutex<StdRng>> = LazyLock::new(|| StdRng::seed_from_u64(seed()).into());
    RNG.lock().unwrap()
}

/// The configuration of a property test with so many cases.
pub fn cases(cases: u32) -> Config {
    Config {
        rng_seed: RngSeed::Fixed(seed()),
        // The seed repeats a failure.
        failure_persistence: None,
        ..Config::with_cases(cases)
    }
}
