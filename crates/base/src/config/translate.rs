//! Says in today's keys what a legacy node runs on.
//!
//! The sources are read as for a start, but ranked as the legacy release ranked them: a flag over
//! the file over a variable. That release skipped what it did not know, so this does too.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::keys::keys_and_defaults::SettingKind;
use super::keys::legacy_keys;
use super::launch::Launch;
use super::legacy::LegacySettings;
use super::legacy_rules::fit_heartbeat;
use super::legacy_unit::{
    BACKEND, LISTEN, concerns_protection, is_legacy_default, problems_of_protection,
};
use super::rewrite::{NewSetting, with_settings};
use super::sources::config_file;
use super::sources::fragments::{self, ConfigSource, Fragment};
use super::values::{Backend, MIN_NODE_ID};
use super::{ConfigError, ConfigProblem, DEFAULT_FILE, LoadedConfig, ReadBy};

const DATA_DIR: &str = "node.data_dir";

/// The settings of a legacy node.
#[derive(Debug)]
pub struct Translation {
    /// The file that `--config` names.
    pub file: Option<PathBuf>,
    pub id: Option<u64>,
    /// Absolute.
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    /// What its variable says. No other source could choose the backend.
    pub backend: Option<Backend>,
    /// All other settings that have an effect today.
    pub others: Vec<NewSetting>,
    /// The places and names of settings that cannot be read.
    pub skipped: Vec<String>,
    /// The problems of those among them that were meant to protect the API.
    pub lost_protection: Vec<ConfigProblem>,
    pub legacy: LegacySettings,
}

impl Translation {
    /// Fails if the file or the command line cannot be read.
    pub fn of(launch: &Launch) -> Result<Self, ConfigError> {
        let (overrides, legacy_flags) = launch.flags()?;
        let mut file = ConfigSource::default();
        if overrides.config.is_some()
            && let Some((path, bytes)) =
                config_file::read_file(&overrides, &[], DEFAULT_FILE.as_ref())?
        {
            file = ConfigSource::file(&path, &bytes);
        }
        let environment = ConfigSource::environment(&launch.os_variables());
        let command_line = ConfigSource::command_line(&overrides).with_legacy_flags(&legacy_flags);
        // The legacy program would not have started with these.
        let mut fatal = command_line.problems.clone();
        fatal.extend(file.problems.iter().filter(|it| it.key.is_none()).cloned());
        if !fatal.is_empty() {
            return Err(ConfigError::Invalid(fatal));
        }

        let mut lost_protection = problems_of_protection(&launch.os_variables());
        let in_file = file.problems.iter().filter(|it| concerns_protection(it));
        lost_protection.extend(in_file.cloned());
        let backend = value_of(&environment.fragments, BACKEND);
        let mut given = Vec::new();
        let mut skipped = Vec::new();
        let mut legacy = LegacySettings::default();
        for source in [environment, file, command_line] {
            given.extend(source.fragments);
            given.extend(source.secret_files);
            skipped.extend(source.problems.into_iter().map(|it| match it.key {
                Some(key) => format!("{key} in {}", it.place),
                None => it.place,
            }));
            legacy = legacy.and(source.legacy);
        }
        given.retain(|it| !is_legacy_default(it));
        legacy.lowered_heartbeat = fit_heartbeat(&mut given);
        for named in &mut legacy.files {
            named.path = launch.absolute(&named.path);
        }

        let id = value_of(&given, "node.id");
        let default_dir = || format!("data/node-{}", id.unwrap_or(MIN_NODE_ID)).into();
        let data_dir: PathBuf = value_of(&given, DATA_DIR).unwrap_or_else(default_dir);
        let others = fragments::effective(&given)
            .filter(|it| !["node.id", DATA_DIR, LISTEN, BACKEND].contains(&it.path.as_str()))
            .filter_map(|it| setting_of(it, launch));
        Ok(Self {
            file: overrides.config,
            id,
            data_dir: launch.absolute(&data_dir),
            listen: value_of(&given, LISTEN).unwrap_or(([127, 0, 0, 1], 8080).into()),
            backend,
            others: others.collect(),
            skipped,
            lost_protection,
            legacy,
        })
    }
}

impl LoadedConfig {
    /// Lets a start's planner see the paths and peers of the legacy node that these settings replace.
    pub fn with_legacy(self, legacy: LegacySettings) -> Self {
        Self { legacy, ..self }
    }
}

/// Whether the legacy release read a variable of this name.
pub fn is_legacy_variable(name: &str) -> bool {
    legacy_keys::of_variable(name).is_some()
}

/// Whether a configuration file has the form of the legacy release.
pub fn is_legacy_file(text: &str) -> bool {
    ConfigSource::file(Path::new(""), text.as_bytes())
        .legacy
        .has_file
}

