//! The commands that change the machine on which they run, as root and through systemd.
//!
//! 1. `facts` reads the machine: its units, its processes, and the nodes among them.
//! 2. Each command has a folder. It reads what else it needs, and makes a `plan` or a `refusal` of it in
//!    a pure function.
//! 3. The plan is printed and agreed to. `plan::executor` runs its `steps`, and undoes them if one fails.
//!
//! A command may be killed before any step, and the machine may lose its power. So each step is durable
//! before the next begins, and a plan has only the steps that the machine still lacks.
//!
//! - `systemd` talks to the service manager.
//! - `service` has the paths and files of a packaged service.
//! - `cluster` has the cluster file, and reaches the other members.
//! - `setup` has the parts of plans that several commands share.
//! - `upgrade_record` is what an upgrade stores for a rollback.
//! - `lock` keeps two commands apart, and `wait` repeats a request until it succeeds.
//! - `service_helper` has what the packages and their units have `aspenctl` do.
//! - `status` says why this machine's node is down, and `missed_backup` whether it lacks a backup.

pub(super) mod cluster;
mod facts;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
pub(super) mod join;
mod lock;
mod missed_backup;
mod plan;
pub(super) mod refusal;
pub(super) mod renew;
pub(super) mod repair;
pub(super) mod restore;
pub(super) mod rollback;
pub(super) mod rotate;
#[cfg(test)]
mod samples;
pub(super) mod service;
pub(super) mod service_helper;
mod setup;
pub(super) mod status;
mod steps;
mod systemd;
pub(super) mod upgrade;
mod upgrade_record;
mod wait;

use std::path::Path;

use super::error::CtlError;
use aspen_base::fs::durable;

/// No unit, environment file or wrapper script is longer. A program is.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// `aspenctl rollback`. It is given its undo and the missing records, because `upgrade` builds on `rollback`.
pub(super) fn roll_back(options: &rollback::RollbackOptions, json: bool) -> Result<bool, CtlError> {
    rollback::run(
        options,
        json,
        upgrade::after_failed_rollback,
        upgrade::kept_unit::record_of_prepared,
    )
}

/// The content of a small text file, through links.
fn read_text(path: &Path) -> Option<String> {
    let bytes = durable::read_regular_following_links(path, MAX_TEXT_BYTES).ok()?;
    Some(String::from_utf8_lossy_owned(bytes))
}

/// The present time in UTC, for the name of what is set aside.
fn time_stamp() -> String {
    let format = time::macros::format_description!("[year][month][day]-[hour][minute][second]");
    time::OffsetDateTime::now_utc()
        .format(format)
        .unwrap_or_default()
}
