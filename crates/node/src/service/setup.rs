//! Prepares the process for a start: loads the configuration, and sets up logging. `--check-config`
//! and `--dry-run` end here.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use super::environment::environment;
use super::error::NodeError;
use super::http_socket::HttpSocket;
use super::reload::{self, Configuration};
use super::start_checks::{self, check_config, check_legacy_unit, check_manual_start, dry_run};
use super::start_watchdog::StartWatchdog;
use super::{Lifecycle, NodeArguments, own_credentials};
use crate::http::ListenerAccess;
use aspen_base::config::{ConfigError, LoadedConfig, legacy_unit};
use aspen_base::fs::names::DataDir;
use aspen_base::os::system_resources;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::telemetry;
use aspen_migration::migration::detect::request::PlanCaller;
use aspen_migration::migration::detect::standalone;

/// What remains to be done after the setup.
pub(super) enum Setup {
    /// Start the node, on the HTTP socket of the previous process if it has left one.
    Start(Box<Lifecycle>, Option<TcpListener>),
    /// Nothing: the command line asked only for a check, and the check has passed.
    CheckPassed,
}

pub(super) fn set_up(arguments: &NodeArguments, notify: &Notify) -> Result<Setup, NodeError> {
    // First, so that the socket closes with this process if the start fails.
    let inherited_socket = HttpSocket::inherit(notify);
    system_resources::prepare()?;
    let watchdog = StartWatchdog::start(notify).map_err(NodeError::WatchdogThread)?;
    let loaded = match legacy_unit::value_in(&environment()) {
        _ if arguments.check_config || arguments.dry_run => load_config(arguments, &watchdog)?,
        Some(found_in) => load_in_legacy_unit(arguments, &watchdog, Path::new(found_in))
            .map_err(|error| NodeError::InLegacyUnit(Box::new(error)))?,
        None => {
            check_legacy_unit::refuse_unprepared_unit()?;
            let loaded = load_config(arguments, &watchdog)?;
            check_legacy_unit::refuse_empty_stand_in(&loaded)?;
            loaded
        }
    };
    if arguments.check_config {
        check_legacy_unit::check_stand_in(&loaded)?;
    }
    let (access, certificate_warnings) = ListenerAccess::from_section(&loaded.settings.http)?;

    if arguments.check_config {
        // systemd sets this variable for `ExecReload=`, whose failure is that of the reload.
        if std::env::var_os("MAINPID").is_some() {
            own_credentials::require_current(&loaded)?;
        }
        check_config::run(loaded, certificate_warnings)?;
        return Ok(Setup::CheckPassed);
    }
    check_manual_start::ensure_service_data_dir(&loaded)?;
    if arguments.dry_run {
        watchdog.end();
        dry_run::run(&loaded)?;
        return Ok(Setup::CheckPassed);
    }

    own_credentials::require_passed(&loaded)?;
    watchdog.step("log");
    let log = telemetry::init_section(&loaded.settings.log)?;
    reload::warn_of_certificate(&loaded.settings.http, &certificate_warnings);
    let arguments = arguments.of_running_node(&loaded.settings);
    let configuration = Configuration::new(arguments, loaded, access, log);
    let lifecycle = Lifecycle::new(configuration, notify.clone(), watchdog);
    Ok(Setup::Start(Box::new(lifecycle), inherited_socket))
}

fn load_in_legacy_unit(
    arguments: &NodeArguments,
    watchdog: &StartWatchdog,
    found_in: &Path,
) -> Result<LoadedConfig, NodeError> {
    let loaded = load_config(arguments, watchdog)?;
    let errors = || start_checks::run(&loaded, PlanCaller::Start, Arc::default()).1;
    check_legacy_unit::require_plain_start(&loaded, found_in, errors)?;
    Ok(loaded)
}

/// If settings conflict, the error also lists what else would prevent the start, so that the operator
/// can fix everything at once.
fn load_config(
    arguments: &NodeArguments,
    watchdog: &StartWatchdog,
) -> Result<LoadedConfig, NodeError> {
    let (loaded, conflicts) =
        arguments.load_for_start(&|dir| standalone::legacy_id(&DataDir::new(dir)))?;
    if conflicts.is_empty() {
        return Ok(loaded);
    }
    watchdog.end();
    let error = NodeError::Config(ConfigError::Invalid(conflicts));
    if arguments.check_config {
        return Err(error);
    }
    Err(dry_run::with_other_errors(error, &loaded))
}
