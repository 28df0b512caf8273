//! The drop-ins that the procedures write. Every path in them is quoted, and stays text.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::service::{LOCAL_UNITS, PackagedService};
use crate::fs::durable::{self, system_files::FileOwner};

/// Drop-ins apply in the order of their names. Those that must have the last word begin with `zz`.
const GUARD: &str = "zz-aspenctl-guard.conf";
const ON_SQLITE: &str = "zz-aspenctl-rollback.conf";
const ON_SQLITE_VARIABLES: &str = "zz-aspenctl-rollback.env";
const DATA_ACCESS: &str = "10-aspenctl-upgrade.conf";

/// The directory of the drop-ins of `unit`.
pub(super) fn dir_of(unit: &str) -> PathBuf {
    Path::new(LOCAL_UNITS).join(format!("{unit}.d"))
}

/// Whether a procedure has written this file.
pub(super) fn is_generated(file: &Path) -> bool {
    [GUARD, ON_SQLITE, DATA_ACCESS]
        .iter()
        .any(|name| file.ends_with(name))
}

pub(super) fn guard_file(unit: &str) -> PathBuf {
    dir_of(unit).join(GUARD)
}

/// Keeps a unit from starting: by hand, at a boot, and after a crash. It lets the unit run on. Unlike a
/// mask, it needs no change to the unit's own file.
pub(super) fn guard() -> String {
    format!(
        "# Written by aspenctl. This unit must not start: on its present files, it could lose writes.\n\
         # `aspenctl upgrade` or `aspenctl rollback` removes this file when the unit may run again.\n\
         [Unit]\n\
         RefuseManualStart=yes\n\
         ConditionPathExists=!{LOCAL_UNITS}/%n.d/{GUARD}\n\
         \n\
         [Service]\n\
         Restart=no\n\
         KillMode=control-group\n"
    )
}

pub(super) fn data_access_file(unit: &str) -> PathBuf {
    dir_of(unit).join(DATA_ACCESS)
}

/// Lets `service`, which runs as `user`, use `data_dir` under its own path, and hides `variables` from it.
pub(super) fn data_access(
    service: &PackagedService,
    user: FileOwner,
    data_dir: &Path,
    variables: &[String],
) -> String {
    let quoted_dir = quoted(&data_dir.to_string_lossy());
    let mut lines = vec![
        "# Written by aspenctl upgrade: the data stays where the legacy node kept it.".to_owned(),
        "[Unit]".to_owned(),
        format!("RequiresMountsFor={quoted_dir}"),
        String::new(),
        "[Service]".to_owned(),
        format!("BindPaths={quoted_dir}"),
    ];
    if ["/home", "/root", "/run/user"]
        .iter()
        .any(|home| data_dir.starts_with(home))
    {
        lines.push("ProtectHome=tmpfs".to_owned());
    } else if let Some(closed) = closed_ancestor(data_dir, user) {
        // This setting unescapes its path a second time.
        let path = closed
            .to_string_lossy()
            .replace('\\', "\\\\")
            .replace(':', "\\:");
        lines.push(
            "# The service may not enter this directory. It sees only its data there.".to_owned(),
        );
        lines.push(format!(
            "TemporaryFileSystem={}",
            quoted(&format!("{path}:ro"))
        ));
    }
    if durable::metadata(&service.state_dir()).is_ok_and(|it| it.is_symlink()) {
        lines.push("# systemd refuses a state directory that is a symbolic link.".to_owned());
        lines.push("StateDirectory=".to_owned());
    }
    if !variables.is_empty() {
        let config = service.config_file();
        lines.push(format!(
            "# These were the legacy node's. {} has the settings now.",
            config.display()
        ));
        lines.push(format!("UnsetEnvironment={}", variables.join(" ")));
    }
    lines.join("\n") + "\n"
}

/// The outermost directory above `dir` that `user` may not enter.
fn closed_ancestor(dir: &Path, user: FileOwner) -> Option<&Path> {
    let is_closed = |ancestor: &&Path| {
        durable::metadata(ancestor).is_ok_and(|found| {
            let permission = match FileOwner::of(&found) {
                owner if owner.uid == user.uid => 0o100,
                owner if owner.gid == user.gid => 0o010,
                _ => 0o001,
            };
            found.mode() & permission == 0
        })
    };
    dir.ancestors().skip(1).filter(is_closed).last()
}

pub(super) fn on_sqlite_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE)
}

pub(super) fn on_sqlite_variables_file(unit: &str) -> PathBuf {
    dir_of(unit).join(ON_SQLITE_VARIABLES)
}

/// Puts a legacy unit on its SQLite backend. `more` are further lines of `[Service]`.
pub(super) fn on_sqlite(unit: &str, more: &[String]) -> String {
    // The path is a pattern, in which the backslash of an escaped name would not match itself.
    let pattern = on_sqlite_variables_file(&unit.replace('\\', "?"));
    let mut lines = vec![
        "# Written by aspenctl rollback. The data is in SQLite: on redb, this node would start empty.".to_owned(),
        "[Service]".to_owned(),
        "Environment=ASPEN_STORAGE_BACKEND=sqlite".to_owned(),
        "# Only a later file overrides the unit's own environment files.".to_owned(),
        format!("EnvironmentFile={}", pattern.display()),
    ];
    lines.extend_from_slice(more);
    lines.join("\n") + "\n"
}

/// A line of an environment file.
pub(super) fn variable_line(name: &str, value: &str) -> String {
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
pub(super) fn quoted(text: &str) -> String {
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}
