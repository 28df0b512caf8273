//! Records a migration in the configuration file.
//!
//! The file belongs to the operator: comments, order, white space, encoding, line ends, mode, owner,
//! attributes and a symbolic link to it stay as they are. It is replaced atomically, and only when
//! something in it has to change. A file in UTF-16 then becomes UTF-8.
//!
//! A new file cannot get an owner, a group or an access list that this process may not give away, or
//! that its user namespace does not map (`PrivateUsers=yes`). Then the new file only stands in while
//! the original is rewritten under a second name, and the original takes its place again.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt};
use std::path::{Path, PathBuf};

use xattr::FileExt as _;

pub use self::set::{NewSetting, with_settings};
use super::sources::config_file::MAX_FILE;
use super::values::Backend;
use crate::fs::durable::{self, DurableError};
use crate::fs::same_file::ExaminedFile;
use crate::input::encoding::decode;
use crate::os::seccomp;

mod edit;
mod named_data_dir;
mod set;
#[cfg(test)]
pub(super) mod tests;

/// The suffix of the temporary file that replaces the configuration file. If a killed run leaves a
/// temporary file behind, the next run removes it.
const TEMPORARY_SUFFIX: &str = ".aspen-tmp";
/// The suffix of the original's second name. If a killed run leaves it, the next run goes on there.
const ORIGINAL_SUFFIX: &str = ".original.aspen-tmp";
/// The extended attribute that holds the access control list. A new file may inherit one from its
/// directory.
const ACCESS_LIST: &str = "system.posix_acl_access";

/// The maximum number of attempts, when another process saves the file during the edit.
const MAX_ATTEMPTS: u32 = 5;

/// What a migration did, as `[cluster.migrated]` records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migrated {
    /// The backend before the migration.
    pub from: Backend,
    /// The backend that replaced it; it becomes `cluster.storage_backend`.
    pub to: Backend,
    /// The time of the migration, as RFC 3339 in UTC.
    pub at: String,
    /// The fingerprint of the source.
    pub fingerprint: String,
    /// How many keys were copied.
    pub keys: u64,
    /// The index of the last applied entry; none if nothing was ever applied.
    pub last_applied: Option<u64>,
    /// The backup of the source; an empty path if there is none.
    pub backup: PathBuf,
    /// The version of the program that ran the migration.
    pub version: String,
}

/// Whether the file was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteOutcome {
    /// The file was replaced.
    Written,
    /// The file had the record already, and was not touched.
    Unchanged,
}

/// The file could not be rewritten. It is unchanged, unless only the sync after the rename failed.
/// The node logs this error, and keeps running.
#[derive(Debug, thiserror::Error)]
#[error("{} does not record the migration", path.display())]
pub struct RewriteError {
    /// The file, as it was named.
    pub path: PathBuf,
    /// The setting of the backend that the operator should write in place of the file's own.
    pub by_hand: String,
    /// What failed.
    #[source]
    pub failure: RewriteFailure,
}

