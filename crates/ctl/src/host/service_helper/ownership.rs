//! Gives a packaged service its files again, before each start. Root may have copied a backup into the
//! data directory, and a tmpfiles.d line of the legacy node may have taken that directory at the boot.
//! It also closes root's files with the node's secrets to other users, which the node itself cannot do.
//!
//! This runs as root, and the node's user can write the configuration that names the directory. So a
//! directory counts only if that user owns it already, or if the unit, which only root can write, names it
//! and an upgrade would accept it.
//! Each directory is entered first and judged afterwards, so no link that is swapped in leads elsewhere.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, setfsuid};

use crate::error::CtlError;
use crate::host::service::{PackagedService, drop_ins};
use crate::host::steps::data::is_of_node;
use crate::host::systemd::UnitFacts;
use crate::host::upgrade::set_up::other_use_of;
use aspen_base::config::launch::Launch;
use aspen_base::config::{CREDENTIAL_STORES, DEFAULT_FILE, LoadedConfig};
use aspen_base::fs::durable::system_files::{self, FileOwner};
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, lock, privacy};

const HERE: &str = ".";
const MAX_VARIABLES_BYTES: u64 = 1 << 20;

/// What cannot be read is skipped: the node's own start explains that better.
pub(super) fn restore(unit: &str) -> Result<(), CtlError> {
    let unit = UnitFacts::of(unit)?;
    let Some(owner) = unit.owner() else {
        return Ok(());
    };
    let launch = launch_of(&unit);
    if let Some(dir) = EnteredDir::enter(durable::parent(Path::new(DEFAULT_FILE)))
        && !dir.allows(owner, 0o1)
        && (dir.owner.uid == 0 || durable::exists(&drop_ins::data_access_file(&unit.name)))
    {
        // A legacy node may read it by its group.
        let gid = dir.owner.gid;
        system_files::set_dir_owner(Path::new(HERE), FileOwner { gid, ..owner })?;
    }
    if let Some(logs) = launch.variables.get("LOGS_DIRECTORY")
        && EnteredDir::enter(Path::new(logs)).is_some_and(|dir| dir.owner.uid == owner.uid)
    {
        take_files(owner, |name| name == "node.log")?;
    }
    let Some(loaded) = load_as(owner.uid.into(), &launch) else {
        return Ok(());
    };
    close_secrets(&unit, &loaded, owner);
    let Some(dir) = EnteredDir::enter(&loaded.settings.node.data_dir) else {
        return Ok(());
    };
    if dir.owner.uid != owner.uid {
        if !dir.is_data_of(&unit) || other_use_of(&dir.path).is_some() {
            return Ok(());
        }
        if !dir.allows(owner, 0o7) {
            system_files::set_dir_owner(Path::new(HERE), owner.taking_from(dir.owner))?;
        }
    }
    take_files(owner, is_of_node)
}

/// For a legacy unit, whose data directory stays as it is.
pub(super) fn restore_in(data_dir: &Path, owner: FileOwner) -> Result<(), CtlError> {
    match EnteredDir::enter(data_dir) {
        Some(dir) if dir.owner.uid == owner.uid && owner.uid != 0 => take_files(owner, is_of_node),
        _ => Ok(()),
    }
}

/// This process has the node's variables and its working directory.
fn launch_of(unit: &UnitFacts) -> Launch {
    let variables = std::env::vars_os()
        .map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    Launch {
        arguments: words_of(unit, &["ExecStart"]),
        variables: variables.collect(),
        directory: std::env::current_dir().unwrap_or_default(),
    }
}

fn words_of(unit: &UnitFacts, names: &[&str]) -> Vec<String> {
    let mut words = Vec::new();
    for setting in unit.settings().effective() {
        if names.contains(&setting.name.as_str()) {
            let value = setting.as_in(&unit.name).value.replace("%%", "%");
            words.extend(shlex::split(&value).unwrap_or_default());
        }
    }
    words
}

