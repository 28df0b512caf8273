//! Distinguishes Aspen's environment variables from others with similar names.

use std::ffi::OsStr;

use crate::config::keys::key_names::env_path;
use crate::config::keys::keys_and_defaults::ENV_PREFIX;
use crate::config::legacy_unit;
use crate::fs::durable;
use crate::input::words;

/// The variable that names the configuration file.
pub(super) const CONFIG_VARIABLE: &str = "ASPEN_CONFIG";
/// The prefix of the variables that control this crate's tests. In debug builds the configuration
/// ignores them; in release builds it reports them as unknown.
const TEST_PREFIX: &str = "ASPEN_TEST_";
/// The one such variable that release builds obey too. The tests give it to every node.
const OTHER_HOSTS: &str = "ASPEN_TEST_OTHER_HOSTS";

/// Whether a variable is named like one of the configuration, and is not empty. It may still belong
/// to other software: see [`is_service_link`].
pub(super) fn is_ours(name: &OsStr, value: &OsStr) -> bool {
    let text = name.to_string_lossy();
    // A name in lower case may be a script's own, so it counts only if it is known.
    let is_our_name = words::trim(&text).starts_with(ENV_PREFIX)
        || is_config_variable(name)
        || super::client_tables::of_variable(&text).is_some()
        || env_path(&text).is_some();
    // `""` may be the name of a directory with data.
    let is_empty = || {
        let is_blank = words::unquoted(&value.to_string_lossy()).is_empty();
        value.is_empty() || is_blank && !durable::exists(value.as_ref())
    };
    let is_setting = name != legacy_unit::VARIABLE && !is_for_tests(&text, cfg!(debug_assertions));
    is_our_name && is_setting && !is_empty()
}

fn is_for_tests(name: &str, is_debug_build: bool) -> bool {
    name == OTHER_HOSTS || is_debug_build && name.starts_with(TEST_PREFIX)
}

pub(super) fn is_config_variable(name: &OsStr) -> bool {
    words::trim(&name.to_string_lossy()).eq_ignore_ascii_case(CONFIG_VARIABLE)
}

/// Whether Kubernetes or Docker set the variable, for a service named "aspen" or "aspen-...". They
/// set `ASPEN_SERVICE_HOST`, `ASPEN_PORT=tcp://10.0.0.11:8080` and the like in containers.
///
/// The name alone does not decide: `ASPEN_PORT=8081` is an operator's mistake, and is reported.
pub(super) fn is_service_link(name: &OsStr, value: &OsStr) -> bool {
    let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
        return false;
    };
    let protocols = ["tcp", "udp", "sctp"];
    let is_url = |value: &str| {
        let scheme = value.split_once("://").map(|(scheme, _)| scheme);
        scheme.is_some_and(|scheme| protocols.contains(&scheme))
    };
    // `..._PORT_8080_TCP`, and the same with `_ADDR`, `_PORT` and `_PROTO`.
    let is_port_and_protocol = |rest: &str| {
        let mut words = rest.split('_');
        let number = words.next().is_some_and(|word| word.parse::<u16>().is_ok());
        let protocol = words.next().map(str::to_ascii_lowercase);
        number && protocol.is_some_and(|word| protocols.contains(&&*word))
    };
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
        || name.ends_with("_PORT") && is_url(value)
        || name.split("_PORT_").skip(1).any(is_port_and_protocol)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `just soak` runs release builds, and no other test does.
    #[test]
    fn a_release_build_takes_only_the_test_variable_that_it_obeys() {
        assert!(is_for_tests("ASPEN_TEST_OTHER_HOSTS", false));
        assert!(!is_for_tests("ASPEN_TEST_FAIL_AT", false));
        assert!(is_for_tests("ASPEN_TEST_FAIL_AT", true));
    }

    #[test]
    fn kubernetes_variables_are_distinguished_from_an_operators() {
        let is_link = |name: &str, value: &str| is_service_link(name.as_ref(), value.as_ref());
        for (name, value) in [
            ("ASPEN_SERVICE_HOST", "10.0.0.11"),
            ("ASPEN_SERVICE_PORT", "8080"),
            ("ASPEN_SERVICE_PORT_HTTP", "8080"),
            ("ASPEN_PORT", "tcp://10.0.0.11:8080"),
            ("ASPEN_NODE_PORT", "udp://10.0.0.11:8080"),
            ("ASPEN_PORT_8080_TCP", "tcp://10.0.0.11:8080"),
            ("ASPEN_PORT_8080_TCP_PROTO", "tcp"),
            ("ASPEN_PORT_8080_TCP_PORT", "8080"),
            ("ASPEN_PORT_8080_TCP_ADDR", "10.0.0.11"),
        ] {
            assert!(is_link(name, value), "{name}");
        }
        for (name, value) in [
            ("ASPEN_PORT", "8081"),
            ("ASPEN_HTTP_ADDR", "127.0.0.1:8080"),
            ("ASPEN_HTTP__LISTEN", "tcp://127.0.0.1:8080"),
            ("ASPEN_PORT_HTTP", "8080"),
        ] {
            assert!(!is_link(name, value), "{name}");
        }
    }
}
