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
//! - `note` is what an upgrade records for a rollback.
//! - `cluster` has the cluster file, and the ways to the other members.
//! - `figures` and `summary` describe the data, before and after a command.
//! - `backend_choice` edits the files that choose redb.

mod backend_choice;
pub(super) mod cluster;
mod drop_ins;
mod executor;
mod facts;
mod figures;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
pub(super) mod join;
mod note;
mod own_service;
mod plan;
pub(super) mod refusal;
pub(super) mod repair;
pub(super) mod restore;
pub(super) mod rollback;
#[cfg(test)]
mod samples;
mod service;
mod steps;
mod summary;
mod systemd;
pub(super) mod upgrade;

/// The present time in UTC, for the name of what is set aside.
fn time_stamp() -> String {
    let format = time::macros::format_description!("[year][month][day]-[hour][minute][second]");
    time::OffsetDateTime::now_utc()
        .format(format)
        .unwrap_or_default()
}
