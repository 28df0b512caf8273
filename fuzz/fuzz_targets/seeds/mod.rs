//! The inputs that a target starts from. Each target makes its own in its `init`, mostly from the
//! project's fixtures, so they follow every change of a format.
#![allow(dead_code)] // no target needs all of this

use std::path::{Path, PathBuf};
use std::process::Command;

/// A machine on which `aspenctl` has upgraded a member of a cluster.
pub(crate) const MACHINE: &str = "release-0.9.0/machines/cluster-upgraded-1";

/// Writes the seeds into the directory `FUZZ_SEEDS`, if that is set.
pub(crate) fn write<T: AsRef<[u8]>>(seeds: impl IntoIterator<Item = T>) {
    if let Some(dir) = std::env::var_os("FUZZ_SEEDS") {
        for (number, seed) in seeds.into_iter().enumerate() {
            std::fs::write(Path::new(&dir).join(number.to_string()), seed).expect("a seed");
        }
    }
}

fn in_project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// A text file of the project.
pub(crate) fn text(path: &str) -> String {
    std::fs::read_to_string(in_project(path)).expect(path)
}

/// The files of the project's directory `dir` whose names end with `suffix`.
pub(crate) fn texts(dir: &str, suffix: &str) -> Vec<String> {
    let entries = std::fs::read_dir(in_project(dir)).expect(dir);
    let names = entries.map(|entry| entry.expect(dir).file_name().display().to_string());
    let names = names.filter(|name| name.ends_with(suffix));
    let texts = Vec::from_iter(names.map(|name| text(&format!("{dir}/{name}"))));
    assert!(!texts.is_empty(), "{dir} has no file *{suffix}");
    texts
}

/// The file of this name in the archive `fixture`, which is below `tests/fixtures`.
pub(crate) fn unpacked(fixture: &str, name: &str) -> Vec<u8> {
    let archive = in_project(&format!("tests/fixtures/{fixture}.tar.zst"));
    let mut tar = Command::new("tar");
    tar.arg("-xOf").arg(archive).args(["--no-anchored", name]);
    let output = tar.output().expect("tar");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{fixture}: {error}");
    output.stdout
}

/// What a byte that holds a kind, a length or a position becomes: nothing, too much, or off by one.
pub(crate) fn wrong_values(byte: u8) -> [u8; 3] {
    [0, u8::MAX, byte.wrapping_add(1)]
}
