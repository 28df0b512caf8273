//! Configuration: fragments from the command line, the environment and the file become validated
//! settings. The origin of every value is kept.
//!
//! Precedence, highest first: the command line, the environment, systemd's credentials (secrets
//! only), the file, the defaults. All problems are reported at once, by place and key.
//!
//! - `keys` has the table of what may be set.
//! - `sources` reads the values, checks each alone, and merges them by precedence.
//! - `legacy_rules` reconciles the legacy release's settings; `legacy` has those that set no key.
//! - `legacy_unit` reads the settings of a legacy unit by that release's rules, and `unit_note` is what
//!   the package knows of such a unit.
//! - `cross_key_checks` and `clients` find conflicts between values.
//! - `loader` runs these steps.
//! - `settings` and `values` have the types that the rest of the program sees.
//! - [`rewrite`] records a migration in the file, and sets keys there.
//! - `id_file` has the ID of a member whose configuration is a template.
//! - `cluster_file` has what the members of a cluster share, and `known_members` where they are.
//! - `cluster_record` says which cluster a node belongs to, and `backup_origins` which node each
//!   scheduled backup came from.
//! - `launch` loads the settings of another process, and `translate` those of a legacy node.
//! - `unit_file` splits the files of a unit into lines, and `unit_credentials` finds its secrets there.
//! - `service_variables` finds the ID that a unit's variables give its node.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

pub mod backup_origins;
mod clients;
pub mod cluster_file;
pub mod cluster_record;
mod cross_key_checks;
pub mod id_file;
mod keys;
pub mod known_members;
pub mod launch;
pub mod legacy;
mod legacy_rules;
pub mod legacy_unit;
mod loader;
pub(crate) mod log_filter;
mod merged;
mod report;
pub mod rewrite;
pub mod service_variables;
pub mod settings;
mod sources;
#[cfg(test)]
mod tests;
pub mod translate;
pub mod unit_credentials;
pub mod unit_file;
pub mod unit_note;
pub mod values;

pub use self::sources::command_line::Overrides;
pub use self::sources::config_file::DEFAULT_FILE;
pub use self::sources::fragments::{ConfigProblem, Origin};

pub use self::keys::keys_and_defaults;
use self::keys::value_types::Diagnostic;
use self::legacy::LegacySettings;
pub use self::loader::{Loader, without_conflicts};
use self::settings::Settings;
pub use self::sources::credentials::{
    CREDENTIAL_STORES, CredentialUpdate, SERVICE_TABLE, credential_update_file,
};
use self::sources::fragments::{self, Fragment};
pub use self::sources::legacy::LegacyFlags;
pub use self::sources::secret_files::ReadBy;
pub use self::sources::service_file::variables_of_service;
use crate::fs::durable;
use crate::fs::names::with_suffix;
use crate::os::exit::Exit;
use crate::os::system_resources::remedy;

/// A conflict between values that are each valid alone.
struct SettingsConflict {
    /// The key that the message names, together with the place where the key was set.
    key: String,
    /// The other keys that are involved. If one of them was refused already, the conflict is only a
    /// consequence and is not reported.
    related_keys: Vec<String>,
    /// What was found, what was expected, and how to correct it.
    message: String,
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file that was named does not exist.
    #[error("the configuration file {} does not exist; create it, or correct {named_by}", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The option or variable that names it.
        named_by: &'static str,
    },
    /// The file is a dangling symbolic link. Using the defaults instead could migrate data that the
    /// missing file's settings would leave as it is.
    #[error(
        "the configuration file {} is a symbolic link to a file that does not exist; \
         create or mount that file, or remove the link", path.display()
    )]
    Dangling {
        /// The link.
        path: PathBuf,
    },
    /// The file exists but cannot be read.
    #[error("cannot read the configuration file {}; {}", path.display(), remedy(source, "check that it is a file that this user may read (ls -l)"))]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// The configuration is invalid. Holds all problems.
    #[error(
        "the configuration is wrong; correct this and try it with `aspen-node --check-config`:{}",
        problem_lines(.0)
    )]
    Invalid(Vec<ConfigProblem>),
}

fn problem_lines(problems: &[ConfigProblem]) -> String {
    problems
        .iter()
        .map(|problem| format!("\n  {problem}"))
        .collect()
}

impl ConfigError {
    /// The exit code: [`Exit::Config`], unless the file exists but cannot be read. A path that
    /// names a directory is a mistake in the configuration.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Read { source, .. } if source.kind() != io::ErrorKind::IsADirectory => {
                Exit::of_io(source)
            }
            Self::Read { .. } | Self::Missing { .. } | Self::Dangling { .. } | Self::Invalid(_) => {
                Exit::Config
            }
        }
    }
}

