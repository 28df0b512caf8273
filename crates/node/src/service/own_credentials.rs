//! Checks that the secrets which the node's unit loads as credentials are in force.
//!
//! systemd passes credentials only at a start, and not at all where a drop-in resets `LoadCredential=`. The
//! packaged units have `aspenctl` pass the rest as root. In any other unit, the node can only notice
//! the difference. Usually it may not look into the stores, and then it assumes the worst.

#![allow(clippy::disallowed_methods)] // systemd or root makes these files

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::environment::environment;
use aspen_base::config::keys_and_defaults::KEYS;
use aspen_base::config::unit_credentials::{CredentialSource, invocation_link};
use aspen_base::config::unit_file::UnitSettings;
use aspen_base::config::{LoadedConfig, credential_update_file};
use aspen_base::os::own_unit;

const MANUAL: &str = "/usr/share/doc/aspen/docs/operate/security.md, \"Credentials\"";

/// A configured secret is not in force, or may not be.
#[derive(Debug, thiserror::Error)]
pub(super) enum CredentialError {
    #[error(
        "{unit} loads the credential {ids}, but the node has not received it, and does not serve without \
         it. A drop-in may reset LoadCredential=, as in LXC and Incus: see `systemctl cat {unit}`. To \
         pass the credential all the same, see {MANUAL}"
    )]
    NotPassed { unit: String, ids: String },
    #[error(
        "The credential {ids} may still be that of the node's start. Its file has changed, or the node may \
         not check that. To apply the file, run `systemctl restart {unit}`. To have a reload apply it, \
         see {MANUAL}"
    )]
    NotReloaded { unit: String, ids: String },
}

/// For a start.
pub(super) fn require_passed(loaded: &LoadedConfig) -> Result<(), CredentialError> {
    match credentials_where(loaded, is_withheld) {
        Some((unit, ids)) => Err(CredentialError::NotPassed { unit, ids }),
        None => Ok(()),
    }
}

/// For a reload. This waits for another program.
pub(super) fn require_current(loaded: &LoadedConfig) -> Result<(), CredentialError> {
    match credentials_where(loaded, may_be_outdated) {
        Some((unit, ids)) => Err(CredentialError::NotReloaded { unit, ids }),
        None => Ok(()),
    }
}

/// The node's unit, and the list of those of its secret credentials that fail a check, if there are any.
/// `fails` gets the path of systemd's copy, unless there is no directory of credentials, and the unit.
fn credentials_where(
    loaded: &LoadedConfig,
    fails: fn(&CredentialSource, Option<&Path>, &str) -> bool,
) -> Option<(String, String)> {
    let is_passed_by_aspenctl = environment().iter().any(|(name, id)| {
        name == "INVOCATION_ID" && !id.is_empty() && credential_update_file(id).exists()
    });
    if is_passed_by_aspenctl || !own_unit::has_systemd() {
        return None;
    }
    let unit = format!("{}.service", own_unit::enclosing_service()?);
    let settings = UnitSettings::read(&own_unit::files_of(&unit));
    let dir = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    let secret_keys = KEYS.iter().filter(|key| key.secret);
    let mut ids = BTreeSet::from_iter(secret_keys.map(|key| key.path));
    // A setting such as `http.token_file` can name a credential with any ID.
    let files = loaded.files_with_secrets.iter();
    ids.extend(files.filter_map(|file| file.strip_prefix(dir.as_ref()?).ok()?.to_str()));
    ids.retain(|id| {
        let copy = dir.as_ref().map(|dir| dir.join(id));
        CredentialSource::of(&settings, &unit, id)
            .is_some_and(|it| fails(&it, copy.as_deref(), &unit))
    });
    (!ids.is_empty()).then(|| (unit, Vec::from_iter(ids).join(", ")))
}

fn is_withheld(source: &CredentialSource, copy: Option<&Path>, _unit: &str) -> bool {
    let has_systemd_looked = copy.is_some() && !source.is_reset;
    let is_absent = !source.is_for_systemd() && matches!(source.file(), Ok(None));
    !has_systemd_looked && !is_absent
}

fn may_be_outdated(source: &CredentialSource, copy: Option<&Path>, unit: &str) -> bool {
    // Unlike the time of the last write, this one also shows that an older file was moved there.
    let changed = |file: io::Result<Metadata>| file.ok().map(|it| (it.ctime(), it.ctime_nsec()));
    // The copy does not tell when the node has read it: some releases renew it for a second `ExecReload=`.
    let started = changed(invocation_link(unit).symlink_metadata());
    match source.file() {
        _ if source.is_for_systemd() => true,
        Ok(None) => copy.is_some_and(Path::exists) && !source.has_fallback,
        Ok(Some(file)) => changed(file.symlink_metadata()).max(changed(file.metadata())) > started,
        Err(_) => true,
    }
}
