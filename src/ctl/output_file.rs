//! Files that a command makes. A file gets its name only when it is complete.
//!
//! Until then its name has a reserved suffix, and the file is locked. So two programs never write
//! the same file, and the leftovers of a killed program can be recognized.

use std::fs::File;
use std::path::Path;

use super::error::CtlError;
use crate::fs::{attributes_and_quota, durable, names};

/// Creates the temporary file for `path`, which must not exist yet; [`complete`] renames it to
/// `path`. Replaces a temporary file that a killed program left.
pub(super) fn create(path: &Path) -> Result<File, CtlError> {
    if durable::exists(path) {
        return Err(CtlError::Exists {
            path: path.to_owned(),
            reason: "exists already; move it away, or give another name",
        });
    }
    let temporary = names::temporary(path);
    if let Ok(existing) = durable::open_to_write(&temporary)
        && fs2::FileExt::try_lock_exclusive(&existing).is_err()
    {
        return Err(CtlError::Transient(format!(
            "another aspenctl is writing {} at the moment; wait until it is done, or give another name",
            path.display()
        )));
    }
    durable::remove(&temporary)?;
    Ok(durable::create_new(&temporary)?)
}

/// Calls `fill` to write the temporary file, and renames the file to `path` once it is complete and
/// durable. Removes the temporary file after an error.
pub(super) fn complete<T>(
    path: &Path,
    mut file: File,
    fill: impl FnOnce(&mut File, &Path) -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    // The lock tells other programs that the file is in use. It is not taken on a network file
    // system, which may have no locks. If two programs then write the same path at once, one of
    // them fails at the end, because the other has replaced its file.
    if !attributes_and_quota::is_on_network_fs(&file) {
        let _ = fs2::FileExt::try_lock_shared(&file);
    }
    let temporary = &names::temporary(path);
    let result = (|| {
        let value = fill(&mut file, temporary)?;
        durable::fsync(&file, temporary)?;
        durable::rename_examined(temporary, path, &file)?;
        durable::fsync_parent(path)?;
        Ok(value)
    })();
    if result.is_err() {
        // The original error matters more than a failed clean-up.
        let _ = durable::remove_examined(temporary, &file);
    }
    result
}
