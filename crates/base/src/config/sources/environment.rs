//! Reads settings from environment variables.

use std::ffi::{OsStr, OsString};

use super::client_tables;
use super::foreign_variables::{is_config_variable, is_ours, is_service_link};
use super::fragments::{ConfigSource, NOT_UNICODE, Origin};
use crate::config::keys::keys_and_defaults::{FILE_SUFFIX, KEYS};
use crate::config::keys::{key_names, legacy_keys};
use crate::input::invisible::is_invisible;

/// The only variable of Aspen's configuration that other Rust programs read as well.
const RUST_LOG: &str = "RUST_LOG";
const RUST_LOG_HINT: &str =
    "; if it is meant for other programs, unset it for this program (env -u RUST_LOG)";

impl ConfigSource {
    /// Reads the environment. Ignores variables that are not Aspen's. An empty value counts as
    /// unset.
    pub(crate) fn environment(variables: &[(OsString, OsString)]) -> Self {
        let mut source = Self::default();
        let ours = variables
            .iter()
            .filter(|(name, value)| is_ours(name, value));
        let (foreign, mut ours): (Vec<_>, Vec<_>) =
            ours.partition(|(name, value)| is_service_link(name, value));
        let foreign = foreign
            .iter()
            .map(|(name, _)| name.to_string_lossy().into_owned());
        source.foreign_variables = foreign.collect();
        // Short names come first, because a later value overrides an earlier one and the long name
        // must win. Sorting by name as well keeps the messages in the same order each time.
        let is_short = |name: &OsStr| KEYS.iter().any(|key| key.short.is_some_and(|s| name == s));
        // A name in lower case comes before both.
        let is_upper = |name: &OsStr| name.to_ascii_uppercase() == name;
        ours.sort_by_key(|(name, _)| (is_upper(name), !is_short(name), name));
        for (name, value) in ours {
            let text = name.to_string_lossy();
            let shown = text.replace(is_invisible, "\u{fffd}");
            let origin = Origin::Environment(shown.clone());
            let Some(path) = name.to_str().and_then(key_names::env_path) else {
                if let Some(key) = legacy_keys::of_variable(&text) {
                    source.add_legacy_text(key, value, origin);
                } else if let Some((client, field)) = client_tables::of_variable(&text) {
                    source.add_client_variable(&client, &field, value, origin);
                } else if !is_config_variable(name) {
                    source.refuse(&origin, None, key_names::unknown_env_message(&text));
                } else if value.to_str().is_none() {
                    source.refuse(&origin, None, NOT_UNICODE.into());
                }
                continue;
            };
            let path: Vec<_> = path.iter().map(String::as_str).collect();
            let next_problem = source.problems.len();
            source.add_text(&path, value, origin);
            if name == RUST_LOG
                && let Some(problem) = source.problems.get_mut(next_problem)
            {
                problem.message.push_str(RUST_LOG_HINT);
            }
        }
        source
    }
}

/// The keys and names of those empty variables that leave the API open or the node without its data.
/// Compose and shell scripts turn `${UNDEFINED}` into an empty value.
pub(crate) fn empty_variables(variables: &[(OsString, OsString)]) -> Vec<(&'static str, String)> {
    let ignored = variables
        .iter()
        .filter(|(name, value)| !is_ours(name, value));
    let found = ignored.filter_map(|(name, _)| {
        let name = name.to_str()?;
        let path = key_names::env_path(name)?.join(".");
        let path = path.trim_end_matches(FILE_SUFFIX);
        let key = KEYS.iter().find(|key| key.path == path)?;
        (key.secret || path == "node.data_dir").then(|| (key.path, name.to_owned()))
    });
    found.collect()
}
