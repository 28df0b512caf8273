//! Reads secrets from the files that `KEY_file` names.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::fragments::{ConfigSource, Origin};
use crate::config::keys::keys_and_defaults::FILE_SUFFIX;
use crate::config::keys::value_types::Raw;
use crate::input::secret;

/// Who reads the configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadBy {
    Node,
    /// A client, which may lack the node's permissions, and sends the token where the file says.
    Client,
    /// A health probe. It needs only the address of the API, and no secret.
    Probe,
}

impl ConfigSource {
    /// Adds the content of each secret's file that this source names.
    pub(crate) fn with_secret_files(mut self, reader: ReadBy) -> Self {
        if reader == ReadBy::Probe {
            return self;
        }
        for fragment in self.fragments.iter().filter(|it| it.key.secret) {
            if let Origin::File { path, .. } = &fragment.origin {
                self.files_with_secrets.insert(path.clone());
            }
        }
        let mut set = BTreeSet::from_iter(self.fragments.iter().map(|it| it.path.clone()));
        for file in std::mem::take(&mut self.secret_files) {
            let (key, origin) = (file.key, file.origin);
            let secret_key = file.path.trim_end_matches(FILE_SUFFIX);
            let path = PathBuf::from(file.value.as_str().unwrap_or_default());
            let message = if set.contains(secret_key) {
                format!("found {0} and {0}{FILE_SUFFIX}, expected one", secret_key)
            } else {
                match open(&path, &origin, reader).and_then(secret::read) {
                    Ok(text) if text.is_empty() => {
                        "the file that is named here is empty".to_owned()
                    }
                    Ok(text) => {
                        self.add(key, secret_key.into(), Raw::Text(&text), origin);
                        self.files_with_secrets.insert(path);
                        set.insert(secret_key.to_owned());
                        continue;
                    }
                    Err(_) if reader == ReadBy::Client => continue,
                    // The path is not shown: it may be the secret itself, under the wrong key.
                    Err(error) => format!(
                        "cannot read the file that is named here: {error}; expected the path of a \
                         file that the node's user may read"
                    ),
                }
            };
            self.refuse(&origin, Some(secret_key.into()), message);
        }
        self
    }
}

/// The node's user owns the packaged configuration, and must not get root's `aspenctl` to send it a
/// file that only root may read.
#[allow(clippy::disallowed_methods)] // Kubernetes mounts secrets as links
fn open(path: &Path, origin: &Origin, reader: ReadBy) -> io::Result<File> {
    let file = File::open(path)?;
    if let (ReadBy::Client, Origin::File { path: config, .. }) = (reader, origin) {
        let (secret, config) = (file.metadata()?, config.metadata()?);
        let is_private = secret.mode() & 0o044 == 0 && secret.uid() != config.uid();
        if is_private && config.uid() != 0 {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
    }
    Ok(file)
}
