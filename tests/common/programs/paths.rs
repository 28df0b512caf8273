//! Where the repository, the programs under test and cargo's other output are.
//!
//! Cargo tells these paths at compile time only to the test programs, not to a library. So they are
//! found at run time.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The path of `aspen-node`.
pub fn node_program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| program("aspen-node"));
    &PATH
}

/// The path of `aspen-migrate`.
pub fn migrate_program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| program("aspen-migrate"));
    &PATH
}

/// The path of `aspenctl`.
pub fn ctl_program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| program("aspenctl"));
    &PATH
}

/// The paths of all three programs.
pub fn all_programs() -> [&'static str; 3] {
    [node_program(), migrate_program(), ctl_program()]
}

fn program(name: &str) -> String {
    std::env::var(format!("CARGO_BIN_EXE_{name}")).expect("cargo must run the tests")
}

/// The top directory of the repository.
pub fn repository() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    tests.parent().unwrap()
}

/// The directory that cargo builds in.
pub fn target_dir() -> &'static Path {
    let profile_dir = Path::new(node_program()).parent().unwrap();
    profile_dir.parent().unwrap()
}

/// A directory for files that outlive a test: the same as `CARGO_TARGET_TMPDIR`.
pub fn target_tmp_dir() -> PathBuf {
    let dir = target_dir().join("tmp");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}
