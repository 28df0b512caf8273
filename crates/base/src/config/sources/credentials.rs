//! Reads secrets from systemd's credentials (`LoadCredential=`).
//!
//! systemd passes them only at a start. So the unit has `aspenctl` leave newer or missing ones in a file
//! that is named after that start, where no later start finds them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use super::fragments::{ConfigSource, Origin};
use crate::config::keys::keys_and_defaults::KEYS;
use crate::config::keys::value_types::Raw;
use crate::fs::durable;
use crate::fs::names::with_suffix;
use crate::input::secret;

/// The directories from which systemd loads the units' credentials. Only root can read them there.
pub const CREDENTIAL_STORES: [&str; 2] = ["/etc/credstore", "/run/credstore"];
/// The variable in which systemd names the directory of the service's credentials.
const CREDENTIALS_DIRECTORY: &str = "CREDENTIALS_DIRECTORY";
/// No set of credentials is longer.
const MAX_UPDATE_BYTES: u64 = 1 << 20;

/// Credentials that replace those of the start, by key. `None` removes one.
pub type CredentialUpdate = BTreeMap<String, Option<String>>;

/// The key of a [`CredentialUpdate`] that is no credential, but a file of settings: see `service_file`.
pub const SERVICE_TABLE: &str = "http";

/// The file of the [`CredentialUpdate`] for the service that has this `$INVOCATION_ID`, as JSON.
pub fn credential_update_file(invocation: impl AsRef<Path>) -> PathBuf {
    Path::new("/run/aspen-credentials").join(invocation)
}

pub(super) fn read_update(variables: &[(OsString, OsString)]) -> io::Result<CredentialUpdate> {
    let invocation = variables
        .iter()
        .find(|(name, value)| name == "INVOCATION_ID" && !value.is_empty());
    let Some(file) = invocation
        .map(|(_, id)| credential_update_file(id))
        .filter(|file| durable::exists(file))
    else {
        return Ok(CredentialUpdate::new());
    };
    let bytes = durable::read_regular_following_links(&file, MAX_UPDATE_BYTES)?;
    // The unit leaves an empty file if `aspenctl` fails at a start.
    if bytes.is_empty() {
        return Err(io::Error::other(
            "aspenctl has failed, and the journal says why",
        ));
    }
    // The parser's message could quote a secret.
    serde_json::from_slice(&bytes).map_err(|_| io::ErrorKind::InvalidData.into())
}

impl ConfigSource {
    /// Reads systemd's credentials. The value of a secret key is the content of the file with the
    /// key's name, without white space around it. Other files are ignored. If systemd passes no
    /// credentials directory, this function appends the key's name to each of `store_prefixes`, and
    /// reads the first such file that exists.
    #[allow(clippy::disallowed_methods)] // the service manager or root makes these directories
    pub(crate) fn credentials(
        variables: &[(OsString, OsString)],
        store_prefixes: &[PathBuf],
    ) -> Self {
        let mut source = Self::default();
        let dir = variables
            .iter()
            .find(|(name, value)| name == CREDENTIALS_DIRECTORY && !value.is_empty());
        let update = read_update(variables);
        for key in KEYS.iter().filter(|key| key.secret) {
            let origin = Origin::Credential(key.path);
            match update.as_ref().map(|update| update.get(key.path)) {
                Ok(None) => {}
                Ok(Some(value)) => {
                    if let Some(text) = value {
                        source.add(key, key.path.into(), Raw::Text(text), origin);
                    }
                    continue;
                }
                // The credentials of the start may have been revoked.
                Err(error) => {
                    let message = format!("its update cannot be read: {error}; restart the node");
                    source.refuse(&origin, Some(key.path.into()), message);
                    break;
                }
            }
            let paths: Vec<_> = match dir {
                Some((_, dir)) => vec![Path::new(dir).join(key.path)],
                None => store_prefixes
                    .iter()
                    .map(|prefix| with_suffix(prefix, key.path))
                    .collect(),
            };
            let error_kind = |file: &io::Result<_>| file.as_ref().err().map(io::Error::kind);
            let mut files = paths.iter().map(std::fs::File::open);
            let Some(opened) = files.find(|file| error_kind(file) != Some(io::ErrorKind::NotFound))
            else {
                continue;
            };
            match opened.and_then(secret::read) {
                Ok(text) => source.add(key, key.path.into(), Raw::Text(&text), origin),
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && !store_prefixes.is_empty() =>
                {
                    source.unreadable_secrets.push(key.path.to_owned());
                }
                Err(error) => {
                    let message = format!("cannot be read: {error}");
                    source.refuse(&origin, Some(key.path.into()), message);
                }
            }
        }
        source
    }
}

/// The path prefixes of a node's credentials in `stores`, such as `/etc/credstore/aspen-node.`.
/// Another file `NAME.toml` beside the default file belongs to the unit `aspen-node@NAME`.
pub(crate) fn credential_prefixes(
    stores: &[&Path],
    file: &Path,
    default_file: &Path,
) -> Vec<PathBuf> {
    // The path may be relative, or lead through a link.
    let is_beside_default =
        durable::is_same_dir(durable::parent(file), durable::parent(default_file));
    let unit = match file.file_stem() {
        Some(name) if is_beside_default && file.file_name() != default_file.file_name() => {
            format!("aspen-node@{}.", name.display())
        }
        _ => "aspen-node.".to_owned(),
    };
    stores.iter().map(|store| store.join(&unit)).collect()
}
