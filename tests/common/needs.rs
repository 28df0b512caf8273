//! What a test needs beyond Rust and gcc. A test that lacks something calls [`skip`] and returns;
//! the harness then reports it as ignored, and says how to get what is missing.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// Names the file in which a test lists what it lacks, for the harness.
pub(crate) const REPORT_FILE: &str = "ASPEN_TEST_NEEDS_FILE";
/// Lines of a need and where it comes from; `.ci/run` installs by them.
const SOURCES: &str = include_str!("../needs.txt");

/// Whether a test that cannot run here must fail instead of being ignored.
pub fn all_tests_required() -> bool {
    std::env::var("ASPEN_REQUIRE_ALL_TESTS").is_ok_and(|value| value == "1")
}

/// Has this test reported as ignored, because this machine lacks `what`, which `tests/needs.txt`
/// should list. Fails where all tests are required.
pub fn skip(what: &str) {
    assert!(!all_tests_required(), "this needs {what}");
    report(what);
}

/// Like [`skip`], for what only `.ci/run --release` provides.
pub fn skip_until_release(what: &str) {
    if crate::seed::is_sampled() {
        report(what);
    } else {
        skip(what);
    }
}

fn report(what: &str) {
    let report = std::env::var_os(REPORT_FILE);
    let report = report.unwrap_or_else(|| panic!("this needs {what}"));
    let mut report = std::fs::File::options().append(true).open(report).unwrap();
    report.write_all(format!("{what}\n").as_bytes()).unwrap();
}

/// Whether the programs under test can pretend to be of the next release; [`skip`]s if not.
pub fn has_next_release() -> bool {
    if !cfg!(debug_assertions) {
        skip("a debug build");
    }
    cfg!(debug_assertions)
}

/// Whether all these programs can be run; [`skip`]s for those that are missing.
pub fn has(programs: &[&str]) -> bool {
    let missing = programs.iter().filter(|program| find(program).is_none());
    missing.map(|program| skip(program)).count() == 0
}

/// The preload library of Debian's faketime; [`skip`]s if it is missing.
pub fn faketime_library() -> Option<&'static Path> {
    let places = [
        "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
        "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    ];
    let found = places.map(Path::new).into_iter().find(|it| it.exists());
    if found.is_none() {
        skip("faketime");
    }
    found
}

/// Where a program is, by the search path.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files = std::env::split_paths(&path).map(|dir| dir.join(program));
    files.find(|file| file.is_file())
}

/// The commands that provide `missing`, one a line.
pub(crate) fn advice(missing: &BTreeSet<String>) -> String {
    let (mut packages, mut steps) = (BTreeSet::new(), BTreeSet::new());
    for need in missing {
        let mut rows = SOURCES.lines().filter_map(|line| line.split_once(": "));
        match rows.find(|(name, _)| name == need).map(|(_, how)| how) {
            Some(how) => match how.strip_prefix("apt ") {
                Some(package) => packages.insert(package),
                None => steps.insert(format!("  {how}\n")),
            },
            None => steps.insert(format!("  provide {need}\n")),
        };
    }
    let install = (!packages.is_empty()).then(|| {
        let packages = Vec::from_iter(packages).join(" ");
        format!("  apt-get install --no-install-recommends {packages}\n")
    });
    let steps: String = install.into_iter().chain(steps).collect();
    steps + "Or run .ci/run --release as root, which provides everything.\n"
}
