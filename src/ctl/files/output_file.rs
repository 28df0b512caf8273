//! Files that a command makes. A file gets its name only when it is complete.
//!
//! Until then its name has a reserved suffix, and the file is locked. So two programs never write
//! the same file, and the leftovers of a killed program can be recognized. A signal to stop
//! removes the file.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::libc;
use signal_hook::iterator::Signals;

use crate::ctl::error::CtlError;
use crate::fs::{attributes_and_quota, durable, names};
use crate::os::threads;

/// Creates the temporary file for `path`, which must not exist yet; [`complete`] renames it to
/// `path`. Replaces a temporary file that a killed program left.
pub(crate) fn create(path: &Path) -> Result<File, CtlError> {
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
pub(crate) fn complete<T>(
    path: &Path,
    mut file: File,
    fill: impl FnOnce(&mut File, &Path) -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    claim(&file);
    let temporary = &names::temporary(path);
    remove_on_signal(temporary);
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

/// Locks a new file, which tells other programs that it is in use. Returns `false` if one of them
/// was faster, and removes the file.
///
/// No lock is taken on a network file system, which may have none. If two programs then write the
/// same path at once, one of them fails at the end, because the other has replaced its file.
pub(crate) fn claim(file: &File) -> bool {
    let is_taken = !attributes_and_quota::is_on_network_fs(file)
        && fs2::FileExt::try_lock_shared(file)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    !is_taken && !file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
}

/// From now on, a signal that ends the process removes `path` first. If that cannot be arranged,
/// the file is left as after a kill.
pub(super) fn remove_on_signal(path: &Path) {
    let path = path.to_owned();
    let (listening, listens) = std::sync::mpsc::channel::<()>();
    // The thread registers the handlers itself: without it, they would swallow the signals.
    let _ = threads::start("signals", move || {
        let ending = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter();
        let signals = Signals::new(ending.filter(|signal| !is_ignored(*signal)));
        drop(listening);
        if let Some(signal) = signals.ok().and_then(|mut all| all.forever().next()) {
            let _ = durable::remove(&path);
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    });
    let _ = listens.recv();
}

/// Whether the process was started to ignore `signal`, as by `nohup`.
fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: all zeroes are a valid `sigaction`. Without a new action, the call only fills it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}