/// What failed in rewriting the file.
#[derive(Debug, thiserror::Error)]
pub enum RewriteFailure {
    /// The file does not exist, or is a dangling symbolic link.
    #[error("cannot find {}", path.display())]
    Find {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// The file cannot be read, or is too large.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// The file cannot be opened for writing: for example, this user lacks the permission.
    #[error("cannot write to {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// The file's mode has no write permission. The rewrite respects that even as `root`.
    #[error("{} is read-only (mode {mode:04o})", path.display())]
    ReadOnly {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file is not valid TOML (any more).
    #[error("line {line} is not valid TOML: {message}")]
    Parse {
        /// The line, from 1.
        line: usize,
        /// The parser's message.
        message: String,
    },
    /// The file writes `cluster`, or a key in it, in a form that cannot be extended without
    /// rewriting the operator's own lines.
    #[error("{key} is written in a form that cannot be edited automatically")]
    Form {
        /// The key.
        key: &'static str,
    },
    /// Another process changed the file during the rewrite.
    #[error("{} was changed by someone else at the same time", path.display())]
    Changed {
        /// The file.
        path: PathBuf,
    },
    /// The file could not be replaced.
    #[error("cannot replace {}", path.display())]
    Replace {
        /// The file.
        path: PathBuf,
        /// The operation that failed.
        source: DurableError,
    },
}

/// Sets `cluster.storage_backend` and the table `cluster.migrated` in the
/// configuration file `path`, or in the file that it is a link to.
///
/// # Errors
/// When the file cannot be rewritten. The error has the setting that the operator should write by hand.
pub fn record_migration(path: &Path, migrated: &Migrated) -> Result<RewriteOutcome, RewriteError> {
    let record = |text: &str| edit::edit(text, migrated);
    let mut rewritten = rewrite(path, &record);
    for _ in 1..MAX_ATTEMPTS {
        if !matches!(rewritten, Err(RewriteFailure::Changed { .. })) {
            break;
        }
        rewritten = rewrite(path, &record);
    }
    rewritten.map_err(|failure| RewriteError {
        path: path.to_owned(),
        by_hand: edit::manual_hint(&text_of(path), migrated),
        failure,
    })
}

/// Sets keys in the configuration file `path`, or in the file that it is a link to.
pub fn set(path: &Path, settings: &[NewSetting]) -> Result<RewriteOutcome, RewriteFailure> {
    rewrite(path, &|text| with_settings(text, settings))
}

/// Whether a configuration file records a migration. False if it cannot be read.
#[must_use]
pub fn records_migration(path: &Path) -> bool {
    edit::has_record(&text_of(path))
}

/// The backup of the migration that a configuration file records.
pub fn recorded_backup(path: &Path) -> Option<PathBuf> {
    edit::recorded_backup(&text_of(path)).map(PathBuf::from)
}

/// Whether a configuration file sets a backend other than `backend`. False if it cannot be read.
pub fn names_other_backend(path: &Path, backend: Backend) -> bool {
    edit::backend_in(&text_of(path)).is_some_and(|(named, _)| named != backend)
}

/// The text of a configuration file. Empty if the file cannot be read.
pub fn text_of(path: &Path) -> String {
    let read = durable::follow(path).ok().and_then(|path| read(&path).ok());
    read.map_or_else(String::new, |(_, text)| text)
}

fn rewrite(
    path: &Path,
    edit: &dyn Fn(&str) -> Result<String, RewriteFailure>,
) -> Result<RewriteOutcome, RewriteFailure> {
    let resolved = durable::follow(path).and_then(|path| durable::metadata(&path).map(|_| path));
    let path = resolved.map_err(|source| RewriteFailure::Find {
        path: path.to_owned(),
        source,
    })?;
    let replace_error = |source| RewriteFailure::Replace {
        path: path.clone(),
        source,
    };
    let [temporary, original] = [TEMPORARY_SUFFIX, ORIGINAL_SUFFIX].map(|end| beside(&path, end));
    if durable::exists(&temporary) {
        durable::remove(&temporary).map_err(replace_error)?;
    }
    let put_original_back = || {
        let (stand_in, bytes) = read(&path)?;
        let put_back = stand_in.replace_with_original(&path, &original, bytes.as_bytes());
        put_back.map_err(replace_error)
    };
    if durable::exists(&original) {
        put_original_back()?;
    }

    let (old, text) = read(&path)?;
    let new_text = edit(&text)?;
    if new_text == text {
        return Ok(RewriteOutcome::Unchanged);
    }
    check_writable(&path, old.file())?;
    let bytes = new_text.as_bytes();
    let mut is_refused = false;
    let is_linked = old.link_count().is_ok_and(|names| names > 1);
    let mut replaced = old.replace_content(&path, &temporary, bytes, |new| {
        let copied = copy_metadata(new, old.file()).inspect_err(|_| is_refused = true);
        copied.map_err(|error| explain_refusal(&error, is_linked))
    });
    // Another hard link may be the operator's backup, which must not change.
    if is_refused && !is_linked && old.link(&original).is_ok() {
        durable::fsync_parent(&original).map_err(replace_error)?;
        replaced = old.replace_content(&path, &temporary, bytes, |_| Ok(()));
        match replaced {
            // The file that another process has saved stays as that process made it.
            Ok(false) => durable::remove(&original)
                .map(drop)
                .map_err(replace_error)?,
            Ok(true) | Err(_) => put_original_back()?,
        }
    }
    match replaced {
        Ok(true) => Ok(RewriteOutcome::Written),
        Ok(false) => Err(RewriteFailure::Changed { path }),
        Err(error) => Err(replace_error(error)),
    }
}

/// Says why a new file cannot be like the old one, and why the old one is not rewritten instead.
fn explain_refusal(error: &io::Error, is_linked: bool) -> io::Error {
    let reason = match error.raw_os_error() {
        Some(nix::libc::EINVAL) => "the file's owner, group or access list names an id that the \
                                    sandbox of this process does not map (PrivateUsers=yes)"
            .to_owned(),
        _ => error.to_string(),
    };
    let links = if is_linked {
        "; the file is not rewritten in place, because it has another hard link"
    } else {
        ""
    };
    io::Error::new(error.kind(), reason + links)
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(suffix);
    path.with_file_name(name)
}

fn read(path: &Path) -> Result<(ExaminedFile, String), RewriteFailure> {
    let read = || {
        let file = ExaminedFile::new(durable::open(path)?)?;
        let mut bytes = Vec::new();
        file.file().take(MAX_FILE).read_to_end(&mut bytes)?;
        if file.file().metadata()?.len() > MAX_FILE {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok((file, decode(&bytes).map_err(io::Error::other)?))
    };
    read().map_err(|source| RewriteFailure::Read {
        path: path.to_owned(),
        source,
    })
}

/// Fails if the file is read-only. A rename could still replace the file if its directory is
/// writable, but an operator who removed the write permission wanted to protect the content.
fn check_writable(path: &Path, old: &File) -> Result<(), RewriteFailure> {
    let path = path.to_owned();
    let mode = old.metadata().map(|metadata| metadata.mode() & 0o7777);
    match (mode, durable::open_to_write(&path)) {
        (Ok(mode), _) if mode & 0o222 == 0 => Err(RewriteFailure::ReadOnly { path, mode }),
        (Ok(_), Ok(_)) => Ok(()),
        (Err(source), _) | (_, Err(source)) => Err(RewriteFailure::Write { path, source }),
    }
}

/// Gives the new file the owner, the mode and the extended attributes of the old one.
fn copy_metadata(new: &File, old: &File) -> io::Result<()> {
    let metadata = old.metadata()?;
    seccomp::fchown(new, metadata.uid(), metadata.gid())?;
    // Set the mode after the owner, since a change of owner clears mode bits.
    new.set_permissions(PermissionsExt::from_mode(metadata.mode() & 0o7777))?;
    copy_attributes(new, old)
}

fn copy_attributes(new: &File, old: &File) -> io::Result<()> {
    let names = match old.list_xattr() {
        Ok(names) => names,
        // The file system has no extended attributes.
        Err(error) if error.raw_os_error() == Some(nix::libc::EOPNOTSUPP) => return Ok(()),
        Err(error) => return Err(error),
    };
    let mut has_access_list = false;
    for name in names {
        has_access_list |= name == ACCESS_LIST;
        let value = old.get_xattr(&name)?;
        if let Some(value) = value
            && new.get_xattr(&name)?.as_ref() != Some(&value)
        {
            new.set_xattr(&name, &value)?;
        }
    }
    let inherited = !has_access_list && new.list_xattr()?.any(|name| name == ACCESS_LIST);
    if inherited {
        new.remove_xattr(ACCESS_LIST)?;
    }
    Ok(())
}
