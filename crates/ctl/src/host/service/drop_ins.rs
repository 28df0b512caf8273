//! The drop-ins that the procedures write. Every path in them is quoted, and stays text.

use std::path::{Path, PathBuf};

use super::{LOCAL_UNITS, TEMPLATE};
use crate::host::systemd::UnitFacts;
use aspen_base::config::legacy_unit::DROP_IN as OWN_UNIT;
use aspen_base::config::unit_file::UnitSettings;
use aspen_base::config::unit_note;

/// Drop-ins apply in the order of their names. Those that must have the last word begin with `zz`.
const GUARD: &str = "zz-aspenctl-guard.conf";
const ON_SQLITE: &str = "zz-aspenctl-rollback.conf";
const ON_SQLITE_VARIABLES: &str = "zz-aspenctl-rollback.env";
/// Releases up to 1.1.0 wrote it for `--keep-unit`, in place of [`OWN_UNIT`].
const KEPT_UNIT: &str = "zz-aspenctl-keep-unit.conf";
const KEPT_UNIT_VARIABLES: &str = "zz-aspenctl-keep-unit.env";
const DATA_ACCESS: &str = "10-aspenctl-upgrade.conf";

/// The directory of the drop-ins of `unit`.
pub(in crate::host) fn dir_of(unit: &str) -> PathBuf {
    Path::new(LOCAL_UNITS).join(format!("{unit}.d"))
}

/// The path that a file of the legacy template `aspen-node@.service` has once it is copied for `unit`.
/// Other files keep theirs.
pub(in crate::host) fn for_instance(file: &Path, unit: &str) -> PathBuf {
    if file == Path::new(LOCAL_UNITS).join(TEMPLATE) {
        return file.with_file_name(unit);
    }
    match file.strip_prefix(dir_of(TEMPLATE)) {
        Ok(name) => dir_of(unit).join(name),
        Err(_) => file.to_owned(),
    }
}

/// Whether a procedure has written this file.
pub(in crate::host) fn is_generated(file: &Path) -> bool {
    [GUARD, ON_SQLITE, DATA_ACCESS, KEPT_UNIT, OWN_UNIT]
        .iter()
        .any(|name| file.ends_with(name))
}

/// The settings of `unit` without those that a procedure has added.
pub(in crate::host) fn settings_of_operator(unit: &UnitFacts) -> UnitSettings {
    UnitSettings::read(unit.files().filter(|file| !is_generated(file)))
        .located_at(unit.file.as_ref())
}

/// Whether it is a legacy unit that is set up to run this release.
pub(in crate::host) fn is_own_unit(unit: &UnitFacts) -> bool {
    let files = own_unit_files(&unit.name);
    files.iter().any(|file| unit.drop_ins.contains(file))
}

pub(in crate::host) fn guard_file(unit: &str) -> PathBuf {
    dir_of(unit).join(GUARD)
}

/// Keeps a unit from starting: by hand, at a boot, and after a crash. It lets the unit run on. Unlike a
/// mask, it needs no change to the unit's own file. It also has a stop end all of the unit's processes.
pub(in crate::host) fn guard() -> String {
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
pub(in crate::host) const GUARD_WITHOUT_NODE: &str = "\
    # Written by aspenctl. This unit runs no node until `aspenctl upgrade` or `aspenctl rollback` ends.\n\
    [Service]\nType=simple\nRemainAfterExit=yes\nRestart=no\nPIDFile=\n\
    ExecStart=\nExecStart=/bin/true\nExecStartPost=\nExecStop=\n";

/// The drop-in that has a legacy unit run this release, under its present name and under its former one.
pub(in crate::host) fn own_unit_files(unit: &str) -> [PathBuf; 2] {
    [OWN_UNIT, KEPT_UNIT].map(|name| dir_of(unit).join(name))
}

/// With this file, `--keep-unit` chooses the backend.
pub(in crate::host) fn kept_unit_variables_file(unit: &str) -> PathBuf {
    dir_of(unit).join(KEPT_UNIT_VARIABLES)
}

/// The lines with which `unit` reads that file.
pub(in crate::host) fn kept_unit_variables(unit: &str) -> Vec<String> {
    reading_variables(unit, KEPT_UNIT_VARIABLES)
}

/// All that makes `unit` run this release, in the order in which it is removed.
pub(in crate::host) fn all_of_own_unit(unit: &str) -> [PathBuf; 4] {
    let [present, former] = own_unit_files(unit);
    let variables = kept_unit_variables_file(unit);
    [unit_note::saved_files(unit), present, former, variables]
}

pub(in crate::host) fn data_access_file(unit: &str) -> PathBuf {
    dir_of(unit).join(DATA_ACCESS)
}

pub(in crate::host) fn on_sqlite_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE)
}

pub(in crate::host) fn on_sqlite_variables_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE_VARIABLES)
}

/// Puts a legacy unit on its SQLite backend. `more` are further lines of `[Service]`.
pub(in crate::host) fn on_sqlite(unit: &str, more: &[String]) -> String {
    let comment = "# Written by aspenctl rollback. The data is in SQLite: on redb, this node would start empty.";
    let lines = [&reading_variables(unit, ON_SQLITE_VARIABLES), more].concat();
    format!("{comment}\n[Service]\n{}\n", lines.join("\n"))
}

fn reading_variables(unit: &str, file_name: &str) -> Vec<String> {
    // The path is a pattern, in which the backslash of an escaped name would not match itself.
    let pattern = dir_of(&unit.replace('\\', "?")).join(file_name);
    vec![
        "Environment=ASPEN_STORAGE_BACKEND=sqlite".to_owned(),
        "# Only a later file overrides the unit's own environment files.".to_owned(),
        format!("EnvironmentFile={}", pattern.display()),
    ]
}

/// A line of an environment file.
pub(in crate::host) fn variable_line(name: &str, value: &str) -> String {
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
pub(in crate::host) fn quoted(text: &str) -> String {
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}
