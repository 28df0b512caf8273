//! The settings of a node that runs this release in its legacy unit.
//!
//! The package, or `aspenctl upgrade --keep-unit`, gives such a unit a drop-in that sets [`VARIABLE`], and
//! copies none of its settings. With that variable, each start reads them as the legacy program did, so it
//! finds the same data, ID and address whatever the operator has edited since:
//!
//! - Only `--config` names a file, and systemd's state directory is not the default for the data.
//! - A flag overrides the file, and the file a legacy variable. But the variable chooses the backend.
//! - What the legacy program skipped is skipped, unless it was meant to protect the API.
//!
//! The node also stands in for a packaged service, which [`SERVICE_VARIABLE`] names. It has that service's
//! tokens, so they are in force where the manual puts them, and stay when the node moves there.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::keys::protection_names::{is_protective_key, is_protective_variable};
use super::keys::{key_names, legacy_keys};
use super::sources::fragments::{ConfigProblem, ConfigSource, Fragment, Origin};
use super::unit_credentials::invocation_link;
use super::unit_file::UnitSettings;

/// Its value is the directory in which the installation has found the node's data, or [`NO_DATA`].
pub const VARIABLE: &str = "ASPEN_LEGACY_UNIT";
pub const NO_DATA: &str = "new";
/// Its value is the configuration file of the packaged service.
pub const SERVICE_VARIABLE: &str = "ASPENCTL_SERVICE_CONFIG";
/// The name of the drop-in.
pub const DROP_IN: &str = "zz-aspenctl-package.conf";
/// Exists from before the package replaces a legacy program until the legacy units have their drop-ins.
pub const PENDING_FILE: &str = "/etc/aspen-upgrade-pending";

pub(super) const BACKEND: &str = "cluster.storage_backend";
pub(super) const LISTEN: &str = "http.listen";
const DEFAULT_LISTEN: &str = "127.0.0.1:8080";

/// The value of [`VARIABLE`].
pub fn value_in(variables: &[(OsString, OsString)]) -> Option<&OsStr> {
    let found = variables.iter().find(|(name, _)| name == VARIABLE);
    found.map(|(_, value)| value.as_os_str())
}

/// The value of [`SERVICE_VARIABLE`].
pub fn service_config_in(variables: &[(OsString, OsString)]) -> Option<&Path> {
    let found = variables.iter().find(|(name, _)| name == SERVICE_VARIABLE);
    found.map(|(_, value)| Path::new(value))
}

pub fn drop_in_of(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.d/{DROP_IN}").into()
}

/// The variables that the drop-in gives the processes of `unit`, for one whose wrapper has cleared them, as
/// `su -` does. Empty if there is no drop-in.
#[allow(clippy::disallowed_methods)] // systemd makes the link
pub fn variables_of_drop_in(unit: &str) -> Vec<(String, String)> {
    let drop_in = UnitSettings::read([&drop_in_of(unit)]);
    let mut variables = Vec::new();
    for line in drop_in.0.iter().filter(|it| it.name == "Environment") {
        for word in shlex::split(&line.value.replace("%%", "%")).unwrap_or_default() {
            let assignment = word.split_once('=');
            variables.extend(assignment.map(|(name, value)| (name.into(), value.into())));
        }
    }
    if !variables.is_empty()
        && let Ok(id) = std::fs::read_link(invocation_link(unit))
    {
        variables.push(("INVOCATION_ID".into(), id.display().to_string()));
        let credentials = format!("/run/credentials/{unit}");
        variables.push(("CREDENTIALS_DIRECTORY".into(), credentials));
    }
    variables
}

/// Removes the variables that had no effect on the legacy program, and that would stop or mislead this one.
/// Returns the names of those that look like settings.
pub(super) fn skip_variables(variables: &mut Vec<(OsString, OsString)>) -> Vec<String> {
    let mut skipped = Vec::new();
    variables.retain(|variable| {
        let name = variable.0.to_string_lossy();
        if !problems_of(variable).is_empty() && !is_meant_for_this_release(&name) {
            skipped.push(name.into_owned());
            return false;
        }
        name != "STATE_DIRECTORY"
    });
    skipped
}

fn problems_of(variable: &(OsString, OsString)) -> Vec<ConfigProblem> {
    ConfigSource::environment(std::slice::from_ref(variable)).problems
}

/// A mistake in such a variable stays an error: the node would lack a token, or would not migrate.
fn is_meant_for_this_release(name: &str) -> bool {
    if let Some(key) = legacy_keys::of_variable(name) {
        return key.path == "storage_backend";
    }
    name.contains("__")
        || is_protective_variable(name)
        || name != "RUST_LOG" && key_names::env_path(name).is_some()
}

/// Like [`skip_variables`], for the keys of a legacy file.
pub(super) fn skip_keys(file: &mut ConfigSource) -> Vec<String> {
    let is_unknown = |key: &str| key_names::lookup(&Vec::from_iter(key.split('.'))).is_none();
    let is_skipped = |problem: &mut ConfigProblem| {
        file.legacy.has_file
            && problem.key.as_deref().is_some_and(is_unknown)
            && !concerns_protection(problem)
    };
    let skipped = file.problems.extract_if(.., is_skipped);
    skipped.filter_map(|problem| problem.key).collect()
}

pub(super) fn concerns_protection(problem: &ConfigProblem) -> bool {
    problem.key.as_deref().is_some_and(is_protective_key)
}

