//! The command line of `aspen-migrate`.

use std::path::PathBuf;

use clap::Parser;
use clap::builder::TypedValueParser as _;

use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;

/// Convert an Aspen state machine between redb and SQLite, offline.
///
/// Stop the node first. A redb source is converted to SQLite, and a SQLite source to redb. The
/// source is never changed.
///
/// The copy is always compared with every row of the source. The target appears only once it is
/// complete and has passed that verification.
///
/// The target is for this release. To go back to the legacy release, add --for-legacy.
#[derive(Debug, Parser)]
#[command(name = "aspen-migrate", version, after_help = EXAMPLES)]
pub struct MigrateArguments {
    /// Path to the source database
    #[arg(long, value_name = "PATH", value_parser = visible_path().try_map(standard_stream::refuse))]
    pub source: PathBuf,
    /// Path to the target database, which must not exist
    #[arg(long, value_name = "PATH", value_parser = visible_path().try_map(standard_stream::refuse))]
    pub target: PathBuf,
    /// Report the verification in the words of the legacy tool. All rows are compared in any case
    #[arg(long)]
    pub verify: bool,
    /// Report that every key was verified, and the checksum of all data. This is the default
    #[arg(long)]
    pub(crate) full_verify: bool,
    /// Write a state machine for the legacy release, and a Raft log in the same directory. Name the
    /// target state-machine.db to get SQLite, which is the safer legacy backend. Any other name
    /// gives redb
    #[arg(long)]
    pub for_legacy: bool,
    /// Check the source and the disk space, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
    /// Print only errors and warnings
    #[arg(long, short, conflicts_with = "json")]
    pub(crate) quiet: bool,
}

const EXAMPLES: &str = "\
Examples:
  Migrate a stopped node to SQLite:
    aspen-migrate --source /var/lib/aspen/state-machine.redb \\
                  --target /var/lib/aspen/state-machine.db

  See whether it would work:
    aspen-migrate --source state-machine.redb --target state-machine.db --dry-run

  Go back to redb, keeping what was written since:
    aspen-migrate --source state-machine.db --target state-machine.redb

  Go back to the legacy release, keeping what was written since:
    mkdir /var/lib/aspen-legacy
    aspen-migrate --source /var/lib/aspen/state-machine.db \\
                  --target /var/lib/aspen-legacy/state-machine.db --for-legacy

Exit status:
  0 done, 64 usage, 65 wrong data, 66 no source, 73 target exists,
  74 I/O error or disk full, 75 locked or interrupted (try again),
  77 not permitted, 78 something on this machine must be set up first";
