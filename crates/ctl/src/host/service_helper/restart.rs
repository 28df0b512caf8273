//! Restarts the packaged nodes after the package has replaced their program: one after another, so that the
//! members of one cluster are not all down at once.
//!
//! A stopped node stays stopped. A failed node is started again, because the new release may fix it. A running
//! node is not stopped if it could not start again, or would start without its data. A legacy node is never
//! touched.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::CtlError;
use crate::host::facts::processes::NodeProcess;
use crate::host::facts::programs::is_packaged_node;
use crate::host::service::{LOCAL_UNITS, NODE_PROGRAM, PackagedService, drop_ins};
use crate::host::systemd::{self, UnitFacts, systemctl, trial};
use crate::output;
use aspen_base::config::DEFAULT_FILE;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::os::exit::Exit;

/// At the first installation, a failed unit belongs to another program, and stays stopped.
pub(super) fn restart_nodes(is_first: bool) -> Result<(), CtlError> {
    let notes = UnitNote::read_all();
    if is_first && notes.is_empty() && NodeProcess::all().is_empty() {
        output::line(&format!(
            "No node was started. For a new one, look at {DEFAULT_FILE}, then: systemctl enable --now aspen-node"
        ))?;
    }
    let mut names = packaged_names()?;
    names.extend(notes.iter().map(|note| note.unit.clone()));
    names.sort();
    names.dedup();
    let mut failed = None;
    for name in &names {
        let unit = UnitFacts::of(name)?;
        let quoted = shell_quote::word(name);
        if drop_ins::is_own_unit(&unit) {
            if process_of(&unit).is_some_and(|it| !it.is_legacy && it.lost_program.is_some()) {
                output::line(&format!(
                    "{name} has its own unit, and needs a restart to run the new program:\n    systemctl restart {quoted}"
                ))?;
            }
            continue;
        }
        if is_legacy(&unit)
            || notes
                .iter()
                .any(|note| note.unit == *name && !unit.reports_readiness)
        {
            continue;
        }
        if let Some(file) = unit
            .file
            .as_ref()
            .filter(|file| file.starts_with(LOCAL_UNITS))
            && durable::metadata(file).is_ok_and(|it| it.is_file())
        {
            output::line(&format!(
                "{} hides the packaged unit. Keep what is yours of it with \"systemctl edit {quoted}\", remove it, \
                 and run \"systemctl daemon-reload\".",
                file.display()
            ))?;
        }
        let is_due = unit.is_up() || unit.has_failed() && !is_first;
        if !is_due || unit.active_state == "deactivating" || has_joined_start(&unit)? {
            continue;
        }
        let unit = UnitFacts::of(name)?;
        if let Some(reason) = reason_to_spare(&unit, failed) {
            output::line(&format!("{name} {reason}"))?;
        } else if !restart(name)? && is_serving(&unit) {
            failed = Some(name.as_str());
        }
    }
    Ok(())
}

pub(super) fn packaged_names() -> Result<Vec<String>, CtlError> {
    let mut names = systemd::service_names()?;
    names.retain(|name| PackagedService::named(name).is_some());
    Ok(names)
}

fn process_of(unit: &UnitFacts) -> Option<NodeProcess> {
    let mut processes = NodeProcess::all().into_iter();
    processes.find(|process| process.unit.as_ref() == Some(&unit.name))
}

/// Whether a unit with a packaged name runs a legacy node, or may start one. The legacy program never reports
/// that it is ready.
pub(super) fn is_legacy(unit: &UnitFacts) -> bool {
    match process_of(unit) {
        Some(process) => process.is_legacy,
        None => !unit.reports_readiness && unit.load_state == "loaded",
    }
}

/// Whether `policy-rc.d` forbids `action`, for example while an image is built (Debian policy 9.3.3.2).
pub(super) fn is_forbidden(unit: &str, action: &str) -> bool {
    let asked = Command::new("/usr/sbin/policy-rc.d")
        .args([unit, action])
        .status();
    asked.is_ok_and(|status| status.code() == Some(101))
}

fn is_serving(unit: &UnitFacts) -> bool {
    matches!(unit.active_state.as_str(), "active" | "reloading")
}

/// Waits for a start in progress. It may be a migration of hours, which a restart would begin again. Returns
/// whether the new program has started, and not the old one.
fn has_joined_start(unit: &UnitFacts) -> Result<bool, CtlError> {
    let name = &unit.name;
    if !unit.sub_state.starts_with("start") || is_forbidden(name, "restart") {
        return Ok(false);
    }
    output::line(&format!(
        "Waiting for {name}, which is starting. \"systemctl status {name}\" tells how far it is."
    ))?;
    let has_started = systemctl(&["start", "--", name]).is_ok();
    let program = format!("/proc/{}/exe", UnitFacts::of(name)?.main_pid);
    Ok(has_started && is_packaged_node(Path::new(&program)))
}

