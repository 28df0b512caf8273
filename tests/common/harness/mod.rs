//! Runs the tests of a program, with the command line and the output of Rust's own harness.
//!
//! That harness cannot report a test as ignored once it has begun, and runs one test for each
//! processor, although most of these only wait. Here each test is a process of its own, which also
//! keeps one test's descriptors and locks out of the programs that another starts.
//!
//! Tests are in two tiers. A slow test is reported as ignored, unless a filter selects it, the run has
//! `--ignored` or `--include-ignored`, or all tests are required.

mod admission;
mod process;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Mutex;

pub use inventory::submit;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

use crate::needs;

/// Names the one test that this process is to run itself. Set it by hand for a debugger.
pub const ONLY: &str = "ASPEN_TEST_ONLY";

/// What `#[test]` registers.
pub struct Test {
    /// With the name of the crate in front.
    pub path: &'static str,
    pub run: fn(),
    pub is_slow: bool,
}

inventory::collect!(Test);

impl Test {
    fn name(&self) -> &'static str {
        self.path.split_once("::").unwrap().1
    }
}

/// The name of the test that this process runs; empty under Rust's own harness.
pub fn current_test() -> String {
    std::env::var(ONLY).unwrap_or_default()
}

/// What the ignored tests need.
static MISSING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// What a test program says about its tests, by the beginnings of their names.
pub struct Suites {
    /// These start first, in this order: a long wait costs nothing while other tests are left to use
    /// the processors.
    pub first: &'static [&'static str],
    /// All their tests are slow, without `#[test(slow)]`.
    pub slow: &'static [&'static str],
    /// Their tests run several nodes or machines, and count as so many ordinary ones.
    pub weights: &'static [(&'static str, usize)],
}

/// The `main` of a test program.
pub fn run(suites: &Suites) -> ExitCode {
    let mut tests: Vec<&Test> = inventory::iter::<Test>.into_iter().collect();
    if let Ok(name) = std::env::var(ONLY) {
        let test = tests.iter().find(|test| test.name() == name);
        (test.expect("a test of that name").run)();
        return ExitCode::SUCCESS;
    }
    let position_in =
        |prefixes: &[&str], test: &Test| prefixes.iter().position(|it| test.name().starts_with(it));
    tests.sort_by_key(|test| {
        let rank = position_in(suites.first, test).unwrap_or(suites.first.len());
        (rank, test.name())
    });

    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(admission::MOST);
    if !arguments.ignored && (arguments.filter.is_some() || needs::all_tests_required()) {
        arguments.include_ignored = true;
    }
    let capture = !arguments.nocapture;
    let trials = tests.iter().map(|test| {
        let name = test.name();
        let is_slow = test.is_slow || position_in(suites.slow, test).is_some();
        let mut weights = suites.weights.iter();
        let weight = weights.find(|(suite, _)| name.starts_with(suite));
        let weight = weight.map_or(1, |(_, weight)| *weight);
        Trial::ignorable_test(name, move || trial(name, weight, capture)).with_ignored_flag(is_slow)
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    let missing = MISSING.lock().unwrap();
    if !missing.is_empty() {
        eprintln!("Some tests lack what they need, and did not run, or only in part. To run them:");
        eprintln!("{}", needs::advice(&missing));
    }
    if !(arguments.ignored || arguments.include_ignored || arguments.list) {
        eprintln!(
            "The slow tests were ignored. To run them too: cargo test -- --include-ignored; with all \
             that they need: .ci/run"
        );
    }
    conclusion.exit_code()
}

fn trial(name: &str, weight: usize, capture: bool) -> Result<Completion, Failed> {
    let _admitted = admission::wait(weight);
    let missing = process::run(name, capture)?;
    if missing.is_empty() {
        return Ok(Completion::Completed);
    }
    let reason = format!("needs {}", Vec::from_iter(missing.clone()).join(", "));
    MISSING.lock().unwrap().extend(missing);
    Ok(Completion::ignored_with(reason))
}
