//! `aspen-migrate` as the guide's users see it: output, exit codes, paths, signals and locks.

mod other_processes;
mod output;
mod paths;
mod sqlite_sources;

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use common::fixture::{self, Scratch, scratch};
use common::paths::migrate_program;
use common::{finished, read};

/// The guide's "Expected Output", except that the fixture has applied one more entry.
pub(crate) const GUIDE: &str = "\
Aspen State Machine Migration Tool
===================================
Source (redb):  data/node-1/state-machine.redb
Target (SQLite): data/node-1/state-machine.db

[1/6] Opening source redb database...
[2/6] Reading all key-value pairs from redb...
      Found 1234 key-value pairs
[3/6] Reading metadata from redb...
      Last applied log: term=5, index=1235
[4/6] Creating target SQLite database...
[5/6] Migrating data to SQLite...
      Migration complete!
[6/6] Verifying migration integrity...
      Count verification: 1234 keys
      Data verification: 100 of 1234 keys sampled
      Metadata verification: passed
      Verification passed!

Migration Summary
=================
  Keys migrated:  1234
  Source:         data/node-1/state-machine.redb
  Target:         data/node-1/state-machine.db
  Verified:       true

Next steps:
  1. Backup the original redb file
  2. Update configuration to use SQLite storage
  3. Restart the Aspen node
";

/// The lines of a verification, with `--verify` alone, and otherwise.
const SAMPLED: &str = "\
[6/6] Verifying migration integrity...
      Count verification: 1234 keys
      Data verification: 100 of 1234 keys sampled
      Metadata verification: passed
      Verification passed!
";
const FULL: &str = "\
[6/6] Verifying migration integrity...
      Count verification: 1234 keys
      Data verification: all 1234 keys verified
      Metadata verification: passed
      Checksum verification: passed (CHECKSUM)
      Verification passed!
";
/// xxh3-128 of the fixture's rows, as another implementation computes it.
const CHECKSUM: &str = "db690165b7ecae32f24a26430839e360";

const REDB: &str = "data/node-1/state-machine.redb";
const SQLITE: &str = "data/node-1/state-machine.db";

/// A directory with a legacy node's data at the guide's path.
fn legacy_node() -> Scratch {
    let (work, data) = (scratch(), fixture::one("legacy", "plain").unpack());
    std::fs::create_dir_all(work.join("data")).unwrap();
    std::fs::rename(&*data, work.join("data/node-1")).unwrap();
    work
}

/// The command that converts `source` to `target`, with `work` as its working directory.
fn tool(work: &Path, source: impl AsRef<OsStr>, target: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(migrate_program());
    command.current_dir(work).arg("--source").arg(source);
    command.arg("--target").arg(target);
    command
}

fn run(command: &mut Command) -> common::Run {
    finished(&command.output().unwrap())
}

fn rows_of(database: &Path) -> String {
    read::rows_sha256(&read::sqlite_table(database, "state_machine_kv"))
}

fn plain_rows() -> String {
    fixture::one("legacy", "plain").state().rows_sha256.clone()
}
