//! Reads `[http]` from the configuration of the packaged service, for a node that stands in for that service
//! in a legacy unit. The address stays the unit's own.
//!
//! The node's user may not read that file, or the tokens that it names. So root passes their content at each
//! start and reload, together with the credentials.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use super::config_file::MAX_FILE;
use super::credentials::{SERVICE_TABLE, read_update};
use super::fragments::ConfigSource;
use super::secret_files::ReadBy;
use crate::config::ConfigError;
use crate::config::legacy_unit::{LISTEN, concerns_protection};
use crate::fs::durable;

impl ConfigSource {
    /// What root has passed to this start. A check outside the unit reads `file` itself, if it may.
    pub(crate) fn passed_http_of_service(
        file: &Path,
        variables: &[(OsString, OsString)],
        reader: ReadBy,
        is_check: bool,
    ) -> Result<Self, ConfigError> {
        match read_update(variables).map(|mut update| update.remove(SERVICE_TABLE)) {
            Ok(Some(text)) => Ok(Self::file(file, text.unwrap_or_default().as_bytes())),
            // The source of the credentials reports it.
            Err(_) => Ok(Self::default()),
            Ok(None) => match Self::http_of_service(file, reader) {
                Err(ConfigError::Read { source, .. })
                    if is_check && source.kind() == ErrorKind::PermissionDenied =>
                {
                    Ok(Self::default())
                }
                read => read,
            },
        }
    }

    pub(crate) fn http_of_service(file: &Path, reader: ReadBy) -> Result<Self, ConfigError> {
        let mut source = match durable::read_regular_following_links(file, MAX_FILE + 1) {
            Ok(bytes) => Self::file(file, &bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Self::default(),
            Err(source) => {
                let path = file.to_owned();
                return Err(ConfigError::Read { path, source });
            }
        };
        for fragments in [&mut source.fragments, &mut source.secret_files] {
            fragments.retain(|it| it.path.starts_with("http.") && it.path != LISTEN);
        }
        let problems = &mut source.problems;
        problems.retain(|problem| problem.key.is_none() || concerns_protection(problem));
        Ok(source.with_secret_files(reader))
    }
}
