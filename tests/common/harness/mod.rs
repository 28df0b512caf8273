//! Runs the tests of a program, with the command line and the output of Rust's own harness.
//!
//! That harness cannot report a test as ignored once it has begun, and runs one test for each
//! processor, although most of these only wait. Here each test is a process of its own, which also
//! keeps one test's descriptors and locks out of the programs that another starts.

mod admission;
mod process;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Mutex;

pub use inventory::submit;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

use crate::needs;

/// Names the one test that this process is to run itself. Set it by hand for a debugger.
pub(crate) const ONLY: &str = "ASPEN_TEST_ONLY";

/// What `#[test]` registers.
pub struct Test {
    /// With the name of the crate in front.
    pub path: &'static str,
    pub run: fn(),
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

/// The `main` of a test program. Tests whose names begin with one of `first` start first, in that
/// order: a long wait costs nothing while other tests are left to use the processors.
pub fn run(first: &[&str]) -> ExitCode {
    let mut tests: Vec<&Test> = inventory::iter::<Test>.into_iter().collect();
    if let Ok(name) = std::env::var(ONLY) {
        let test = tests.iter().find(|test| test.name() == name);
        (test.expect("a test of that name").run)();
        return ExitCode::SUCCESS;
    }
    let rank = |name: &str| first.iter().position(|prefix| name.starts_with(prefix));
    tests.sort_by_key(|test| (rank(test.name()).unwrap_or(first.len()), test.name()));

    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(admission::MOST);
    let capture = !arguments.nocapture;
    let trials = tests.iter().map(|test| {
        let name = test.name();
        Trial::ignorable_test(name, move || trial(name, capture))
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    let missing = MISSING.lock().unwrap();
    if !missing.is_empty() {
        let ignored = conclusion.num_ignored;
        eprintln!("{ignored} tests did not run, or only in part. To run them:");
        eprintln!("{}", needs::advice(&missing));
    }
    conclusion.exit_code()
}

fn trial(name: &str, capture: bool) -> Result<Completion, Failed> {
    let _admitted = admission::wait();
    let missing = process::run(name, capture)?;
    if missing.is_empty() {
        return Ok(Completion::Completed);
    }
    let reason = format!("needs {}", Vec::from_iter(missing.clone()).join(", "));
    MISSING.lock().unwrap().extend(missing);
    Ok(Completion::ignored_with(reason))
}
