//! The command line of `aspen-node`.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Parser;

use super::environment::environment;
use super::start_checks::check_config;
use aspen_base::config::settings::Settings;
use aspen_base::config::{
    self, ConfigError, ConfigProblem, LegacyFlags, LoadedConfig, Loader, Overrides, ReadBy,
    service_variables,
};
use aspen_base::os::own_unit;
use aspen_migration::migration::detect::facts::host_evidence::service_of_config;

/// One node of an Aspen cluster: a Raft key-value store run by systemd.
///
/// Without any configuration it is node 1, keeps its data in ./data/node-1 and
/// listens on 127.0.0.1:8080. A legacy redb state machine in the data directory
/// is migrated to SQLite at start, with a backup, before the node is ready.
///
/// Precedence, highest first: command line, environment (ASPEN_..., see
/// --check-config), systemd's credentials, configuration file, defaults.
///
/// The file, variables and flags of the legacy release are accepted too; see
/// /usr/share/doc/aspen/docs/migrate/legacy-reference.md.
#[derive(Clone, Debug, Parser)]
#[command(name = "aspen-node", version, after_help = EXAMPLES)]
pub struct NodeArguments {
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    legacy_flags: LegacyFlags,
    /// Print the effective configuration and where each value comes from; fail if it is wrong,
    /// contradicts the data, or names an address on which the node cannot listen
    #[arg(long)]
    pub(crate) check_config: bool,
    /// Check the data directory and print what a start would do, or why it would fail; change
    /// nothing
    #[arg(long, conflicts_with = "check_config")]
    pub(super) dry_run: bool,
    /// The settings with which these arguments have started a node.
    #[arg(skip)]
    running: Option<Box<Settings>>,
}

const EXAMPLES: &str = "\
Examples:
  aspen-node                                     run with no configuration at all
  aspen-node --config config.toml                run with this configuration
  systemctl start aspen-node                     start the service, with its own data
  ASPEN_STORAGE_BACKEND=sqlite aspen-node        migrate any redb data, then serve it
  aspen-node --check-config                      show the settings and their origins
  aspen-node --config config.toml --dry-run      show what a start would do

Signals:
  SIGTERM, SIGINT  stop cleanly (a migration is left for the next start)
  SIGHUP           reload log filter, tokens, connection limit and certificates, reopen the
                   log file; a log message names what needs a restart

Exit status:
  0 stopped as asked, 64 usage, 65 wrong data, 66 the data is missing, 70 a
  bug, 74 I/O error or disk full, 75 locked (try again), 77 not permitted, 78
  configuration";

impl NodeArguments {
    pub(super) fn of_running_node(&self, settings: &Settings) -> Self {
        Self {
            running: Some(Box::new(settings.clone())),
            ..self.clone()
        }
    }

    /// Loads a configuration that has no problem, and that fits the data of the running node.
    /// `adopted_id` counts if no source gives an id.
    pub(super) fn load(&self, adopted_id: Option<u64>) -> Result<LoadedConfig, ConfigError> {
        let loaded = config::without_conflicts(self.load_for_start(&|_| adopted_id)?)?;
        if let Some(running) = &self.running {
            check_config::require_fit_for_restart(running, &loaded)?;
        }
        Ok(loaded)
    }

    /// Loads the configuration, and returns the conflicts between its values beside it: the caller
    /// must refuse them. If no source gives an id, `stored_id` looks for it in the data directory.
    pub(super) fn load_for_start(
        &self,
        stored_id: &dyn Fn(&Path) -> Option<u64>,
    ) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
        let stores = config::CREDENTIAL_STORES.map(Path::new);
        let is_check = self.check_config || self.dry_run;
        let loader = Loader {
            overrides: &self.overrides,
            legacy_flags: &self.legacy_flags,
            default_file: Path::new(config::DEFAULT_FILE),
            credential_stores: if is_check { &stores } else { &[] },
            reader: ReadBy::Node,
            stored_id,
        };
        let own = environment();
        let (loaded, conflicts) = loader.load(own.clone())?;
        // A check in a shell would otherwise compare the data with an ID that the service does not use.
        if self.check_config
            && own_unit::node_service().is_none()
            && let Some(service) = service_of_config(&loaded)
        {
            let mut variables = BTreeMap::from_iter(service_variables::identity_in(&service));
            variables.extend(own);
            return loader.load(variables);
        }
        Ok((loaded, conflicts))
    }
}
