//! The random choices of tests follow from one seed, so that a run can be repeated.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{LazyLock, Mutex, MutexGuard};

use proptest::test_runner::{Config, RngSeed};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::index;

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

/// Whether a test may leave out some of its cases. In CI and in the long form, none may.
pub fn is_sampled() -> bool {
    !crate::all_tests_required() && std::env::var_os("ASPEN_TEST_EXHAUSTIVE").is_none()
}

/// `count` of the cases, in their order; all of them unless this run [is sampled](is_sampled). Each
/// test gets a sample of its own, so that the tests together cover more.
pub fn sample<T>(count: usize, cases: impl IntoIterator<Item = T>) -> Vec<T> {
    let cases = Vec::from_iter(cases);
    if !is_sampled() || cases.len() <= count {
        return cases;
    }
    // An integration test is a process, and any other test a thread.
    let thread = std::thread::current();
    let test = (std::env::var(crate::harness::ONLY).ok(), thread.name());
    let mut hasher = DefaultHasher::new();
    (seed(), test).hash(&mut hasher);
    let mut rng = StdRng::seed_from_u64(hasher.finish());
    let chosen = index::sample(&mut rng, cases.len(), count).into_vec();
    let numbered = cases.into_iter().enumerate();
    let kept = numbered.filter(|(at, _)| chosen.contains(at));
    kept.map(|(_, case)| case).collect()
}

/// A [`sample`] of one, for a test that repeats itself on each backend.
pub fn one_of<T>(cases: impl IntoIterator<Item = T>) -> Vec<T> {
    sample(1, cases)
}

/// The configuration of a property test with so many cases; a sampled run takes a quarter.
pub fn cases(all: u32) -> Config {
    let cases = if is_sampled() { all.div_ceil(4) } else { all };
    Config {
        rng_seed: RngSeed::Fixed(seed()),
        // The seed repeats a failure.
        failure_persistence: None,
        ..Config::with_cases(cases)
    }
}
