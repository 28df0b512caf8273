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

/// Whether a test may leave out some of its cases. Before a release and in the long form, none may.
pub fn is_sampled() -> bool {
    let is_set = |name| std::env::var_os(name).is_some();
    !is_set("ASPEN_TEST_ALL_CASES") && !is_set("ASPEN_TEST_EXHAUSTIVE")
}

/// The numbers, from 1, of the steps that a sweep breaks. A [sampled](is_sampled) run takes the first
/// step, the last, and those around the turning point: the first step that begins with `turning_point`,
/// and the one after it. That is where a service stops, or a file is published.
pub fn steps(plan: &[String], turning_point: &str) -> Vec<usize> {
    let turn = plan.iter().position(|step| step.starts_with(turning_point));
    let mut fixed = vec![1, plan.len()];
    fixed.extend(turn.iter().flat_map(|index| [index + 1, index + 2]));
    (1..=plan.len())
        .filter(|number| fixed.contains(number) || !is_sampled())
        .collect()
}

/// `count` of the cases, in their order; all of them unless this run [is sampled](is_sampled). Each
/// test gets cases of its own, so that the tests together cover more.
pub fn choose<T>(count: usize, cases: impl IntoIterator<Item = T>) -> Vec<T> {
    choose_with(&[], count, Vec::from_iter(cases))
}

/// Like [`choose`], but CI adds the first case and the last.
pub fn sample<T>(count: usize, cases: impl IntoIterator<Item = T>) -> Vec<T> {
    let cases = Vec::from_iter(cases);
    if crate::all_tests_required() {
        choose_with(&[0, cases.len().saturating_sub(1)], count, cases)
    } else {
        choose(count, cases)
    }
}

fn choose_with<T>(fixed: &[usize], count: usize, cases: Vec<T>) -> Vec<T> {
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
    let kept = numbered.filter(|(at, _)| chosen.contains(at) || fixed.contains(at));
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
