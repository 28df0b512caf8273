//! The steps that change a single file.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::ctl::error::CtlError;
use crate::ctl::machine::facts::read_text;
use crate::fs::durable;
use crate::fs::durable::system_files::{self, FileOwner};
use crate::fs::names::with_suffix;

/// The names that a node takes for redb.
const REDB_NAMES: [&str; 3] = ["redb", "persistent", "disk"];

/// A file with a secret or a certificate.
pub(in crate::ctl::machine) struct InstalledFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    pub(crate) mode: u32,
    /// `None` is the owner of its directory.
    pub(crate) owner: Option<FileOwner>,
}

impl fmt::Debug for InstalledFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

pub(super) fn install(file: &InstalledFile) -> Result<(), CtlError> {
    let InstalledFile {
        path,
        text,
        mode,
        owner,
    } = file;
    if let Some(former) = read_text(path) {
        if former.trim() == text.trim() {
            return Ok(());
        }
        let aside = durable::unused_name(with_suffix(path, ".replaced"));
        system_files::write_file(&aside, former.as_bytes(), durable::FILE_MODE, None)?;
    }
    Ok(system_files::write_file(
        path,
        text.as_bytes(),
        *mode,
        *owner,
    )?)
}

/// Removes a file, and its directory if nothing else is in it.
pub(super) fn remove(path: &Path) -> Result<(), CtlError> {
    if !durable::exists(path) {
        return Ok(());
    }
    durable::remove(path)?;
    durable::fsync_parent(path)?;
    let dir = durable::parent(path);
    if durable::list(dir).is_ok_and(|names| names.is_empty()) {
        system_files::remove_dir(dir)?;
    }
    Ok(())
}

/// A file that is gone needs no other name.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), CtlError> {
    if durable::exists(from) {
        durable::rename_new(from, to)?;
        durable::fsync_parent(to)?;
    }
    Ok(())
}

#[allow(clippy::disallowed_methods)] // only the kernel's link leads to a program that was removed
pub(super) fn keep_program(pid: i32, to: &Path) -> Result<(), CtlError> {
    let link = format!("/proc/{pid}/exe");
    let program = std::fs::read(&link).map_err(CtlError::file("read", Path::new(&link)))?;
    Ok(system_files::write_file(to, &program, 0o755, None)?)
}

pub(super) fn choose_sqlite_in(file: &Path) -> Result<(), CtlError> {
    let read_error = CtlError::file("read", file);
    let file = durable::follow(file).map_err(read_error)?;
    let metadata = durable::metadata(&file).map_err(read_error)?;
    let bytes = durable::read_regular_following_links(&file, metadata.len()).map_err(read_error)?;
    let changed = with_sqlite(&bytes);
    if changed == bytes {
        return Ok(());
    }
    let mode = metadata.mode() & 0o7777;
    let owner = Some(FileOwner::of(&metadata));
    let copy = durable::unused_name(with_suffix(&file, ".on-redb"));
    system_files::write_file(&copy, &bytes, mode, owner)?;
    Ok(system_files::write_file(&file, &changed, mode, owner)?)
}

/// [`with_sqlite`] for text.
pub(in crate::ctl::machine) fn text_with_sqlite(text: String) -> String {
    String::from_utf8(with_sqlite(text.as_bytes())).unwrap_or(text)
}

/// Replaces redb by sqlite after the variable or the flag that chooses the backend. The text may have
/// any encoding that extends ASCII.
fn with_sqlite(text: &[u8]) -> Vec<u8> {
    let mut result = Vec::new();
    let mut rest = text;
    while let Some((first, after_first)) = rest.split_first() {
        let after_name =
            after_word(rest, "storage_backend").or(after_word(rest, "storage-backend"));
        let Some(after_name) = after_name else {
            result.push(*first);
            rest = after_first;
            continue;
        };
        let gap = after_name
            .iter()
            .take_while(|it| b" =\"'".contains(it))
            .count();
        let value = &after_name[gap..];
        result.extend(&rest[..rest.len() - value.len()]);
        rest = value;
        if let Some(after_value) = REDB_NAMES.iter().find_map(|name| after_word(value, name)) {
            result.extend(b"sqlite");
            rest = after_value;
        }
    }
    result
}

/// What follows `word` at the beginning of `text`, in any case.
fn after_word<'a>(text: &'a [u8], word: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(word.len())?;
    start.eq_ignore_ascii_case(word.as_bytes()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_of_the_backend_changes() {
        for (text, expected) in [
            (
                "ASPEN_STORAGE_BACKEND=redb A=redb",
                "ASPEN_STORAGE_BACKEND=sqlite A=redb",
            ),
            (
                "ASPEN_CLUSTER__STORAGE_BACKEND = 'Disk'\r\n",
                "ASPEN_CLUSTER__STORAGE_BACKEND = 'sqlite'\r\n",
            ),
            (
                "x --storage-backend redb /redb",
                "x --storage-backend sqlite /redb",
            ),
            (
                "${ASPEN_STORAGE_BACKEND:-redb} ü",
                "${ASPEN_STORAGE_BACKEND:-redb} ü",
            ),
        ] {
            assert_eq!(text_with_sqlite(text.into()), expected);
        }
    }
}