/// The configuration can name further files, so it is read as the node's user.
fn load_as(user: Uid, launch: &Launch) -> Option<LoadedConfig> {
    let root = setfsuid(user);
    let loaded = launch.load(None);
    setfsuid(root);
    Some(loaded.ok()?.0)
}

/// The configuration can name any file, so of those only plain files in the node's own directory count. The
/// node warns of the others.
fn close_secrets(unit: &UnitFacts, loaded: &LoadedConfig, owner: FileOwner) {
    for word in words_of(unit, &["EnvironmentFile"]) {
        let file = Path::new(word.trim_start_matches('-'));
        let text =
            durable::read_regular_following_links(file, MAX_VARIABLES_BYTES).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let sets = |name| text.lines().any(|line| line.trim_start().starts_with(name));
        if loaded.secret_variables().any(sets) {
            privacy::close_to_others(file);
        }
    }
    let prefix = unit.name.trim_end_matches("service");
    for store in CREDENTIAL_STORES.map(Path::new) {
        for name in durable::list(store).unwrap_or_default() {
            if name.to_string_lossy().starts_with(prefix) {
                privacy::close_to_others(&store.join(name));
            }
        }
    }
    let own_dir = durable::parent(Path::new(DEFAULT_FILE));
    let settings = &loaded.settings;
    let keys = settings
        .http
        .tls_key
        .iter()
        .chain(&settings.cluster.tls_key);
    for file in loaded.files_with_secrets.iter().chain(keys) {
        if durable::parent(file) == own_dir {
            // The node's own start reports a file that stays open.
            let _ = privacy::leave_to_group(file, owner.gid);
        }
    }
}

/// The working directory of this process.
struct EnteredDir {
    /// Without links.
    path: PathBuf,
    owner: FileOwner,
    mode: u32,
}

impl EnteredDir {
    #[allow(clippy::disallowed_methods)] // the working directory is no link
    fn enter(dir: &Path) -> Option<Self> {
        std::env::set_current_dir(dir).ok()?;
        let metadata = std::fs::metadata(HERE).ok()?;
        Some(Self {
            path: std::env::current_dir().ok()?,
            owner: FileOwner::of(&metadata),
            mode: metadata.mode(),
        })
    }

    /// `access` is one octal digit of a mode.
    fn allows(&self, user: FileOwner, access: u32) -> bool {
        let shift = if self.owner.gid == user.gid { 3 } else { 0 };
        self.owner.uid == user.uid || (self.mode >> shift) & access == access
    }

    /// A directory below those that the unit names may be another user's node, unless root owns it.
    fn is_data_of(&self, unit: &UnitFacts) -> bool {
        let words = words_of(unit, &["BindPaths", "ReadWritePaths"]);
        let mut named = Vec::from_iter(
            words
                .iter()
                .map(|word| PathBuf::from(word.trim_start_matches('-'))),
        );
        named.extend(PackagedService::named(&unit.name).map(|service| service.state_dir()));
        let covers =
            |dir: &PathBuf| self.path == *dir || self.owner.uid == 0 && self.path.starts_with(dir);
        named.iter().any(covers)
            && durable::has_node_data(Path::new(HERE))
            && lock::require_unused(&DataDir::new(HERE)).is_ok()
    }
}

/// Takes plain files in the working directory, and never what a link leads to.
fn take_files(owner: FileOwner, is_wanted: fn(&str) -> bool) -> Result<(), CtlError> {
    for name in durable::list(Path::new(HERE)).unwrap_or_default() {
        let path = Path::new(HERE).join(&name);
        if is_wanted(&name.to_string_lossy())
            && let Ok(file) = durable::metadata(&path)
            && file.is_file()
            && file.nlink() == 1
            && file.uid() != owner.uid
        {
            system_files::set_file_owner(&path, owner.taking_from(FileOwner::of(&file)))?;
        }
    }
    Ok(())
}
