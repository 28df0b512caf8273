//! The command line of `aspen-node`.

use std::path::Path;

use clap::Parser;

use crate::config::{self, ConfigError, Loaded, Overrides};

/// One node of an Aspen cluster: a Raft key-value store run by systemd.
///
/// Without any configuration it is node 1, keeps its data in ./data/node-1 and
/// listens on 127.0.0.1:8080. A legacy redb state machine in the data directory
/// is migrated to SQLite at start, with a backup, before the node is ready.
///
/// Precedence, highest first: command line, environment (ASPEN_..., see
/// --check-config), systemd's credentials, configuration file, defaults.
#[derive(Clone, Debug, Parser)]
#[command(name = "aspen-node", version, after_help = EXAMPLES)]
pub struct NodeArguments {
    #[command(flatten)]
    overrides: Overrides,
    /// Print the effective configuration and where each value comes from, and exit
    #[arg(long)]
    pub check_config: bool,
}

const EXAMPLES: &str = "\
Examples:
  aspen-node                                     run with no configuration at all
  aspen-node --config config.toml                run with this configuration
  systemctl start aspen-node                     start the service, with its own data
  ASPEN_STORAGE_BACKEND=sqlite aspen-node        migrate any redb data, then serve it
  aspen-node --check-config                      show the settings and their origins

Signals:
  SIGTERM, SIGINT  stop cleanly (a migration is left for the next start)
  SIGHUP           reload log filter, tokens, connection limit and certificates, reopen the
                   log file; a log message names what needs a restart

Exit status:
  0 stopped as asked, 64 usage, 65 wrong data, 66 the data was taken away, 70 a
  bug, 74 I/O error or disk full, 75 locked (try again), 77 not permitted, 78
  configuration";

impl NodeArguments {
    pub(super) fn load(&self) -> Result<Loaded, ConfigError> {
        let file = Path::new(config::DEFAULT_FILE);
        match self.check_config {
            true => config::load_as_service(&self.overrides, std::env::vars_os(), file),
            false => config::load(&self.overrides, std::env::vars_os(), file),
        }
    }
}
