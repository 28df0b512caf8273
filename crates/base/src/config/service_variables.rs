//! The variables that a packaged service gives its node, read from outside that service.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::keys::key_names;
use super::sources::config_file::MAX_FILE;
use super::unit_file::UnitSettings;
use crate::fs::durable;
use crate::os::own_unit;

/// Both packaged units read it.
pub const DEFAULT_ENVIRONMENT_FILE: &str = "/etc/default/aspen-node";

/// The variables that will set `node.id` and `cluster.join` at the next start of `service`, which has
/// no `.service`. Files that this user may not read are skipped.
pub fn identity_in(service: &str) -> Vec<(OsString, OsString)> {
    let unit = format!("{service}.service");
    let settings = UnitSettings::read(&own_unit::files_of(&unit));
    let values = |name: &str| {
        let named = settings
            .effective()
            .into_iter()
            .filter(|it| it.name == name);
        Vec::from_iter(named.map(|it| it.as_in(&unit).value))
    };
    let mut variables = BTreeMap::new();
    for line in values("Environment") {
        let words = shlex::split(&line).unwrap_or_default();
        variables.extend(words.iter().flat_map(|word| assignments_in(word)));
    }
    let mut files = values("EnvironmentFile");
    if files.is_empty() {
        // Only systemd knows where the packaged unit is, and it may not answer.
        files.push(DEFAULT_ENVIRONMENT_FILE.to_owned());
    }
    for file in files {
        let file = file.trim_start_matches('-');
        let bytes = durable::read_regular_following_links(file.as_ref(), MAX_FILE);
        variables.extend(assignments_in(&String::from_utf8_lossy(
            &bytes.unwrap_or_default(),
        )));
    }
    variables.retain(|name, _| {
        let key = key_names::env_path(name).unwrap_or_default().join(".");
        matches!(key.as_str(), "node.id" | "cluster.join")
    });
    let variables = variables.into_iter();
    variables
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

/// The variables of an environment file. As in systemd, a line with an invalid name is dropped, such as one
/// that begins with `export`, and `#` after a value is no comment.
pub fn assignments_in(text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut lines = text.split(['\n', '\r']);
    while let Some(line) = lines.next() {
        let Some((name, value)) = line.split_once('=') else {
            continue;
        };
        let name = name.trim_ascii();
        if !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            continue;
        }
        let mut value = value.to_owned();
        while value.ends_with('\\')
            && let Some(next) = lines.next()
        {
            value.pop();
            value.push_str(next);
        }
        let value = value.trim_ascii();
        let value = match shlex::split(value) {
            Some(parts) if value.starts_with(['"', '\'']) => parts.concat(),
            _ => value.to_owned(),
        };
        found.push((name.to_owned(), value));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_environment_file_is_read_as_systemd_reads_it() {
        for (text, expected) in [
            ("A=b=c", Some("b=c")),
            (" A = b c \r\n", Some("b c")),
            ("A=\"b \\\"c\"", Some("b \"c")),
            ("A='$b'", Some("$b")),
            ("A=b\\\nc", Some("bc")),
            ("A=b # c", Some("b # c")),
            ("#A=b\n;A=b\nexport A=b\nA\n", None),
        ] {
            let expected = expected.map(|value| ("A".to_owned(), value.to_owned()));
            assert_eq!(assignments_in(text), Vec::from_iter(expected), "{text}");
        }
    }
}
