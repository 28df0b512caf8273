//! Keeps two commands from changing a machine at the same time.
//!
//! Rollbacks are the exception. The members of a cluster go back together, also if they share a host. So
//! rollbacks share the machine, and each has its node to itself.

use std::fs::File;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use fs2::FileExt;

use super::refusal::Refusal;
use super::{systemd, wait};
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::output;
use aspen_base::fs::durable;

const HOST_LOCK: &str = "/run/aspenctl.lock";
const PAUSE: Duration = Duration::from_millis(100);

/// Fails unless this process can read and change the machine.
pub(super) fn require_root_and_systemd() -> Result<(), Refusal> {
    if !systemd::is_running() {
        return Err(Refusal::NoSystemd);
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(Refusal::NotRoot);
    }
    Ok(())
}

/// No other command changes the machine while the result lives.
pub(super) fn take_host(consent: &ConsentOptions) -> Result<Option<File>, CtlError> {
    take(HOST_LOCK, consent, FileExt::try_lock_exclusive)
}

/// Like [`take_host`], for a command that nobody would repeat.
pub(super) fn wait_for_host(consent: &ConsentOptions) -> Result<Option<File>, CtlError> {
    take(HOST_LOCK, consent, FileExt::lock_exclusive)
}

/// Only rollbacks run while the result lives.
pub(super) fn share_host(consent: &ConsentOptions) -> Result<Option<File>, CtlError> {
    take(HOST_LOCK, consent, FileExt::try_lock_shared)
}

/// No other rollback of `unit` runs while the result lives.
pub(super) fn take_node(unit: &str, consent: &ConsentOptions) -> Result<Option<File>, CtlError> {
    take(
        &format!("/run/aspenctl-{unit}.lock"),
        consent,
        FileExt::try_lock_exclusive,
    )
}

fn take(
    path: &str,
    consent: &ConsentOptions,
    lock: fn(&File) -> std::io::Result<()>,
) -> Result<Option<File>, CtlError> {
    require_root_and_systemd()?;
    if consent.dry_run {
        return Ok(None);
    }
    let path = Path::new(path);
    let file = durable::open_to_append(path, durable::FILE_MODE);
    let file = file.map_err(CtlError::file("open", path))?;
    let mut has_reported = false;
    while lock(&file).is_err() {
        // `--via` starts the members of one host together, so its commands wait for their turn.
        if !output::is_report() {
            return Err(Refusal::Busy.into());
        }
        if !has_reported {
            output::progress(&format!(
                "Waiting for another aspenctl, which holds {}",
                path.display()
            ));
            has_reported = true;
        }
        sleep(PAUSE);
        if wait::is_abandoned() {
            return Err(Refusal::Busy.into());
        }
    }
    Ok(Some(file))
}
