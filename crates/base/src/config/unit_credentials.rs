//! The files from which a unit takes its credentials. The images of LXC and Incus reset `LoadCredential=`
//! for all services, so only the unit's files tell what the operator has configured.

#![allow(clippy::disallowed_methods)] // only root can write to these directories

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use super::unit_file::UnitSettings;

/// Where systemd looks for a credential that has no absolute path, in its order.
const STORES: [&str; 5] = [
    "/run/host/credentials",
    "/etc/credstore",
    "/run/credstore",
    "/usr/local/lib/credstore",
    "/usr/lib/credstore",
];
const LOAD: &str = "LoadCredential";
const ENCRYPTED: &str = "LoadCredentialEncrypted";
const IMPORT: &str = "ImportCredential";

/// systemd makes this link at each start of `unit`, before it loads the credentials.
pub fn invocation_link(unit: &str) -> PathBuf {
    format!("/run/systemd/units/invocation:{unit}").into()
}

/// Where a unit takes a credential from.
#[derive(PartialEq, Eq)]
pub struct CredentialSource {
    /// A path, or a name in the stores.
    name: PathBuf,
    /// The setting that names it.
    setting: String,
    /// Whether a later line resets that setting, so that systemd does not load the credential.
    pub is_reset: bool,
    /// Whether the unit may get the credential in another way if the file is missing.
    pub has_fallback: bool,
}

impl CredentialSource {
    /// The last line that loads the credential `id` counts, even if a later one resets the setting.
    pub fn of(settings: &UnitSettings, unit: &str, id: &str) -> Option<Self> {
        let mut found: Option<Self> = None;
        let mut has_fallback = false;
        for line in &settings.0 {
            let value = line.as_in(unit).value;
            let (named, name) = value.split_once(':').unwrap_or((&value, &value));
            let source = |name: &str| Self {
                name: name.into(),
                setting: line.name.clone(),
                is_reset: false,
                has_fallback: false,
            };
            match line.name.as_str() {
                LOAD | ENCRYPTED | IMPORT if value.is_empty() => {
                    if let Some(found) = &mut found {
                        found.is_reset |= (found.setting == IMPORT) == (line.name == IMPORT);
                    }
                }
                LOAD | ENCRYPTED if named == id => found = Some(source(name)),
                IMPORT => {
                    has_fallback = true;
                    let start = named.strip_suffix('*');
                    if start.map_or(named == id, |start| id.starts_with(start)) {
                        found.get_or_insert_with(|| source(id));
                    }
                }
                "SetCredential" | "SetCredentialEncrypted" => has_fallback |= named == id,
                _ => {}
            }
        }
        let mut found = found?;
        // The machine itself may have been given the credential.
        let of_machine = Path::new("/run/credentials/@system").join(&found.name);
        found.has_fallback = has_fallback || found.name.is_relative() && of_machine.exists();
        Some(found)
    }

    pub fn is_encrypted(&self) -> bool {
        self.setting == ENCRYPTED
    }

    /// Only systemd can read a credential from a socket, or expand the remaining specifiers.
    pub fn is_for_systemd(&self) -> bool {
        let is_socket = || {
            self.name
                .metadata()
                .is_ok_and(|it| it.file_type().is_socket())
        };
        self.name.to_string_lossy().contains('%') || self.name.is_absolute() && is_socket()
    }

    /// Fails if this user may not look. A dangling link counts as a file, so that reading it fails.
    pub fn file(&self) -> io::Result<Option<PathBuf>> {
        let mut stores = Vec::new();
        if self.setting != LOAD {
            stores.extend(STORES.map(|store| format!("{store}.encrypted")));
        }
        stores.extend(STORES.map(str::to_owned));
        for store in stores {
            // An absolute name replaces the store's path.
            let file = Path::new(&store).join(&self.name);
            match file.symlink_metadata() {
                Ok(_) => return Ok(Some(file)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_configured_even_if_a_later_line_resets_it() {
        for (lines, expected) in [
            ("LoadCredential=a.b:/%N", Some(("/kv", false))),
            ("LoadCredential=a.b\nLoadCredential=", Some(("a.b", true))),
            ("LoadCredential=\nLoadCredential=a.b:c", Some(("c", false))),
            (
                "ImportCredential=a.*\nLoadCredential=",
                Some(("a.b", false)),
            ),
            (
                "ImportCredential=a.b\nImportCredential=",
                Some(("a.b", true)),
            ),
            ("LoadCredential=c:a.b\nSetCredential=a.b:c", None),
        ] {
            let source = CredentialSource::of(&UnitSettings::parse(lines), "kv.service", "a.b");
            let expected = expected.map(|(name, is_reset)| (PathBuf::from(name), is_reset));
            assert_eq!(source.map(|it| (it.name, it.is_reset)), expected, "{lines}");
        }
    }
}
