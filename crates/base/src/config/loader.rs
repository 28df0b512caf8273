//! Reads all sources, merges them, and checks the result.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use figment::providers::Serialized;
use figment::value::{Dict, Map};
use figment::{Figment, Metadata, Profile, Provider};

use super::legacy_rules::{consent_to_open_port, disagreements, fit_heartbeat};
use super::merged::Merged;
use super::settings::Settings;
use super::sources::credentials::credential_prefixes;
use super::sources::fragments::{self, ConfigSource, Fragment, Origin};
use super::sources::legacy::LegacyFlags;
use super::sources::{self, config_file};
use super::values::MIN_NODE_ID;
use super::{
    ConfigError, ConfigProblem, LoadedConfig, Overrides, ReadBy, cross_key_checks, id_file,
    legacy_unit,
};

/// Where a configuration is loaded from, apart from the environment.
pub struct Loader<'a> {
    pub overrides: &'a Overrides,
    pub legacy_flags: &'a LegacyFlags,
    pub default_file: &'a Path,
    /// Where to look for the credentials that systemd would pass to the service.
    pub credential_stores: &'a [&'a Path],
    pub reader: ReadBy,
    /// Finds the node's id in a data directory. It is asked only if no source gives an id.
    pub stored_id: &'a dyn Fn(&Path) -> Option<u64>,
}

impl Loader<'_> {
    /// The configuration, and the conflicts between its values. A node must not run with a conflict.
    /// If there is any other problem, the error lists the conflicts too.
    pub fn load(
        &self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
        let variables: Vec<_> = environment.into_iter().collect();
        let file = config_file::read_file(self.overrides, &variables, self.default_file)?;
        self.load_with_file(file, &variables)
    }

    /// Like [`Self::load`], with the path and the content of the file.
    pub(super) fn load_with_file(
        &self,
        file: Option<(PathBuf, Vec<u8>)>,
        variables: &[(OsString, OsString)],
    ) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
        let default_file = self.default_file;
        let reader = self.reader;
        let from_file = file
            .as_ref()
            .map(|(path, bytes)| ConfigSource::file(path, bytes));
        let mut from_file = from_file.unwrap_or_default().with_secret_files(reader);
        let is_legacy_unit = legacy_unit::value_in(variables).is_some();
        let variables = &mut variables.to_vec();
        let mut skipped = Vec::new();
        if is_legacy_unit {
            skipped = legacy_unit::skip_variables(variables);
            skipped.extend(legacy_unit::skip_keys(&mut from_file));
        }
        let config_path = file.as_ref().map_or(default_file, |(path, _)| path);
        let service_config = legacy_unit::service_config_in(variables).map(Path::to_owned);
        let mut of_service = ConfigSource::default();
        if let Some(path) = service_config
            .as_ref()
            .filter(|path| file.as_ref().is_none_or(|(own, _)| own != *path))
        {
            let is_check = !self.credential_stores.is_empty();
            of_service = ConfigSource::passed_http_of_service(path, variables, reader, is_check)?;
        }
        let credentials_of = service_config.as_deref().unwrap_or(config_path);
        let prefixes = credential_prefixes(self.credential_stores, credentials_of, default_file);
        let credentials = ConfigSource::credentials(variables, &prefixes);
        let environment = ConfigSource::environment(variables).with_secret_files(reader);
        let command_line =
            ConfigSource::command_line(self.overrides).with_legacy_flags(self.legacy_flags);

        let sets_id =
            |source: &ConfigSource| source.fragments.iter().any(|it| it.path == "node.id");
        let from_id_file = match &file {
            Some((path, _))
                if ![&from_file, &environment, &command_line]
                    .into_iter()
                    .any(sets_id) =>
            {
                id_file::read(path)?
            }
            _ => ConfigSource::default(),
        };

        let mut given = [
            of_service.fragments,
            from_file.fragments,
            from_id_file.fragments,
            credentials.fragments,
            environment.fragments,
            command_line.fragments,
        ]
        .concat();
        if is_legacy_unit {
            legacy_unit::rank(&mut given);
        }
        let mut legacy = from_file
            .legacy
            .and(environment.legacy)
            .and(command_line.legacy);
        legacy.skipped = skipped;
        legacy.lowered_heartbeat = fit_heartbeat(&mut given);
        let mut merged = Merged::of(&given, environment.members_origin.is_some());
        // The one default that depends on another value.
        let id = merged
            .figment()
            .extract_inner("node.id")
            .unwrap_or(MIN_NODE_ID);
        let fallback = ConfigSource::default_data_dir(variables, id);
        for fragment in &fallback.fragments {
            merged = merged.with_fallback(fragment);
        }
        let adopted_id = self.id_to_adopt(&given, merged.figment());
        if let Some(id) = adopted_id {
            merged = merged.with(AdoptedId(id));
        }

        let problems = [
            of_service.problems,
            from_file.problems,
            from_id_file.problems,
            credentials.problems,
            environment.problems,
            fallback.problems,
            command_line.problems,
            Vec::from_iter(fragments::effective(&given).filter_map(Fragment::refusal)),
            disagreements(&given),
        ]
        .concat();
        let unreadable = credentials.unreadable_secrets;
        let empty_variables = sources::environment::empty_variables(variables);
        let is_set =
            |key: &str| merged.value(key).is_some() || unreadable.iter().any(|it| it == key);
        let empty_secrets = empty_secrets(&empty_variables, is_set);
        let file = file.map(|(path, _)| path);
        let consent = consent_to_open_port(file.as_deref(), legacy.has_file, &given);
        let (settings, mut conflicts) =
            settings_of(&merged, problems, unreadable, reader, &consent)?;
        if reader == ReadBy::Node {
            conflicts.extend(empty_secrets);
        }
        let loaded = LoadedConfig {
            settings,
            file,
            merged,
            given,
            files_with_secrets: &from_file.files_with_secrets | &environment.files_with_secrets,
            members_origin: environment.members_origin,
            foreign_variables: environment.foreign_variables,
            empty_variables,
            legacy,
            adopted_id,
            service_config,
        };
        Ok((loaded, conflicts))
    }

    fn id_to_adopt(&self, given: &[Fragment], figment: &Figment) -> Option<u64> {
        if given.iter().any(|it| it.path == "node.id") {
            return None;
        }
        let data_dir: PathBuf = figment.extract_inner("node.data_dir").ok()?;
        (self.stored_id)(&data_dir).filter(|id| *id >= MIN_NODE_ID)
    }
}

