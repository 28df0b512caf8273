//! Reads `[http]` from the configuration and the variables of the packaged service, for a node that stands in
//! for that service in a legacy unit. The address stays the unit's own.
//!
//! The node's user may not read those files, or the tokens that they name. So root passes their content at
//! each start and reload, together with the credentials.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use super::config_file::MAX_FILE;
use super::credentials::{SERVICE_TABLE, read_update};
use super::fragments::{ConfigProblem, ConfigSource};
use super::secret_files::ReadBy;
use crate::config::keys::protection_names::may_have_protective_key;
use crate::config::legacy_unit::{LISTEN, concerns_protection, problems_of_protection};
use crate::config::service_variables::{DEFAULT_ENVIRONMENT_FILE, assignments_in};
use crate::config::{ConfigError, DEFAULT_FILE};
use crate::fs::durable;

/// The variables in the environment files of the packaged service that has this `config`.
pub fn variables_of_service(config: &Path) -> Result<Vec<(OsString, OsString)>, ConfigError> {
    let mut files = vec![DEFAULT_ENVIRONMENT_FILE.to_owned()];
    if let Some(instance) = config.file_stem().filter(|_| config != DEFAULT_FILE) {
        files.push(format!("{DEFAULT_ENVIRONMENT_FILE}@{}", instance.display()));
    }
    let mut variables = BTreeMap::new();
    for file in files {
        variables.extend(assignments_in(&String::from_utf8_lossy(&read(
            file.as_ref(),
        )?)));
    }
    let variables = variables.into_iter();
    Ok(variables
        .map(|(name, value)| (name.into(), value.into()))
        .collect())
}

/// A missing file is empty.
fn read(file: &Path) -> Result<Vec<u8>, ConfigError> {
    match durable::read_regular_following_links(file, MAX_FILE + 1) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(|source| {
            let path = file.to_owned();
            ConfigError::Read { path, source }
        }),
    }
}

impl ConfigSource {
    /// What root has passed to this start. A check outside the unit reads `file` itself, if it may.
    pub(crate) fn passed_http_of_service(
        file: &Path,
        variables: &[(OsString, OsString)],
        reader: ReadBy,
        is_check: bool,
    ) -> Result<Self, ConfigError> {
        match read_update(variables).map(|mut update| update.remove(SERVICE_TABLE)) {
            Ok(Some(text)) => return Ok(Self::file(file, text.unwrap_or_default().as_bytes())),
            // The source of the credentials reports it.
            Err(_) => return Ok(Self::default()),
            Ok(None) => {}
        }
        match variables_of_service(file).and_then(|it| Self::http_of_service(file, &it, reader)) {
            Err(ConfigError::Read { source, .. })
                if source.kind() == ErrorKind::PermissionDenied =>
            {
                let mut source = Self::default();
                source.problems.extend((!is_check).then(|| ConfigProblem {
                    place: format!("file {}", file.display()),
                    key: None,
                    message: "its table [http] cannot be used, and the journal says why".to_owned(),
                }));
                Ok(source)
            }
            read => read,
        }
    }

    /// `variables` are those of [`variables_of_service`].
    pub(crate) fn http_of_service(
        file: &Path,
        variables: &[(OsString, OsString)],
        reader: ReadBy,
    ) -> Result<Self, ConfigError> {
        let bytes = read(file)?;
        let may_protect = may_have_protective_key(&String::from_utf8_lossy(&bytes));
        let mut source = Self::file(file, &bytes);
        let problems = &mut source.problems;
        problems.retain(|it| it.key.is_none() && may_protect || concerns_protection(it));
        problems.extend(problems_of_protection(variables));
        let environment = Self::environment(variables);
        source.fragments.extend(environment.fragments);
        source.secret_files.extend(environment.secret_files);
        for fragments in [&mut source.fragments, &mut source.secret_files] {
            fragments.retain(|it| it.path.starts_with("http.") && it.path != LISTEN);
        }
        Ok(source.with_secret_files(reader))
    }
}
