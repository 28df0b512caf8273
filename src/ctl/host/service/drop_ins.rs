//! The drop-ins that the procedures write. Every path in them is quoted, and stays text.

use std::path::{Path, PathBuf};

use super::{LOCAL_UNITS, TEMPLATE};
use crate::config::legacy_unit::DROP_IN as PREPARED_UNIT;

/// Drop-ins apply in the order of their names. Those that must have the last word begin with `zz`.
const GUARD: &str = "zz-aspenctl-guard.conf";
const ON_SQLITE: &str = "zz-aspenctl-rollback.conf";
const ON_SQLITE_VARIABLES: &str = "zz-aspenctl-rollback.env";
const KEPT_UNIT: &str = "zz-aspenctl-keep-unit.conf";
const KEPT_UNIT_VARIABLES: &str = "zz-aspenctl-keep-unit.env";
const DATA_ACCESS: &str = "10-aspenctl-upgrade.conf";

/// The directory of the drop-ins of `unit`.
pub(in crate::ctl::host) fn dir_of(unit: &str) -> PathBuf {
    Path::new(LOCAL_UNITS).join(format!("{unit}.d"))
}

/// The path that a file of the legacy template `aspen-node@.service` has once it is copied for `unit`.
/// Other files keep theirs.
pub(in crate::ctl::host) fn for_instance(file: &Path, unit: &str) -> PathBuf {
    if file == Path::new(LOCAL_UNITS).join(TEMPLATE) {
        return file.with_file_name(unit);
    }
    match file.strip_prefix(dir_of(TEMPLATE)) {
        Ok(name) => dir_of(unit).join(name),
        Err(_) => file.to_owned(),
    }
}

/// Whether a procedure has written this file.
pub(in crate::ctl::host) fn is_generated(file: &Path) -> bool {
    [GUARD, ON_SQLITE, DATA_ACCESS, KEPT_UNIT, PREPARED_UNIT]
        .iter()
        .any(|name| file.ends_with(name))
}

pub(in crate::ctl::host) fn guard_file(unit: &str) -> PathBuf {
    dir_of(unit).join(GUARD)
}

/// Keeps a unit from starting: by hand, at a boot, and after a crash. It lets the unit run on. Unlike a
/// mask, it needs no change to the unit's own file. It also has a stop end all of the unit's processes.
pub(in crate::ctl::host) fn guard() -> String {
    format!(
        "# Written by aspenctl. This unit must not start: on its present files, it could lose writes.\n\
         # `aspenctl upgrade` or `aspenctl rollback` removes this file when the unit may run again.\n\
         [Unit]\n\
         RefuseManualStart=yes\n\
         ConditionPathExists=!{LOCAL_UNITS}/%n.d/{GUARD}\n\
         \n\
         [Service]\n\
         Restart=no\n\
         KillMode=control-group\n\
         SendSIGKILL=yes\n"
    )
}

/// A guard that lets the unit start with its hooks and dependencies, but without a node.
pub(in crate::ctl::host) const GUARD_WITHOUT_NODE: &str = "\
    # Written by aspenctl. This unit runs no node until `aspenctl upgrade` or `aspenctl rollback` ends.\n\
    [Service]\nType=simple\nRemainAfterExit=yes\nRestart=no\nPIDFile=\n\
    ExecStart=\nExecStart=/bin/true\nExecStartPost=\nExecStop=\n";

pub(in crate::ctl::host) fn kept_unit_file(unit: &str) -> PathBuf {
    dir_of(unit).join(KEPT_UNIT)
}

pub(in crate::ctl::host) fn kept_unit_variables_file(unit: &str) -> PathBuf {
    dir_of(unit).join(KEPT_UNIT_VARIABLES)
}

/// A playbook may copy the legacy program over the packaged one. Only the latter names aspenctl. The check must not
/// run the program, and must outlast a downgrade.
/// journald can assign the message to the unit only while the shell lives, so the shell waits for it.
const PROGRAM_CHECK: &str = r#"ExecStartPre=+/bin/sh -c "grep -qsF aspenctl /usr/bin/aspen-node || { echo '/usr/bin/aspen-node is missing, or is the legacy program, which would lose writes. Install the package aspen again.' >&2; journalctl --sync; exit 78; }""#;

/// Has a legacy unit run this release. `more` are further lines of `[Service]`.
pub(in crate::ctl::host) fn kept_unit(unit: &str, more: &[String]) -> String {
    let comment = "# Written by aspenctl upgrade. Do not remove this file: only aspenctl rollback goes back safely.";
    with_variables(comment, unit, KEPT_UNIT_VARIABLES, more) + PROGRAM_CHECK + "\n"
}

pub(in crate::ctl::host) fn prepared_unit_file(unit: &str) -> PathBuf {
    dir_of(unit).join(PREPARED_UNIT)
}

/// For a legacy unit whose program the package has replaced. It does not restart after the exit codes
/// that only a person can fix. `more` are further lines of `[Service]`.
pub(in crate::ctl::host) fn prepared_unit(more: &[String]) -> String {
    format!(
        "# Written by the package aspen, which has replaced this unit's program.\n\
         # Do not remove this file: only aspenctl rollback goes back safely.\n\
         [Service]\n{}\nRestartPreventExitStatus=64 65 66 73 77 78\n{PROGRAM_CHECK}\n",
        more.join("\n")
    )
}

pub(in crate::ctl::host) fn data_access_file(unit: &str) -> PathBuf {
    dir_of(unit).join(DATA_ACCESS)
}

pub(in crate::ctl::host) fn on_sqlite_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE)
}

pub(in crate::ctl::host) fn on_sqlite_variables_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE_VARIABLES)
}

/// Puts a legacy unit on its SQLite backend. `more` are further lines of `[Service]`.
pub(in crate::ctl::host) fn on_sqlite(unit: &str, more: &[String]) -> String {
    let comment = "# Written by aspenctl rollback. The data is in SQLite: on redb, this node would start empty.";
    with_variables(comment, unit, ON_SQLITE_VARIABLES, more)
}

fn with_variables(comment: &str, unit: &str, file_name: &str, more: &[String]) -> String {
    // The path is a pattern, in which the backslash of an escaped name would not match itself.
    let pattern = dir_of(&unit.replace('\\', "?")).join(file_name);
    let mut lines = vec![
        comment.to_owned(),
        "[Service]".to_owned(),
        "Environment=ASPEN_STORAGE_BACKEND=sqlite".to_owned(),
        "# Only a later file overrides the unit's own environment files.".to_owned(),
        format!("EnvironmentFile={}", pattern.display()),
    ];
    lines.extend_from_slice(more);
    lines.join("\n") + "\n"
}

/// A line of an environment file.
pub(in crate::ctl::host) fn variable_line(name: &str, value: &str) -> String {
    let mut escaped = String::new();
    for character in value.chars() {
        if "\"\\`$".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    format!("{name}=\"{escaped}\"\n")
}

/// `text` as one word of a unit's setting.
pub(in crate::ctl::host) fn quoted(text: &str) -> String {
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}
