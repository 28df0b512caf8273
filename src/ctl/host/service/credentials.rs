//! Passes a service the secrets that systemd does not: those that have changed since the start, and all
//! of them where a drop-in resets `LoadCredential=`, as the images of LXC and Incus do.
//!
//! They go into the file that `config::sources::credentials` reads before systemd's own copies.

use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::User;

use crate::config::keys_and_defaults::KEYS;
use crate::config::{CredentialUpdate, credential_update_file};
use crate::ctl::error::CtlError;
use crate::ctl::host::MAX_TEXT_BYTES;
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::systemd::UnitFacts;
use crate::ctl::host::systemd::unit_file::UnitSettings;
use crate::fs::durable::{self, system_files, system_files::FileOwner};
use crate::input::secret;

/// Where systemd looks for a credential that has no absolute path, in its order.
const STORES: [&str; 5] = [
    "/run/host/credentials",
    "/etc/credstore",
    "/run/credstore",
    "/usr/local/lib/credstore",
    "/usr/lib/credstore",
];
const ENCRYPTED: &str = "LoadCredentialEncrypted";

/// Makes the secrets that `unit` names now those of its current invocation.
pub(in crate::ctl::host) fn pass_to(unit: &str) -> Result<(), CtlError> {
    let unit = UnitFacts::of(unit)?;
    if unit.invocation.is_empty() {
        return Ok(());
    }
    let update = changes(&unit)?;
    let file = credential_update_file(&unit.invocation);
    if update.is_empty() && !durable::exists(&file) {
        return Ok(());
    }
    let user = User::from_name(&unit.user).ok().flatten().or_else(|| {
        let uid: u32 = unit.user.parse().ok()?;
        User::from_uid(uid.into()).ok()?
    });
    let owner = user.map(|user| FileOwner {
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
    });
    let json = serde_json::to_vec(&update).unwrap_or_default();
    Ok(system_files::write_file(&file, &json, 0o400, owner)?)
}

/// What must replace the copies that systemd has made. A secret that is current stays out of the
/// file, which other nodes of the host can read.
fn changes(unit: &UnitFacts) -> Result<CredentialUpdate, CtlError> {
    let settings = unit.settings();
    let is_starting = unit.sub_state == "start-pre";
    let mut update = CredentialUpdate::new();
    for key in KEYS.iter().filter(|key| key.secret).map(|key| key.path) {
        let passed = passed(&unit.name, key);
        let Some(source) = Source::of(&settings, &unit.name, key) else {
            continue;
        };
        let refuse = |cause| Refusal::Settings {
            unit: unit.name.clone(),
            reason: format!("the encrypted credential {key} {cause}"),
        };
        match source.file() {
            _ if is_starting && passed.is_some() => {}
            None if is_starting || source.is_encrypted || source.has_fallback => {}
            None => {
                update.insert(key.to_owned(), None);
            }
            Some(_) if source.is_encrypted && is_starting => {
                let cause = "is not passed on: look for a drop-in that resets LoadCredential=";
                return Err(refuse(cause).into());
            }
            Some(file) if source.is_encrypted => {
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
    // systemd makes this link at each start.
    let start = format!("/run/systemd/units/invocation:{unit}");
    modified(file) > modified(Path::new(&start))
}

/// Where a unit takes a credential from.
struct Source {
    /// A path, or a name in the stores.
    name: PathBuf,
    is_encrypted: bool,
    /// Whether the unit may get the credential in another way if the file is missing.
    has_fallback: bool,
}

impl Source {
    /// The last line that loads `key` counts, even if a later one resets the setting.
    fn of(settings: &UnitSettings, unit: &str, key: &str) -> Option<Self> {
        let (mut found, mut has_fallback) = (None, false);
        for line in &settings.0 {
            let value = line.as_in(unit).value;
            let (id, name) = value.split_once(':').unwrap_or((&value, &value));
            match line.name.as_str() {
                "LoadCredential" | ENCRYPTED if id == key => {
                    found = Some((PathBuf::from(name), line.name == ENCRYPTED));
                }
                "SetCredential" | "SetCredentialEncrypted" => has_fallback |= id == key,
                "ImportCredential" => has_fallback |= !id.is_empty(),
                _ => {}
            }
        }
        let (name, is_encrypted) = found?;
        // Only systemd can read a credential from a socket, or expand the remaining specifiers.
        let is_for_systemd = name.to_string_lossy().contains('%')
            || name.is_absolute()
                && durable::metadata(&name).is_ok_and(|it| it.file_type().is_socket());
        // The machine itself may have been given the credential.
        has_fallback |= passed("@system", &name.to_string_lossy()).is_some();
        (!is_for_systemd).then_some(Self {
            name,
            is_encrypted,
            has_fallback,
        })
    }

    /// A dangling link counts as a file, so that reading it fails.
    fn file(&self) -> Option<PathBuf> {
        let encrypted = STORES.map(|store| format!("{store}.encrypted"));
        let encrypted = encrypted.iter().filter(|_| self.is_encrypted);
        let stores = encrypted.map(String::as_str).chain(STORES);
        // An absolute name replaces the store's path.
        let mut files = stores.map(|store| Path::new(store).join(&self.name));
        files.find(|file| durable::exists(file))
    }
}