/// An empty variable for a secret is most often a `${NAME}` that was not defined, and the node would
/// serve without that secret. A second secret is empty whenever no rotation is under way.
fn empty_secrets(empty: &[(&str, String)], is_set: impl Fn(&str) -> bool) -> Vec<ConfigProblem> {
    let is_main = |key| matches!(key, "http.token" | "http.admin_token" | "cluster.secret");
    let unset = empty
        .iter()
        .filter(|(key, _)| is_main(*key) && !is_set(key));
    let problems = unset.map(|(key, name)| ConfigProblem {
        place: Origin::Environment(name.clone()).to_string(),
        key: Some((*key).to_owned()),
        message: "found an empty value; set the secret, or remove the variable".into(),
    });
    problems.collect()
}

/// Turns the conflicts that [`Loader::load`] returns into an error.
pub fn without_conflicts(
    (loaded, conflicts): (LoadedConfig, Vec<ConfigProblem>),
) -> Result<LoadedConfig, ConfigError> {
    if conflicts.is_empty() {
        Ok(loaded)
    } else {
        Err(ConfigError::Invalid(conflicts))
    }
}

/// `node.id` as the data directory has it.
struct AdoptedId(u64);

impl Provider for AdoptedId {
    fn metadata(&self) -> Metadata {
        Metadata::named("the data directory")
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Serialized::default("node.id", self.0).data()
    }
}

/// Why the merged values do not fit the settings' types. Every fragment was checked, so this should
/// not happen; it is reported instead of a panic.
pub(super) fn extraction_problems(errors: figment::Error) -> Vec<ConfigProblem> {
    let problems = errors.into_iter().map(|error| ConfigProblem {
        place: error
            .origins()
            .first()
            .map_or_else(|| "default".into(), |it| it.metadata.name.to_string()),
        key: Some(error.path.join(".")),
        message: error.kind.to_string(),
    });
    problems.collect()
}

/// The settings and their conflicts, unless something is wrong with a value.
fn settings_of(
    merged: &Merged,
    mut problems: Vec<ConfigProblem>,
    unreadable_secrets: Vec<String>,
    reader: ReadBy,
    consent: &str,
) -> Result<(Settings, Vec<ConfigProblem>), ConfigError> {
    let settings: Settings = match merged.figment().extract() {
        Ok(settings) => settings,
        Err(errors) => {
            problems.extend(extraction_problems(errors));
            return Err(ConfigError::Invalid(problems));
        }
    };
    if reader == ReadBy::Probe {
        // A node keeps serving when its sources become invalid.
        problems.retain(|problem| {
            problem
                .key
                .as_deref()
                .is_none_or(|key| key == "http.listen")
        });
    }
    // A conflict may exist only because this process lacks a value: the value was refused, or only
    // the service can read the secret. Such a conflict is not reported. After a problem without a
    // key (invalid TOML, an unknown variable), any value may be missing, so none is reported.
    let has_problem_without_key = problems.iter().any(|problem| problem.key.is_none());
    let mut unavailable_keys = BTreeSet::from_iter(unreadable_secrets);
    unavailable_keys.retain(|key| merged.value(key).is_none());
    unavailable_keys.extend(problems.iter().filter_map(|problem| problem.key.clone()));
    let conflicts = match reader {
        ReadBy::Node => cross_key_checks::conflicts(&settings, consent),
        ReadBy::Client | ReadBy::Probe => Vec::new(),
    };
    let are_values_valid = problems.is_empty();
    for conflict in conflicts {
        let is_consequence = conflict
            .related_keys
            .iter()
            .chain([&conflict.key])
            .any(|key| unavailable_keys.contains(key));
        if !has_problem_without_key && !is_consequence {
            problems.push(ConfigProblem {
                place: merged.origin(&conflict.key),
                key: Some(conflict.key),
                message: conflict.message,
            });
        }
    }
    if are_values_valid {
        Ok((settings, problems))
    } else {
        Err(ConfigError::Invalid(problems))
    }
}
