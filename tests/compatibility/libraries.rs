//! Programs that use the previous release's Python library keep working. That release's `aspenctl`
//! runs its Rust library against this node.

use std::path::{Path, PathBuf};

use common::paths::{node_program, repository};
use common::previous_release::previous_release;
use common::python;

/// Runs the tests in a directory, except those that depend on how that release worked: on aiohttp, and
/// on the requests with which it waited for a lock. This release has its own version of each.
const RUN_TESTS: &str = "
import sys, unittest
sys.path.insert(0, sys.argv[1])
from test_asyncio import Interface, Queue
from test_locks import Locks
del Interface.test_only_the_async_client_needs_aiohttp
del Queue.test_locks_watches_and_mirrors_do_not_wait_in_the_queue
del Locks.test_a_lock_that_was_acknowledged_late_is_renewed_before_it_is_returned
unittest.main(None, argv=['unittest', 'discover', '-s', sys.argv[1]])
";

/// The previous release's `clients/python`.
fn previous_library() -> Option<PathBuf> {
    let library = previous_release()?.with_file_name("python");
    python::is_provided().then_some(library)
}

/// Runs the tests of the `previous` library against this node, and lets them import `library`.
fn run_tests_of(previous: &Path, library: &Path) {
    let status = python::with_library()
        .args(["-c", RUN_TESTS])
        .arg(previous.join("tests"))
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
        run_tests_of(&previous, &repository().join("clients/python"));
    }
}

#[test(slow)]
fn the_previous_python_library_works_with_this_node() {
    if let Some(previous) = previous_library() {
        run_tests_of(&previous, &previous);
    }
}