/// Settings, and where each of them came from.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The validated settings.
    pub settings: Settings,
    /// The file that was read. `None` if no file was named and the default file does not exist.
    pub file: Option<PathBuf>,
    /// The configuration file if a secret is written in it, and the files that `KEY_file` names.
    pub files_with_secrets: BTreeSet<PathBuf>,
    merged: merged::Merged,
    /// All values from the file, the credentials, the environment and the command line, lowest
    /// precedence first.
    given: Vec<Fragment>,
    /// The variable that sets the whole table of members, if any. It replaces the file's table.
    members_origin: Option<Origin>,
    /// Variables that are named like Aspen's but belong to other software.
    foreign_variables: Vec<String>,
    /// The empty variables for secrets and the data directory, each after its key.
    empty_variables: Vec<(&'static str, String)>,
    legacy: LegacySettings,
    /// The node's id, if it comes from the data directory.
    pub adopted_id: Option<u64>,
    /// For a node in a legacy unit: the configuration file of the packaged service that it stands in for.
    pub service_config: Option<PathBuf>,
}

impl LoadedConfig {
    /// The configuration of the node on this machine, for a client. Conflicts between values are not
    /// checked: secrets that only the service manager can read would seem to be missing.
    pub fn of_local_node(
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        default_file: &Path,
    ) -> Result<Self, ConfigError> {
        load_local(environment, default_file, ReadBy::Client)
    }

    /// Like [`Self::of_local_node`], without secrets. Only the address of the API is checked.
    pub fn for_probe(
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        default_file: &Path,
    ) -> Result<Self, ConfigError> {
        load_local(environment, default_file, ReadBy::Probe)
    }

    pub fn legacy(&self) -> &LegacySettings {
        &self.legacy
    }

    /// The file that was read, unless it is a device or a pipe: these cannot record a migration.
    pub fn regular_file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|file| {
            let found = durable::follow(file).and_then(|file| durable::metadata(&file));
            found.map_or(true, |it| it.is_file())
        })
    }

    /// The setting that chooses SQLite, as it is written in the source that now chooses the backend.
    pub fn setting_for_sqlite(&self) -> String {
        let mut effective = fragments::effective(&self.given);
        let backend = effective.find(|it| it.path == "cluster.storage_backend");
        match backend.map(|it| &it.origin) {
            Some(Origin::Environment(name)) => format!("{name}=sqlite in the environment"),
            Some(Origin::CommandLine(flag)) => format!("{flag} sqlite on the command line"),
            _ => "storage_backend = \"sqlite\"".into(),
        }
    }

    /// The file from which a unit of ours loads the secret `key`. `None` for a configuration of any other.
    pub fn stored_credential(&self, key: &str) -> Option<PathBuf> {
        let default = Path::new(DEFAULT_FILE);
        let file = self.service_config.as_ref().or(self.file.as_ref())?;
        let stores = [Path::new(CREDENTIAL_STORES[0])];
        let prefix = sources::credentials::credential_prefixes(&stores, file, default).pop()?;
        (file.parent() == default.parent()).then(|| with_suffix(&prefix, key))
    }

    /// Whether a source sets `key`, even to its default value.
    pub fn is_given(&self, key: &str) -> bool {
        self.given.iter().any(|it| it.path == key)
    }

    /// Whether neither a setting nor systemd names the data directory.
    pub fn has_default_data_dir(&self) -> bool {
        self.origin("node.data_dir") == Origin::Default.to_string()
    }

    /// The keys of the secrets that are set, those of clients too.
    pub fn secret_keys(&self) -> impl Iterator<Item = &str> {
        let secrets = self.given.iter().filter(|it| it.key.secret);
        secrets.map(|fragment| fragment.path.as_str())
    }

    /// The names of the variables that hold secrets.
    pub fn secret_variables(&self) -> impl Iterator<Item = &str> {
        let secrets = self.given.iter().filter(|it| it.key.secret);
        secrets.filter_map(|fragment| match &fragment.origin {
            Origin::Environment(name) if !name.to_uppercase().ends_with("_FILE") => {
                Some(name.as_str())
            }
            _ => None,
        })
    }

    /// Whether a key is set that only a node with peers needs, even to its default value.
    pub fn has_peer_settings(&self) -> bool {
        let cluster = &self.settings.cluster;
        cluster.protection().is_some()
            || !cluster.initial_members.is_empty()
            || self.is_given("cluster.peer_listen")
    }
}

