//! The commands that change the machine on which they run, as root and through systemd.
//!
//! 1. `facts` reads the machine: its units, its processes, and the nodes among them.
//! 2. Each command has a folder. It reads what else it needs, and makes a `plan` or a `refusal` of it in
//!    a pure function.
//! 3. The plan is printed and agreed to. `executor` runs its `steps`, and undoes them if one fails.
//!
//! A command may be killed before any step, and the machine may lose its power. So each step is durable
//! before the next begins, and a plan has only the steps that the machine still lacks.
//!
//! - `systemd` asks the service manager, and `drop_ins` has the files that are written for it.
//! - `service` has the paths of a packaged service, and `own_service` its present state.
//! - `lock` keeps two commands apart, and `wait` repeats a request until it succeeds.
//! - `upgrade_record` is what an upgrade records for a rollback.
//! - `cluster` has the cluster file, and the ways to the other members. `member_setup` turns that file
//!   into a member's settings, and `reports` makes a plan of what the members answer.
//! - `figures` and `summary` describe the data, before and after a command.
//! - `environment` finds this machine's node for all commands, and `status` says why it is down, with
//!   the help of `unit_paths`.
//! - `backend_choice` edits the files that choose redb.

mod backend_choice;
pub(super) mod cluster;
mod drop_ins;
pub(super) mod environment;
mod executor;
mod facts;
mod figures;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
pub(super) mod join;
mod lock;
mod member_setup;
mod nightly_backups;
mod own_service;
mod plan;
pub(super) mod refusal;
pub(super) mod renew;
pub(super) mod repair;
mod reports;
pub(super) mod restore;
pub(super) mod restore_in_place;
pub(super) mod rollback;
pub(super) mod rotate;
#[cfg(test)]
mod samples;
mod service;
pub(super) mod status;
#[cfg(test)]
mod step_names;
mod steps;
mod summary;
mod systemd;
mod unit_paths;
pub(super) mod upgrade;
mod upgrade_record;
mod wait;

use std::path::Path;

use super::error::CtlError;
use crate::fs::durable;

/// No unit, environment file or wrapper script is longer. A program is.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// `aspenctl rollback`. It is given its undo, because `upgrade` builds on `rollback`.
pub(super) fn roll_back(options: &rollback::RollbackOptions, json: bool) -> Result<bool, CtlError> {
    rollback::run(options, json, upgrade::after_failed_rollback)
}

/// The content of a small text file, through links.
fn read_text(path: &Path) -> Option<String> {
    let bytes = durable::read_regular_following_links(path, MAX_TEXT_BYTES).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The present time in UTC, for the name of what is set aside.
fn time_stamp() -> String {
    let format = time::macros::format_description!("[year][month][day]-[hour][minute][second]");
    time::OffsetDateTime::now_utc()
        .format(format)
        .unwrap_or_default()
}
