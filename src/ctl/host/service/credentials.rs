//! Passes a service the secrets that systemd does not: those that have changed since the start, and all
//! of them where a drop-in resets `LoadCredential=`, as the images of LXC and Incus do.
//!
//! They go into the file that `config::sources::credentials` reads before systemd's own copies.

use std::fs::File;
use std::path::Path;

use nix::unistd::User;

use crate::config::keys_and_defaults::KEYS;
use crate::config::unit_credentials::{CredentialSource, invocation_link};
use crate::config::{CredentialUpdate, credential_update_file};
use crate::ctl::error::CtlError;
use crate::ctl::host::MAX_TEXT_BYTES;
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::systemd::UnitFacts;
use crate::fs::durable::{self, system_files, system_files::FileOwner};
use crate::input::secret;

/// Makes the secrets that `unit` names now those of its current invocation. The file is written
/// even if it is empty, since it tells the node that it need not check its credentials itself.
pub(in crate::ctl::host) fn pass_to(unit: &str) -> Result<(), CtlError> {
    let unit = UnitFacts::of(unit)?;
    if unit.invocation.is_empty() {
        return Ok(());
    }
    let update = changes(&unit)?;
    let file = credential_update_file(&unit.invocation);
    let mode = if update.is_empty() { 0o444 } else { 0o400 };
    let user = User::from_name(&unit.user).ok().flatten().or_else(|| {
        let uid: u32 = unit.user.parse().ok()?;
        User::from_uid(uid.into()).ok()?
    });
    let owner = user.map(|user| FileOwner {
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
    });
    let json = serde_json::to_vec(&update).unwrap_or_default();
    Ok(system_files::write_file(&file, &json, mode, owner)?)
}

/// What must replace the copies that systemd has made. A secret that is current stays out of the
/// file, which other nodes of the host can read.
fn changes(unit: &UnitFacts) -> Result<CredentialUpdate, CtlError> {
    let settings = unit.settings();
    let is_starting = unit.sub_state == "start-pre";
    let mut update = CredentialUpdate::new();
    for key in KEYS.iter().filter(|key| key.secret).map(|key| key.path) {
        let passed = passed(&unit.name, key);
        let Some(source) = CredentialSource::of(&settings, &unit.name, key) else {
            continue;
        };
        let refuse = |cause| Refusal::Settings {
            unit: unit.name.clone(),
            reason: format!("the credential {key} {cause}"),
        };
        let withheld = "is not passed on: look for a drop-in that resets LoadCredential=";
        match source.file().unwrap_or_default() {
            _ if is_starting && passed.is_some() && !source.is_reset => {}
            _ if source.is_for_systemd() => {
                if is_starting && source.is_reset {
                    return Err(refuse(withheld).into());
                }
            }
            None if is_starting || source.is_encrypted() || source.has_fallback => {}
            None => {
                update.insert(key.to_owned(), None);
            }
            Some(_) if source.is_encrypted() && is_starting => return Err(refuse(withheld).into()),
            Some(file) if source.is_encrypted() => {
                if has_changed_since_start(&file, &unit.name) {
                    return Err(refuse("has changed, and only a restart applies it").into());
                }
            }
            Some(file) => {
                let bytes = durable::read_regular_following_links(&file, MAX_TEXT_BYTES);
                let stored = bytes.and_then(|bytes| secret::read(bytes.as_slice()));
                let stored = Some(stored.map_err(CtlError::file("read the credential", &file))?);
                if stored != passed {
                    update.insert(key.to_owned(), stored);
                }
            }
        }
    }
    Ok(update)
}

/// systemd's copy of a credential. Some releases hide it from the commands of a reload.
#[allow(clippy::disallowed_methods)] // systemd makes these directories
fn passed(unit: &str, key: &str) -> Option<String> {
    let open = |root| File::open(format!("{root}/run/credentials/{unit}/{key}")).ok();
    secret::read(["", "/proc/1/root"].into_iter().find_map(open)?).ok()
}

fn has_changed_since_start(file: &Path, unit: &str) -> bool {
    let modified = |file: &Path| durable::metadata(file).and_then(|it| it.modified()).ok();
    modified(file) > modified(&invocation_link(unit))
}