/// Loads a node's configuration from these sources alone, for tests and fuzz targets.
///
/// # Errors
/// When a file cannot be read, or the configuration is invalid. The error then lists all problems.
pub fn load(
    overrides: &Overrides,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
) -> Result<LoadedConfig, ConfigError> {
    load_with(overrides, environment, default_file, &[], ReadBy::Node)
}

/// Loads what the node on this machine would, without a command line.
fn load_local(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
    reader: ReadBy,
) -> Result<LoadedConfig, ConfigError> {
    let overrides = Overrides::default();
    let stores = CREDENTIAL_STORES.map(Path::new);
    load_with(&overrides, environment, default_file, &stores, reader)
}

fn load_with(
    overrides: &Overrides,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    default_file: &Path,
    credential_stores: &[&Path],
    reader: ReadBy,
) -> Result<LoadedConfig, ConfigError> {
    let loader = Loader {
        overrides,
        legacy_flags: &LegacyFlags::default(),
        default_file,
        credential_stores,
        reader,
        stored_id: &|_| None,
    };
    loader.load(environment).and_then(without_conflicts)
}

/// A value from one source that another source overrides with a different value. The node logs it
/// at start. Values are as TOML writes them; secret ones are not shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contradiction {
    /// The key.
    pub key: String,
    /// The value that was given and has no effect.
    pub(crate) given: String,
    /// Where it was given.
    pub(crate) given_by: Origin,
    /// The effective value, or "not set" for a member that a whole table of members replaced.
    pub value: String,
    /// The origin of the effective value.
    pub origin: String,
}

impl fmt::Display for Contradiction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is {} by {}, although {} says {}",
            self.key, self.value, self.origin, self.given_by, self.given
        )
    }
}

impl LoadedConfig {
    /// Whether the file sets any key. The record of a migration does not count.
    pub fn has_file_values(&self) -> bool {
        let mut given = self.given.iter();
        given.any(|fragment| self.is_config_file(&fragment.origin))
    }

    /// The values in effect that are probably not what was meant: each one's key, and a sentence.
    pub fn warnings(&self) -> impl Iterator<Item = (&str, String)> {
        let empty = self.empty_variables.iter();
        let unset = empty.filter(|(key, _)| self.given.iter().all(|it| it.path != *key));
        let unset =
            unset.map(|(key, name)| (*key, format!("{name} is empty, so {key} is not set")));
        let uncertain = fragments::effective(&self.given).filter_map(|fragment| {
            let Some(Diagnostic::Warning(warning)) = &fragment.diagnostic else {
                return None;
            };
            let (key, origin) = (&fragment.path, &fragment.origin);
            let sentence = if fragment.key.secret {
                format!("{key} in {origin} {warning}; {key}_file names a file that holds it")
            } else {
                let value = report::shown(fragment.key, &fragment.value);
                format!("{key} = {value} in {origin} {warning}")
            };
            Some((key.as_str(), sentence))
        });
        let http = &self.settings.http;
        let lacks_admin = !http.clients.is_empty() && http.admin_token.is_none();
        let no_admin = "there are clients, but no http.admin_token, so nobody can make a backup";
        uncertain
            .chain(unset)
            .chain(lacks_admin.then(|| ("http.admin_token", no_admin.to_owned())))
    }

    /// The values that one source gives and another overrides with a different value.
    pub fn contradictions(&self) -> Vec<Contradiction> {
        let overridden = self.given.iter().filter_map(|fragment| {
            let value = self.merged.value(&fragment.path);
            let origin = match (value, &self.members_origin) {
                (Some(value), _) if *value == fragment.value => return None,
                (None, Some(members)) => members.to_string(),
                _ => self.merged.origin(&fragment.path),
            };
            let shown = |value| report::shown(fragment.key, value);
            Some(Contradiction {
                key: fragment.path.clone(),
                given: shown(&fragment.value),
                given_by: fragment.origin.clone(),
                value: value.map_or_else(|| "not set".into(), shown),
                origin,
            })
        });
        overridden.collect()
    }

    /// Where the value of a key such as `cluster.storage_backend` comes from:
    /// `file /etc/aspen/config.toml line 3`, `environment ASPEN_STORAGE_BACKEND`,
    /// `command line --node-id` or `default`.
    #[must_use]
    pub fn origin(&self, key: &str) -> String {
        self.merged.origin(key)
    }
}
