//! The settings of a node that another process runs, or that a unit would start.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Args as _, FromArgMatches as _};
use serde::{Deserialize, Serialize};

use super::legacy_unit::{SERVICE_VARIABLE, variables_of_drop_in};
use super::sources::config_file;
use super::{
    CREDENTIAL_STORES, ConfigError, ConfigProblem, DEFAULT_FILE, LegacyFlags, LoadedConfig, Loader,
    Overrides, ReadBy,
};

/// How a node's program is started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The command line. Words that are no flags of a node are skipped, such as an interpreter's.
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
    /// The working directory.
    pub directory: PathBuf,
}

impl Launch {
    /// Whether the command line has a flag of a node.
    pub fn has_flags(&self) -> bool {
        !self.flag_words().is_empty()
    }

    /// The flags of a node on its command line, with their values.
    pub fn flag_words(&self) -> Vec<&String> {
        self.own_words(&parser())
    }

    /// Adds the variables that a wrapper in the legacy `unit` has cleared, as the node itself does.
    pub fn add_variables_of_drop_in(&mut self, unit: &str) {
        if !self.variables.contains_key(SERVICE_VARIABLE) {
            for (name, value) in variables_of_drop_in(unit) {
                self.variables.entry(name).or_insert(value);
            }
        }
    }

    /// The same with another configuration file, or with none.
    pub fn with_config(&self, file: Option<&Path>) -> Self {
        let mut arguments = Vec::new();
        let mut words = self.arguments.iter();
        while let Some(word) = words.next() {
            if word == "--config" {
                words.next();
            } else if !word.starts_with("--config=") {
                arguments.push(word.clone());
            }
        }
        arguments.extend(file.map(|file| format!("--config={}", file.display())));
        Self {
            arguments,
            ..self.clone()
        }
    }

    /// The configuration that this release reads, and its conflicts. `planned` is a file that is not
    /// written yet, and its content. The data directory is absolute.
    pub fn load(
        &self,
        planned: Option<(&Path, &str)>,
    ) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
        self.load_with_stores(planned, &CREDENTIAL_STORES.map(Path::new))
    }

    /// The configuration in `text`, without the credentials of this machine.
    #[cfg(any(test, feature = "testing"))]
    pub fn load_alone(&self, file: &Path, text: &str) -> Result<LoadedConfig, ConfigError> {
        Ok(self.load_with_stores(Some((file, text)), &[])?.0)
    }

    fn load_with_stores(
        &self,
        planned: Option<(&Path, &str)>,
        credential_stores: &[&Path],
    ) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
        let (overrides, legacy_flags) = self.flags()?;
        let variables = self.os_variables();
        let default_file = Path::new(DEFAULT_FILE);
        let file = match planned {
            Some((path, text)) => Some((path.to_owned(), text.into())),
            None => config_file::read_file(&overrides, &variables, default_file)?,
        };
        let loader = Loader {
            overrides: &overrides,
            legacy_flags: &legacy_flags,
            default_file,
            credential_stores,
            reader: ReadBy::Node,
            stored_id: &|_| None,
        };
        let (mut loaded, conflicts) = loader.load_with_file(file, &variables)?;
        loaded.settings.node.data_dir = self.absolute(&loaded.settings.node.data_dir);
        Ok((loaded, conflicts))
    }

    pub(super) fn flags(&self) -> Result<(Overrides, LegacyFlags), ConfigError> {
        let invalid = |error: clap::Error| {
            ConfigError::Invalid(vec![ConfigProblem {
                place: "command line".into(),
                key: None,
                message: error.kind().to_string(),
            }])
        };
        let parser = parser();
        let words = self.own_words(&parser);
        let matches = parser.try_get_matches_from(words).map_err(invalid)?;
        let mut overrides = Overrides::from_arg_matches(&matches).map_err(invalid)?;
        overrides.config = overrides.config.map(|file| self.absolute(&file));
        let legacy_flags = LegacyFlags::from_arg_matches(&matches).map_err(invalid)?;
        Ok((overrides, legacy_flags))
    }

    pub(super) fn os_variables(&self) -> Vec<(OsString, OsString)> {
        let variables = self.variables.iter();
        variables
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    /// `path` as the program finds it, without `.` parts.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        self.directory.join(path).components().collect()
    }

    /// The flags that `parser` knows, with their values.
    fn own_words(&self, parser: &clap::Command) -> Vec<&String> {
        let mut own = Vec::new();
        let mut words = self.arguments.iter();
        while let Some(word) = words.next() {
            let name = word.strip_prefix("--").and_then(|it| it.split('=').next());
            let mut flags = parser.get_arguments();
            let Some(flag) = flags.find(|flag| name.is_some() && flag.get_long() == name) else {
                continue;
            };
            own.push(word);
            let takes_value = flag.get_num_args().is_none_or(|count| count.takes_values());
            if takes_value && !word.contains('=') {
                own.extend(words.next());
            }
        }
        own
    }
}

fn parser() -> clap::Command {
    let parser = clap::Command::new("aspen-node").no_binary_name(true);
    LegacyFlags::augment_args(Overrides::augment_args(parser))
}
