//! Finds out whether systemd was to start the nightly backup, and its command has not run. The unit has not
//! failed then: systemd skips it if its sandbox cannot be set up, if a mount fails, or if no node runs.

use std::path::Path;
use std::time::{Duration, SystemTime};

use super::systemd::{UnitFacts, systemctl};
use crate::commands::status::MissedBackup;
use aspen_base::fs::durable;

const SERVICE: &str = "aspen-backup.service";
/// systemd makes this file when the timer first starts, and touches it whenever the timer elapses.
const STAMP: &str = "/var/lib/systemd/timers/stamp-aspen-backup.timer";

/// `backup` is the unit that backs up `node`. [`SERVICE`] starts it, unless it is that one.
pub(super) fn find(
    node: &UnitFacts,
    backup: &UnitFacts,
    timer: &UnitFacts,
) -> Option<MissedBackup> {
    if !timer.is_up() || UnitFacts::of(SERVICE).ok()?.is_up() {
        return None;
    }
    let due = last_elapsed().max(timestamp(SERVICE, "InactiveExitTimestamp"))?;
    if timestamp(&backup.name, "ExecMainStartTimestamp") >= Some(due) {
        return None;
    }
    Some(MissedBackup {
        due,
        was_node_up: timestamp(&node.name, "ActiveEnterTimestamp").is_some_and(|at| at < due),
    })
}

/// In seconds since 1970. Unlike systemd's own record, this outlasts a boot.
fn last_elapsed() -> Option<u64> {
    let stamp = durable::metadata(Path::new(STAMP)).ok()?;
    let touched = stamp.modified().ok()?;
    if touched < stamp.created().ok()? + Duration::from_secs(1) {
        return None;
    }
    Some(
        touched
            .duration_since(SystemTime::UNIX_EPOCH)
            .ok()?
            .as_secs(),
    )
}

fn timestamp(unit: &str, property: &str) -> Option<u64> {
    let shown = systemctl(&["show", "--timestamp=unix", "-P", property, "--", unit]).ok()?;
    shown.trim().strip_prefix('@')?.parse().ok()
}
