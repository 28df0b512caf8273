//! The Python that `.ci/run --install` provides.

use std::path::PathBuf;
use std::process::Command;

use crate::paths::repository;

/// A link to the system's Python, which may have been removed.
pub fn program() -> PathBuf {
    repository().join("target/generators/bin/python")
}

/// Skips the test if there is none.
pub fn is_provided() -> bool {
    let exists = program().exists();
    if !exists {
        crate::skip("tools from PyPI and npm");
    }
    exists
}

/// A Python that can import `aspen_client`, and writes nothing into the repository.
pub fn with_library() -> Command {
    let mut command = Command::new(program());
    command
        .arg("-B")
        .env("PYTHONPATH", repository().join("clients/python"));
    command
}
