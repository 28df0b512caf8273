//! Programs that use the previous release's Python library keep working. That release's `aspenctl`
//! runs its Rust library against this node.

use std::path::{Path, PathBuf};

use common::paths::{node_program, repository};
use common::previous_release::previous_release;
use common::python;

/// The previous release's `clients/python`.
fn previous_library() -> Option<PathBuf> {
    let library = previous_release()?.with_file_name("python");
    python::is_provided().then_some(library)
}

/// These script a mock's response to the very first request, which is now a roll call of the endpoints. The
/// library's own tests have them in that form.
const BEFORE_ROLL_CALL: [&str; 3] = [
    "test_a_head_without_an_end_is_not_read_to_the_time_limit",
    "test_a_kept_connection_has_the_time_limit_of_its_present_request",
    "test_a_write_is_in_doubt_if_its_node_dies_before_it_responds",
];

/// Runs the tests in the directory of the first argument, except those that the others name.
const RUNNER: &str = "
import sys, unittest
class Loader(unittest.TestLoader):
    def getTestCaseNames(self, case):
        return [it for it in super().getTestCaseNames(case) if it not in sys.argv[2:]]
unittest.main(None, argv=['', 'discover', '-s', sys.argv[1]], testLoader=Loader())
";

/// Runs the tests of the `previous` library against this node, and lets them import `library`.
fn run_tests_of(previous: &Path, library: &Path, left_out: &[&str]) {
    let status = python::with_library()
        .args(["-c", RUNNER])
        .arg(previous.join("tests"))
        .args(left_out)
        .env("PYTHONPATH", library)
        .env("NODE_PROGRAM", node_program())
        .status();
    assert!(status.unwrap().success());
}

#[test(slow)]
fn the_python_library_keeps_its_names_and_signatures() {
    let Some(previous) = previous_library() else {
        return;
    };
    let status = python::with_library()
        .arg(repository().join("tests/compatibility/python_signatures.py"))
        .arg(previous)
        .arg(repository().join("clients/python"))
        .status();
    assert!(status.unwrap().success());
}

#[test(slow)]
fn the_python_library_passes_the_tests_of_the_previous_release() {
    if let Some(previous) = previous_library() {
        run_tests_of(
            &previous,
            &repository().join("clients/python"),
            &BEFORE_ROLL_CALL,
        );
    }
}

#[test(slow)]
fn the_previous_python_library_works_with_this_node() {
    if let Some(previous) = previous_library() {
        run_tests_of(&previous, &previous, &[]);
    }
}