/// The end of a sentence that begins with the unit's name. `failed` is a working node that has not started again.
fn reason_to_spare(unit: &UnitFacts, failed: Option<&str>) -> Option<String> {
    let name = shell_quote::word(&unit.name);
    let service = PackagedService::named(&unit.name).unwrap_or_default();
    let dirs = [
        service.state_dir(),
        durable::parent(&service.log_file()).to_owned(),
    ];
    let is_link = |dir: &&PathBuf| durable::metadata(dir).is_ok_and(|it| it.is_symlink());
    let has_lost_config = service.instance.is_none()
        && !durable::exists(&service.config_file())
        && durable::exists(&drop_ins::data_access_file(&unit.name));
    Some(if unit.is_masked() {
        let state = if is_serving(unit) {
            "runs on, with the old program. To have it run the new one"
        } else {
            "stays down. To start it"
        };
        format!("is masked and {state}:\n    systemctl unmask {name} && systemctl restart {name}")
    } else if unit.has_bad_setting() {
        format!("is left as it is, since systemd refuses its unit: systemctl status {name}")
    } else if is_forbidden(&unit.name, "restart") {
        "runs the old program: policy-rc.d forbids its restart.".to_owned()
    } else if has_lost_config {
        format!(
            "is left as it is, since {DEFAULT_FILE} is gone. To write it again: aspenctl upgrade"
        )
    } else if let Some(link) = dirs.iter().find(is_link) {
        let link = link.display();
        format!(
            "is not restarted, since it would not start again: {link} is a symbolic link (see above)."
        )
    } else if unit.active_state == "failed" && unit.exit_code == Exit::NoInput.code() {
        format!(
            "stays down: its data was moved, replaced or removed while it ran. Put the data back, then:\n    \
             systemctl start {name}"
        )
    } else if let Some(failed) = failed.filter(|_| is_serving(unit)) {
        // The cause that kept one working node from restarting may affect all nodes.
        format!(
            "runs on, with the old program, since {failed} has not started. To have it run the new one:\n    \
             systemctl restart {name}"
        )
    } else {
        match trial::check_config(unit, NODE_PROGRAM) {
            Err(reason) if is_serving(unit) => format!(
                "runs on, with the old program, since the new one refuses its settings:\n    {}\n\
                 When they are correct: systemctl restart {name}",
                reason.replace('\n', "\n    ")
            ),
            settings => format!(
                "is left as it is: its next start would begin with nothing, since {} holds no data.\n\
                 Correct node.data_dir, or stop the node and move its data there, before the next boot starts it.\n\
                 To begin with nothing: systemctl restart {name}",
                empty_data_dir(unit, &settings.ok()?)?
            ),
        }
    })
}

/// The data directory in `settings`, if it holds no data. The node may have another directory mounted there.
fn empty_data_dir(unit: &UnitFacts, settings: &str) -> Option<String> {
    let line = settings
        .lines()
        .find(|it| it.starts_with("node.data_dir "))?;
    let dir = line.split('"').nth(1)?;
    let seen = match unit.main_pid {
        0 => dir.to_owned(),
        pid => format!("/proc/{pid}/root{dir}"),
    };
    #[allow(clippy::disallowed_methods)] // only the kernel's link leads into a mount namespace
    let has_data = DataDir::new(seen)
        .data_files()
        .iter()
        .any(|file| file.exists());
    (dir.starts_with('/') && !has_data).then(|| dir.to_owned())
}

/// Waits for the start, including an offline migration. Returns whether it has succeeded.
fn restart(name: &str) -> Result<bool, CtlError> {
    output::line(&format!(
        "Restarting {name}. If it migrates, \"systemctl status {name}\" tells how far it is."
    ))?;
    let _ = systemctl(&["reset-failed", "--", name]);
    if systemctl(&["restart", "--", name]).is_ok() {
        let dir = PackagedService::named(name).unwrap_or_default().state_dir();
        if durable::exists(&DataDir::new(dir).live_migration_unfinished()) {
            output::line(&format!(
                "{name} has a live migration to finish. To wait for it: aspenctl wait-migration"
            ))?;
        }
        return Ok(true);
    }
    let unit = UnitFacts::of(name)?;
    let state = if unit.is_up() {
        "has not started yet; systemd goes on trying"
    } else {
        "has not started, and is down"
    };
    output::line(&format!(
        "\n{name} {state}. The package is installed.\nIt says:\n    {}\n\
         A migration that fails leaves data and configuration as they were: nothing has to be undone.\n    \
         systemctl status {name}       the state, and the last messages\n    \
         journalctl -x -u {name}       the same with explanations, and what to do\n    \
         systemctl start {name}        when the cause is gone\n\
         Or go back to the previous release: /usr/share/doc/aspen/docs/operate/new-releases.md, \"Downgrading\".\n",
        unit.recent_journal_lines().replace('\n', "\n    ")
    ))?;
    Ok(false)
}