/// The problems of those `variables` that were meant to protect the API.
pub(super) fn problems_of_protection(variables: &[(OsString, OsString)]) -> Vec<ConfigProblem> {
    let mut found = Vec::new();
    for variable in variables {
        let name = variable.0.to_string_lossy();
        let mut problems = problems_of(variable);
        problems.retain(|problem| {
            is_protective_variable(&name) || name.contains("__") && concerns_protection(problem)
        });
        found.extend(problems);
    }
    found
}

/// Sorts `given` by the legacy program's precedence, lowest first.
pub(super) fn rank(given: &mut Vec<Fragment>) {
    given.retain(|fragment| !is_legacy_default(fragment));
    given.sort_by_key(|fragment| match &fragment.origin {
        Origin::Environment(_) if fragment.path == BACKEND => 2,
        Origin::Environment(name) if legacy_keys::of_variable(name).is_some() => 0,
        _ => 1,
    });
}

/// In the legacy release, the default address did not override another source's.
pub(super) fn is_legacy_default(fragment: &Fragment) -> bool {
    let is_variable = matches!(fragment.origin, Origin::Environment(_));
    !is_variable && fragment.path == LISTEN && fragment.value.as_str() == Some(DEFAULT_LISTEN)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::launch::Launch;
    use crate::config::translate::Translation;
    use crate::config::values::Backend;
    use crate::config::{ConfigError, LoadedConfig};

    fn launch(dir: &std::path::Path, file: &str, variables: &str, flags: &str) -> Launch {
        std::fs::write(dir.join("kv.toml"), format!("node_id = 2\n{file}")).unwrap();
        let variables = format!("{VARIABLE}={NO_DATA} ASPEN_STORAGE_BACKEND=redb {variables}");
        let pairs = variables
            .split_whitespace()
            .filter_map(|it| it.split_once('='));
        Launch {
            arguments: flags.split_whitespace().map(str::to_owned).collect(),
            variables: pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            directory: dir.to_owned(),
        }
    }

    fn load(launch: &Launch) -> Result<LoadedConfig, ConfigError> {
        crate::config::without_conflicts(launch.load(None)?)
    }

    #[test]
    fn a_node_in_a_legacy_unit_has_the_settings_of_the_legacy_program() {
        let with_file = "--config kv.toml";
        for (file, variables, flags) in [
            ("", "STATE_DIRECTORY=/var/lib/aspen", "--node-id 3"),
            ("data_dir = 'unread'", "ASPEN_CONFIG=kv.toml", "--node-id 3"),
            (
                "data_dir = 'a'",
                "ASPEN_DATA_DIR=b ASPEN_NODE_ID=4",
                with_file,
            ),
            (
                "http_addr = '127.0.0.1:1'",
                "ASPEN_HTTP_ADDR=127.0.0.1:2",
                with_file,
            ),
            (
                "",
                "ASPEN_HTTP_ADDR=127.0.0.1:2",
                "--http-addr 127.0.0.1:8080",
            ),
            ("storage_backend = 'sqlite'", "", with_file),
            ("", "", "--storage-backend inmemory"),
            ("colour = 1\n[cluster]\ndata_dir = 'c'", "", with_file),
            ("", "ASPEN_TEAM=x ASPEN_HTTP_ADDR=nowhere", with_file),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let launch = launch(dir.path(), file, variables, flags);
            let legacy = Translation::of(&launch).unwrap();
            let settings = load(&launch).unwrap().settings;
            assert_eq!(settings.node.id, legacy.id.unwrap_or(1));
            assert_eq!(settings.node.data_dir, legacy.data_dir);
            assert_eq!(settings.http.listen, legacy.listen);
            assert_eq!(settings.cluster.storage_backend, Backend::Redb);
        }
    }

    #[test]
    fn skipped_settings_are_named_and_a_mistake_in_a_token_or_the_backend_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let load = |file, variables| load(&launch(dir.path(), file, variables, "--config kv.toml"));
        let file =
            "colour = 1\nhttp_adr = 1\n[team]\nname = 'x'\n[iroh]\nsecret_key = 'x'\nttl = 1";
        let loaded = load(file, "ASPEN_TEAM=x ASPEN_VAULT_TOKEN=x").unwrap();
        let skipped = "ASPEN_TEAM, ASPEN_VAULT_TOKEN, colour, http_adr, team";
        assert!(loaded.legacy().notice().unwrap().contains(skipped));
        for (file, variables) in [
            ("[http]\ntokn = 'secret'", ""),
            ("", "ASPEN_HTTP__TOKN=secret"),
            ("[iroh]\nhttp.token = 'secret'", ""),
            ("[iroh]\ntoken_file = 'secret'", ""),
            ("[supervision_config]\nmore.admin_token = 'secret'", ""),
            ("admin_token = 'secret'", ""),
            ("[htpp]\ninsecure = false", ""),
            ("[security]\ntoken = 'secret'", ""),
            ("[http]\ntoken = 'short'", ""),
            ("", "ASPEN_TOKEN=secret"),
            ("", "ASPEN_ADMIN_TOKEN_FILE=secret"),
            ("", "ASPEN_TLS_CERT=secret"),
        ] {
            let launch = launch(dir.path(), file, variables, "--config kv.toml");
            assert!(self::load(&launch).is_err(), "{file}{variables}");
            let lost = Translation::of(&launch).unwrap().lost_protection;
            assert!(!lost.is_empty(), "{file}{variables}");
        }
        assert!(load("", "ASPEN_STORAGE_BACKEND=sqlit").is_err());
    }
}
