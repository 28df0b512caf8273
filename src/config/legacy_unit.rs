//! The settings of a node in a legacy unit, whose program the package has replaced.
//!
//! The installation gives such a unit a drop-in that sets [`VARIABLE`], and copies none of its settings.
//! With that variable, each start reads them as the legacy program did, so it finds the same data, ID and
//! address whatever the operator has edited since:
//!
//! - Only `--config` names a file, and systemd's state directory is not the default for the data.
//! - A flag overrides the file, and the file a legacy variable. But the variable chooses the backend.
//! - What the legacy program skipped is skipped.

use std::ffi::{OsStr, OsString};

use super::keys::{key_names, legacy_keys};
use super::sources::fragments::{ConfigProblem, ConfigSource, Fragment, Origin};

/// Its value is the directory in which the installation has found the node's data, or [`NO_DATA`].
pub(crate) const VARIABLE: &str = "ASPEN_LEGACY_UNIT";
pub(crate) const NO_DATA: &str = "new";
/// The name of the drop-in.
pub(crate) const DROP_IN: &str = "zz-aspenctl-package.conf";
/// Exists from before the package replaces a legacy program until the legacy units have their drop-ins.
pub(crate) const PENDING_FILE: &str = "/etc/aspen-upgrade-pending";

pub(super) const BACKEND: &str = "cluster.storage_backend";
pub(super) const LISTEN: &str = "http.listen";
const DEFAULT_LISTEN: &str = "127.0.0.1:8080";

/// The value of [`VARIABLE`].
pub(crate) fn value_in(variables: &[(OsString, OsString)]) -> Option<&OsStr> {
    let found = variables.iter().find(|(name, _)| name == VARIABLE);
    found.map(|(_, value)| value.as_os_str())
}

/// Removes the variables that had no effect on the legacy program, and that would stop or mislead this one.
/// Returns the names of those that look like settings.
pub(super) fn skip_variables(variables: &mut Vec<(OsString, OsString)>) -> Vec<String> {
    let mut skipped = Vec::new();
    variables.retain(|variable| {
        let name = variable.0.to_string_lossy();
        let problems = ConfigSource::environment(std::slice::from_ref(variable)).problems;
        if !problems.is_empty() && !is_meant_for_this_release(&name) {
            skipped.push(name.into_owned());
            return false;
        }
        name != "STATE_DIRECTORY"
    });
    skipped
}

/// A mistake in such a variable stays an error: the node would lack a token, or would not migrate.
fn is_meant_for_this_release(name: &str) -> bool {
    if let Some(key) = legacy_keys::of_variable(name) {
        return key.path == "storage_backend";
    }
    name.contains("__") || name != "RUST_LOG" && key_names::env_path(name).is_some()
}

/// Like [`skip_variables`], for the keys of a legacy file. An unknown key in `[http]` may be a misspelt
/// token, so it stays an error.
pub(super) fn skip_keys(file: &mut ConfigSource) -> Vec<String> {
    let is_unknown = |key: &String| {
        let path = Vec::from_iter(key.split('.'));
        path[0] != "http" && key_names::lookup(&path).is_none()
    };
    let is_skipped = |problem: &mut ConfigProblem| {
        file.legacy.has_file && problem.key.as_ref().is_some_and(is_unknown)
    };
    let skipped = file.problems.extract_if(.., is_skipped);
    skipped.filter_map(|problem| problem.key).collect()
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
        let notice = load("colour = 1", "ASPEN_TEAM=x")
            .unwrap()
            .legacy()
            .notice();
        assert!(notice.unwrap().contains("ASPEN_TEAM, colour"));
        for (file, variables) in [
            ("[http]\ntokn = 'secret'", ""),
            ("", "ASPEN_HTTP__TOKN=secret"),
            ("", "ASPEN_STORAGE_BACKEND=sqlit"),
        ] {
            assert!(load(file, variables).is_err(), "{file}{variables}");
        }
    }
}
