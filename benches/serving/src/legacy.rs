//! Data directories of a single legacy node.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::common::Result;
use crate::{Bench, root};

pub(crate) const FILES: [&str; 2] = ["state-machine.redb", "raft-log.redb"];

/// Runs the fixtures' generator with `flags`, unless an earlier run has made this `kind` and size.
pub(crate) fn generate(bench: &Bench, kind: &str, keys: u64, flags: &str) -> Result<PathBuf> {
    let name = format!("{kind}-{keys}");
    if bench.dir.join(&name).join("facts.json").exists() {
        return Ok(bench.dir.join(name));
    }
    let dir = bench.empty_dir(&name)?;
    let words = format!("bench --rows {keys} --key-prefix key- --key-bytes 11 {flags} --out");
    let mut generator = generator(bench);
    generator.stdout(Stdio::null());
    match generator.args(words.split(' ')).arg(&dir).status()? {
        status if status.success() => Ok(dir),
        status => Err(format!("the generator failed: {status}").into()),
    }
}

fn generator(bench: &Bench) -> Command {
    if let Some(program) = &bench.programs.generator {
        return Command::new(program);
    }
    let words = "run --quiet --release --manifest-path tests/fixtures/generator/Cargo.toml \
                 --target-dir target/generator --";
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root()).args(words.split(' '));
    cargo
}

/// Makes the server's directory `name`. Hard links are enough, because a migration never writes to
/// its sources.
pub(crate) fn install(bench: &Bench, generated: &Path, name: &str) -> Result<PathBuf> {
    let dir = bench.empty_dir(name)?;
    std::fs::create_dir(dir.join("data"))?;
    for file in FILES {
        std::fs::hard_link(generated.join(file), dir.join("data").join(file))?;
    }
    Ok(dir)
}
