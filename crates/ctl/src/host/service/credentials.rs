//! Passes a service the secrets that systemd does not: those that have changed since the start, and all
//! of them where a drop-in resets `LoadCredential=`, as the images of LXC and Incus do. A legacy unit also
//! gets `[http]` from the configuration of the packaged service that it stands in for.
//!
//! They go into the file that `config::sources::credentials` reads before systemd's own copies.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use nix::unistd::{Gid, Uid, User, setfsgid, setfsuid};

use super::drop_ins;
use crate::error::CtlError;
use crate::host::MAX_TEXT_BYTES;
use crate::host::refusal::Refusal;
use crate::host::systemd::{UnitFacts, printed_by};
use crate::output;
use aspen_base::config::keys_and_defaults::KEYS;
use aspen_base::config::legacy_unit::drop_in_of;
use aspen_base::config::translate::http_table_of;
use aspen_base::config::unit_credentials::{CredentialSource, invocation_link};
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::config::{
    CredentialUpdate, SERVICE_TABLE, credential_update_file, variables_of_service,
};
use aspen_base::fs::durable::{self, system_files};
use aspen_base::input::secret;

const REINSTALL: &str = "Install the package again, which fits the drop-in to the unit";

/// Makes the secrets that `unit` names now those of its current invocation. The file is written
/// even if it is empty, since it tells the node that it need not check its credentials itself.
pub(in crate::host) fn pass_to(unit: &str) -> Result<(), CtlError> {
    let unit = UnitFacts::of(unit)?;
    if unit.invocation.is_empty() {
        return Ok(());
    }
    let is_own_unit = unit.drop_ins.contains(&drop_in_of(&unit.name));
    let note = UnitNote::read(&unit.name).filter(|_| is_own_unit);
    if is_own_unit && note.is_none() {
        // A sandbox that was added since the drop-in was written would hide the tokens too.
        let reason = format!(
            "{} is missing, or hidden from that unit. {REINSTALL}",
            unit_note::file(&unit.name).display()
        );
        let unit = unit.name;
        return Err(Refusal::Settings { unit, reason }.into());
    }
    let mut update = changes(&unit, note.is_some())?;
    let mut owner = unit.owner();
    if let Some(note) = note {
        let config = &note.service_config;
        let read = |variables: Vec<_>| as_writer_of(config, |it| http_table_of(it, &variables));
        match variables_of_service(config).and_then(read) {
            Ok(table) => drop(update.insert(SERVICE_TABLE.to_owned(), table)),
            // The node then reads the file itself, which may be its own, and does not serve without it.
            Err(error) => output::stderr_line(&Refusal::settings(&unit.name, &error).to_string()),
        }
        owner = unit.owner_of_node(&note.data_dir);
    }
    let file = credential_update_file(&unit.invocation);
    let has_secrets = update.values().any(Option::is_some);
    let mode = if has_secrets { 0o400 } else { 0o444 };
    let json = serde_json::to_vec(&update).unwrap_or_default();
    Ok(system_files::write_file(&file, &json, mode, owner)?)
}

/// Whoever can write a configuration can name any file in it, so it is read with that user's permissions.
fn as_writer_of<T>(config: &Path, read: impl FnOnce(&Path) -> T) -> T {
    let paths = [durable::parent(config), config].into_iter();
    let mut owners = paths.filter_map(|path| durable::metadata(path).ok());
    let Some(uid) = owners.find_map(|it| (it.uid() != 0).then(|| Uid::from(it.uid()))) else {
        return read(config);
    };
    let user = User::from_uid(uid).ok().flatten();
    let gid = setfsgid(user.map_or(Gid::from_raw(uid.as_raw()), |user| user.gid));
    let root = setfsuid(uid);
    let result = read(config);
    setfsuid(root);
    setfsgid(gid);
    result
}

/// What must replace the copies that systemd has made. A secret that is current stays out of the
/// file, which other nodes of the host can read.
///
/// A legacy unit that runs as root may have a wrapper change the user. Its node cannot read those copies, and
/// so gets every secret in the file.
fn changes(unit: &UnitFacts, is_legacy_unit: bool) -> Result<CredentialUpdate, CtlError> {
    let settings = unit.settings();
    let of_operator = drop_ins::settings_of_operator(unit);
    let needs_all = is_legacy_unit && unit.user.is_empty();
    let is_starting = unit.sub_state == "start-pre";
    let mut update = CredentialUpdate::new();
    for key in KEYS.iter().filter(|key| key.secret).map(|key| key.path) {
        let passed = passed(&unit.name, key).filter(|_| !needs_all);
        let Some(mut source) = CredentialSource::of(&settings, &unit.name, key) else {
            continue;
        };
        // Our drop-in comes last, and so hides a line that the operator has added since it was written.
        let own = CredentialSource::of(&of_operator, &unit.name, key);
        let is_hidden = own.as_ref().is_some_and(|own| *own != source);
        if let Some(own) = own.filter(|_| is_hidden) {
            source = own;
            source.is_reset = true;
        }
        let refuse = |cause: &str| Refusal::Settings {
            unit: unit.name.clone(),
            reason: format!("the credential {key} {cause}"),
        };
        let withheld = &if is_hidden {
            format!("is hidden by the package's drop-in. {REINSTALL}")
        } else {
            "is not passed on: look for a drop-in that resets LoadCredential=".to_owned()
        };
        match source.file().unwrap_or_default() {
            _ if is_starting && passed.is_some() && !source.is_reset => {}
            _ if source.is_for_systemd() => {
                if is_starting && source.is_reset {
                    return Err(refuse(withheld).into());
                }
            }
            None if is_starting && !needs_all || source.is_encrypted() || source.has_fallback => {}
            None => {
                update.insert(key.to_owned(), None);
            }
            Some(file) if source.is_encrypted() && is_hidden => {
                update.insert(key.to_owned(), Some(decrypt(key, &file)?));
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

fn decrypt(key: &str, file: &Path) -> Result<String, CtlError> {
    let mut command = Command::new("systemd-creds");
    let output = command.args(["decrypt", "--name", key]).arg(file).output();
    let output = output.map_err(CtlError::file("decrypt", file))?;
    let text = printed_by("systemd-creds decrypt", &output)?;
    secret::read(text.as_bytes()).map_err(CtlError::file("read the credential", file))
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
