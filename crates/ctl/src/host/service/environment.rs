//! The variables that the service gives this machine's node, so that `aspenctl` finds its address and token.
//!
//! The running node's process has them. Only if that cannot be read, systemd is asked for the unit's
//! settings. systemd names the environment files but does not tell their content, so they are read here.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use procfs::process::Process;

use super::PackagedService;
use crate::host::read_text;
use crate::host::systemd::{self, UnitFacts, running};
use aspen_base::config::launch::Launch;
use aspen_base::config::service_variables::{DEFAULT_ENVIRONMENT_FILE, assignments_in};
use aspen_base::config::{ConfigError, DEFAULT_FILE, LoadedConfig};
use aspen_base::fs::durable;

const CONFIG: &str = "ASPEN_CONFIG";
/// The flags that matter to a client, each with the variable that no other one overrides.
const FLAGS: [(&str, &str); 2] = [("--config", CONFIG), ("--http-addr", "ASPEN_HTTP__LISTEN")];

/// The service that a command without endpoints is for. `None` if its variables name another node.
pub(in crate::host) fn local_service() -> Option<PackagedService> {
    let own = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let config = own(CONFIG).map(PathBuf::from);
    let service = PackagedService::with_config(config.as_deref());
    let is_other = own("ASPEN_HTTP_ADDR")
        .or(own("ASPEN_HTTP__LISTEN"))
        .is_some()
        || config.is_some_and(|file| file != service.config_file());
    (systemd::is_running() && !is_other).then_some(service)
}

/// The configuration with which a backup's unit reaches its node: see `nightly_backup`.
pub(in crate::host) fn backup_config_file() -> Option<PathBuf> {
    let dirs = std::env::var_os("RUNTIME_DIRECTORY")?;
    Some(
        std::env::split_paths(&dirs)
            .next()?
            .join("aspen-backup.toml"),
    )
}

/// The variables of this process, on top of those of the service.
pub(crate) fn of_local_node() -> Vec<(OsString, OsString)> {
    if let Some(file) = backup_config_file().filter(|file| durable::exists(file)) {
        let no_credentials = (
            "CREDENTIALS_DIRECTORY".into(),
            durable::parent(&file).into(),
        );
        return vec![no_credentials, (CONFIG.into(), file.into())];
    }
    let mut variables = local_service()
        .map(|service| of_service(&service))
        .unwrap_or_default();
    variables.extend(std::env::vars_os().filter(|(_, value)| !value.is_empty()));
    variables.into_iter().collect()
}

/// Empty if no node could start with them: one that runs was started with others.
pub(in crate::host) fn of_service(service: &PackagedService) -> BTreeMap<OsString, OsString> {
    let unit = service.serving_unit();
    let mut launch = launch_of(&unit);
    launch.add_variables_of_drop_in(&unit);
    let mut variables = variables_of(&launch);
    // A user who may not read the file can still use the address.
    let is_readable = |file: &String| read_text(Path::new(file)).is_some();
    variables.retain(|name, value| name != CONFIG || is_readable(value));
    let variables = BTreeMap::from_iter(
        variables
            .into_iter()
            .map(|(name, value)| (name.into(), value.into())),
    );
    match LoadedConfig::of_local_node(variables.clone(), Path::new(DEFAULT_FILE)) {
        Ok(_) => variables,
        Err(ConfigError::Read { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            variables
        }
        Err(_) => BTreeMap::new(),
    }
}

fn launch_of(name: &str) -> Launch {
    // The usual place, which spares most commands the wait for systemd.
    if let Some(launch) = running::launch_in(&format!("/system.slice/{name}")) {
        return launch;
    }
    let unit = UnitFacts::if_available(name).unwrap_or_else(|| {
        let mut unit = UnitFacts::default();
        unit.environment_files.push(DEFAULT_ENVIRONMENT_FILE.into());
        unit
    });
    if unit.is_up()
        && !unit.control_group.is_empty()
        && let Some(launch) = running::launch_in(&unit.control_group)
    {
        return launch;
    }
    let in_unit = unit.environment.iter().filter_map(|it| it.split_once('='));
    let mut variables =
        BTreeMap::from_iter(in_unit.map(|(name, value)| (name.into(), value.into())));
    for file in &unit.environment_files {
        variables.extend(assignments_in(&read_text(file).unwrap_or_default()));
    }
    variables.retain(|name, _| !unit.unset_variables.contains(name));
    // Anyone may read a command line.
    let arguments = Process::new(unit.main_pid).and_then(|main| main.cmdline());
    Launch {
        arguments: arguments.unwrap_or(unit.command),
        variables,
        directory: Path::new("/").join(unit.working_directory),
    }
}

/// Aspen's own variables, with the flags as variables that override them.
fn variables_of(launch: &Launch) -> BTreeMap<String, String> {
    let mut variables = launch.variables.clone();
    variables.retain(|name, _| name.to_uppercase().starts_with("ASPEN"));
    let parts = Vec::from_iter(launch.arguments.iter().flat_map(|word| word.splitn(2, '=')));
    for (flag, name) in FLAGS {
        if let Some([_, value]) = parts.windows(2).find(|pair| pair[0] == flag) {
            variables.insert(name.to_owned(), (*value).to_owned());
        }
    }
    if let Some(file) = variables.get_mut(CONFIG) {
        *file = launch.absolute(Path::new(file)).display().to_string();
    }
    variables
}