fn value_of<T: serde::de::DeserializeOwned>(given: &[Fragment], key: &str) -> Option<T> {
    let fragment = given.iter().rfind(|it| it.path == key)?;
    fragment.value.deserialize().ok()
}

/// The part of the packaged service's configuration `file` that is also for the node in a legacy unit, as a
/// file of its own with all tokens in it. `None` if there is no such part.
pub fn http_table_of(
    file: &Path,
    variables: &[(OsString, OsString)],
) -> Result<Option<String>, ConfigError> {
    let source = ConfigSource::http_of_service(file, variables, ReadBy::Node)?;
    if !source.problems.is_empty() {
        return Err(ConfigError::Invalid(source.problems));
    }
    let launch = Launch {
        directory: "/".into(),
        ..Launch::default()
    };
    let fragments = source.fragments.iter();
    let settings = Vec::from_iter(fragments.filter_map(|it| setting_of(it, &launch)));
    if settings.is_empty() {
        return Ok(None);
    }
    with_settings("", &settings).map(Some).map_err(|error| {
        ConfigError::Invalid(vec![ConfigProblem {
            place: file.display().to_string(),
            key: None,
            message: error.to_string(),
        }])
    })
}

fn setting_of(fragment: &Fragment, launch: &Launch) -> Option<NewSetting> {
    let key = &fragment.path;
    let value = &fragment.value;
    if let Some(text) = value.as_str() {
        // For a secret's file, `path` has a suffix that the key's own path lacks.
        let is_secret_file = fragment.key.secret && key.ends_with("_file");
        if is_secret_file || matches!(fragment.key.kind, SettingKind::Path) {
            return Some(NewSetting::path(key, &launch.absolute(Path::new(text))));
        }
        return Some(NewSetting::text(key, text));
    }
    if let Some(items) = value.as_array() {
        return Some(NewSetting::list(
            key,
            items.iter().filter_map(|it| it.as_str()),
        ));
    }
    match value.to_bool() {
        Some(flag) => Some(NewSetting::boolean(key, flag)),
        None => Some(NewSetting::number(key, value.deserialize().ok()?)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn translate(file: &str, variables: &[(&str, &str)], flags: &str) -> (Translation, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.toml"), file).unwrap();
        let words = format!("python3 -u aspen-node --config node.toml {flags}");
        let variables = variables.iter();
        let launch = Launch {
            arguments: words.split_whitespace().map(str::to_owned).collect(),
            variables: variables.map(|(a, b)| ((*a).into(), (*b).into())).collect(),
            directory: dir.path().to_owned(),
        };
        (Translation::of(&launch).unwrap(), launch.directory)
    }

    #[test]
    fn a_flag_ranks_over_the_file_and_the_file_over_a_variable() {
        let file = "node_id = 2\nhttp_addr = '127.0.0.1:2'\ndata_dir = './two'";
        let variables = [
            ("ASPEN_NODE_ID", "3"),
            ("ASPEN_DATA_DIR", "three"),
            ("ASPEN_HTTP_ADDR", "127.0.0.1:3"),
        ];
        let (found, dir) = translate(file, &variables, "--disable-mdns --http-addr=127.0.0.1:1");
        assert_eq!(found.id, Some(2));
        assert_eq!(found.data_dir, dir.join("two"));
        assert_eq!(found.listen.port(), 1);
        let (found, _) = translate(file, &variables, "--http-addr 127.0.0.1:8080");
        assert_eq!(found.listen.port(), 2);
    }

    #[test]
    fn only_the_variable_chooses_the_backend_and_systemd_chooses_no_directory() {
        let file = "node_id = 7\nstorage_backend = 'sqlite'";
        let (found, dir) = translate(file, &[("STATE_DIRECTORY", "/var/lib/aspen")], "");
        assert_eq!(found.backend, None);
        assert_eq!(found.data_dir, dir.join("data/node-7"));
        let (found, _) = translate(file, &[("ASPEN_STORAGE_BACKEND", "disk")], "");
        assert_eq!(found.backend, Some(Backend::Redb));
    }

    #[test]
    fn tuning_is_kept_and_unknown_names_are_skipped_without_their_values() {
        let file = "node_id = 1\ncookie = 'secret'\ncolour = 'secret'\nheartbeat_interval_ms = 500\n\
                    election_timeout_min_ms = 1500\n[http]\ntoken_file = 'token'";
        let (found, dir) = translate(file, &[("ASPEN_TEAM", "secret")], "");
        let text = with_settings("[raft]\n[http]\n", &found.others).unwrap();
        for line in [
            "heartbeat_ms = 499".to_owned(),
            "election_timeout_ms = 1500".to_owned(),
            format!("token_file = \"{}/token\"", dir.display()),
        ] {
            assert!(text.contains(&line), "{text}");
        }
        assert_eq!(found.skipped.len(), 2);
        assert!(!format!("{text}{:?}", found.skipped).contains("secret"));
    }
}
