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

/// Runs the tests of the `previous` library against this node, and lets them import `library`.
fn run_tests_of(previous: &Path, library: &Path) {
    let status = python::with_library()
        .args(["-m", "unittest", "discover", "-s"])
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
