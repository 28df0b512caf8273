//! The commands that change the machine on which they run, as root and through systemd.
//!
//! 1. `facts` reads the machine: its units, its processes, and the nodes among them.
//! 2. Each of the `procedures` turns facts into a `plan`, or into an `obstacle`. It changes nothing.
//! 3. `plan` is printed and agreed to. `steps` has the kinds of step, and their one executor.
//!
//! A procedure may be killed before any step, and the machine may lose its power. So each step is
//! durable before the next begins, and a plan has only the steps that the machine still lacks.
//!
//! `systemd` asks the service manager, `drop_ins` has the texts that are written for it, and
//! `service` the paths of a packaged service. `replacement` is what an upgrade notes for the way back.
//! `cluster` has the cluster file, and the ways to the other members.

pub(super) mod cluster;
mod drop_ins;
mod facts;
pub(super) mod obstacle;
mod plan;
pub(super) mod procedures;
mod replacement;
mod service;
mod steps;
mod systemd;

/// The present time in UTC, for the name of what is set aside.
fn time_stamp() -> String {
    let format = time::macros::format_description!("[year][month][day]-[hour][minute][second]");
    time::OffsetDateTime::now_utc()
        .format(format)
        .unwrap_or_default()
}
