//! The directories in which a node can keep its record: whatever its unit, user and sandbox leave it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Uid, User};

use crate::config::backup_origins::ORIGINS_DIR;
use crate::config::unit_note::{UnitNote, record_dir};
use crate::config::{DEFAULT_FILE, LoadedConfig};
use crate::fs::durable;
use crate::os::{mounts, own_unit};

/// Where a record is looked for. That includes the packages' directory, for a command in a shell.
pub(super) fn to_read(config: &LoadedConfig) -> Vec<PathBuf> {
    let mut places = all(config);
    places.push(durable::parent(Path::new(DEFAULT_FILE)).to_owned());
    places.sort_unstable();
    places.dedup();
    places
}

/// Where a record may be written, the best place first. A record that exists, in `files`, is kept current
/// wherever it is.
pub(super) fn to_write(config: &LoadedConfig, files: &[PathBuf]) -> Vec<PathBuf> {
    let data_dir = &config.settings.node.data_dir;
    let is_data_dir = |dir: &Path| durable::is_same_dir(dir, data_dir);
    let lasts_as_long = |place: &Path| match (is_temporary(data_dir), is_temporary(place)) {
        (true, true) => mount_point(place) == mount_point(data_dir),
        (data, place) => data == place,
    };
    let mut places = all(config);
    places.retain(|place| {
        let has_record = files.iter().any(|file| durable::parent(file) == place);
        !place.ancestors().any(is_data_dir)
            && (has_record || !is_trial(data_dir) && lasts_as_long(place))
    });
    places
}

/// Whether a service has data that is meant to last.
pub(super) fn needs_one(config: &LoadedConfig) -> bool {
    is_service() && !is_temporary(&config.settings.node.data_dir)
}

/// Whether somebody is trying Aspen out, and may delete `./data` to begin again. A disk that is mounted
/// there is meant to last.
fn is_trial(data_dir: &Path) -> bool {
    data_dir.is_relative() && !is_service() && mount_point(data_dir) == mount_point(Path::new("."))
}

/// A wrapper script may be the process that systemd has started.
fn is_service() -> bool {
    own_unit::is_started_by_systemd()
        || own_unit::enclosing_service().is_some() && std::env::var_os("INVOCATION_ID").is_some()
}

fn all(config: &LoadedConfig) -> Vec<PathBuf> {
    let beside_config = config.regular_file().map(durable::parent);
    let mut places = Vec::from_iter(of_legacy_unit(config));
    places.extend(beside_config.and_then(|dir| std::path::absolute(dir).ok()));
    let of_unit = [
        "CONFIGURATION_DIRECTORY",
        "STATE_DIRECTORY",
        "LOGS_DIRECTORY",
    ];
    places.extend(of_unit.into_iter().filter_map(dir_in));
    // In a container, this is on the volume of the backups.
    if !own_unit::has_systemd() && durable::is_dir(Path::new(ORIGINS_DIR)) {
        places.push(PathBuf::from(ORIGINS_DIR));
    }
    places.extend(state_home().map(|dir| dir.join("aspen")));
    if is_service() {
        places.extend(in_var_tmp());
    }
    places
}

/// Root makes this directory before each start.
fn of_legacy_unit(config: &LoadedConfig) -> Option<PathBuf> {
    let note = UnitNote::standing_in_for(config.service_config.as_deref()?)?;
    Some(record_dir(&note.unit)).filter(|dir| durable::is_dir(dir))
}

/// The first directory in a variable.
fn dir_in(variable: &str) -> Option<PathBuf> {
    let first = std::env::split_paths(&std::env::var_os(variable)?).next();
    first.filter(|dir| dir.is_absolute())
}

/// systemd sets no `HOME` for a unit without `User=`.
fn state_home() -> Option<PathBuf> {
    let of_user = || Some(User::from_uid(Uid::effective()).ok()??.dir);
    dir_in("XDG_STATE_HOME").or_else(|| {
        let home = dir_in("HOME").or_else(|| is_service().then(of_user)?)?;
        (durable::is_dir(&home) && home != Path::new("/")).then(|| home.join(".local/state"))
    })
}

/// The last resort of a user without a home. Another user may have taken the name.
fn in_var_tmp() -> Option<PathBuf> {
    let user = Uid::effective().as_raw();
    let dir = PathBuf::from(format!("/var/tmp/aspen-{user}"));
    let is_foreign = durable::metadata(&dir).is_ok_and(|it| !it.is_dir() || it.uid() != user);
    (!is_foreign).then_some(dir)
}

/// Whether `path` is emptied at a boot, or by `PrivateTmp=` at a stop.
fn is_temporary(path: &Path) -> bool {
    let existing = nearest_existing(path);
    let is_private = |mount: mounts::Mount| {
        let mut names = mount.root.iter();
        names.any(|name| name.as_encoded_bytes().starts_with(b"systemd-private-"))
    };
    existing.starts_with("/tmp")
        || statfs(&existing).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC)
        || mounts::above(&existing).pop().is_some_and(is_private)
}

fn nearest_existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_default();
    let existing = path
        .ancestors()
        .find_map(|dir| durable::resolved_dir(dir).ok());
    existing.unwrap_or_default()
}

/// The mount point of the file system that has `path`, or would have it.
pub(super) fn mount_point(path: &Path) -> PathBuf {
    let existing = nearest_existing(path);
    let device = |dir: &Path| metadata(dir).map(|it| it.dev());
    let on_same_device = existing
        .ancestors()
        .take_while(|dir| device(dir) == device(&existing));
    on_same_device.last().unwrap_or(path).to_owned()
}

/// The bind mount, at `dir` or above it, that shows another directory of the same file system. A sandbox
/// that binds a directory onto itself makes no such mount.
pub(super) fn bind_mount(dir: &Path) -> Option<PathBuf> {
    let disk_at = mount_point(dir);
    let mounts = mounts::above(&durable::resolved_dir(dir).ok()?);
    let disk = mounts.iter().rfind(|mount| mount.point == disk_at)?;
    let bound = mounts.iter().find(|mount| {
        let below = mount.point.strip_prefix(&disk_at);
        mount.point != disk_at && below.is_ok_and(|below| mount.root != disk.root.join(below))
    });
    bound.map(|mount| mount.point.clone())
}

pub(super) fn file_system(dir: &Path) -> Option<u64> {
    Some(statvfs(dir).ok()?.filesystem_id())
}

/// Tells apart the directories that containers see under one path.
pub(super) fn directory_id(dir: &Path) -> u64 {
    file_system(dir).unwrap_or(0) ^ inode(dir).unwrap_or(0)
}

pub(super) fn inode(dir: &Path) -> Option<u64> {
    metadata(dir).map(|it| it.ino())
}

#[allow(clippy::disallowed_methods)] // the data directory may be a link
fn metadata(dir: &Path) -> Option<std::fs::Metadata> {
    std::fs::metadata(dir).ok()
}
