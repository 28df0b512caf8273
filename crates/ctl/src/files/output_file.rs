//! Files that a command makes. A file gets its name only when it is complete.
//! A signal to stop removes it before that.

use std::fs::File;
use std::path::Path;

use nix::libc;
use signal_hook::iterator::Signals;

use crate::error::CtlError;
use aspen_base::fs::durable;
use aspen_base::fs::temporary_file::{TemporaryError, TemporaryFile};
use aspen_base::os::threads;

/// Creates the temporary file for `path`, which must not exist yet; [`complete`] renames it to
/// `path`. Replaces a temporary file that a killed program left.
pub(crate) fn create(path: &Path) -> Result<TemporaryFile, CtlError> {
    if durable::exists(path) {
        return Err(CtlError::Exists {
            path: path.to_owned(),
            reason: match durable::require_file(path) {
                Ok(_) => "exists already; move it away, or give another name",
                Err(_) => {
                    "exists, and is no regular file; name a new file, or give - and redirect standard output"
                }
            },
        });
    }
    TemporaryFile::create(path).map_err(|error| match error {
        TemporaryError::Failed(error) => error.into(),
        TemporaryError::InUse(_) => CtlError::Transient(format!(
            "another aspenctl is writing {} at the moment; wait until it is done, or give another name",
            path.display()
        )),
    })
}

/// Calls `fill` to write the temporary file, and renames the file to `path` once it is complete and
/// durable. Removes the temporary file after an error.
pub(crate) fn complete<T>(
    path: &Path,
    mut temporary: TemporaryFile,
    fill: impl FnOnce(&mut File, &Path) -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    remove_on_signal(&temporary.path);
    let value = fill(&mut temporary.file, &temporary.path)?;
    durable::fsync(&temporary.file, &temporary.path)?;
    durable::rename_examined(&temporary.path, path, &temporary.file)?;
    durable::fsync_parent(path)?;
    Ok(value)
}

/// From now on, a signal that ends the process removes `path` first. If that cannot be arranged,
/// the file is left as after a kill.
pub(super) fn remove_on_signal(path: &Path) {
    let path = path.to_owned();
    let (listening, listens) = std::sync::mpsc::channel::<()>();
    // The thread registers the handlers itself: without it, they would swallow the signals.
    let _ = threads::start("signals", move || {
        let ending = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter();
        let signals = Signals::new(ending.filter(|signal| !threads::is_ignored(*signal)));
        drop(listening);
        if let Some(signal) = signals.ok().and_then(|mut all| all.forever().next()) {
            let _ = durable::remove(&path);
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    });
    let _ = listens.recv();
}
