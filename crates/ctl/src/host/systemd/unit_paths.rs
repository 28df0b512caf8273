//! Finds the paths that keep systemd from starting a unit, and the file that names each.

use std::path::{Path, PathBuf};

use super::UnitFacts;
use super::unit_file::UnitSettings;
use aspen_base::fs::durable;
use aspen_base::os::own_unit::HOMES;
use aspen_base::protocol::advice::show_home;

/// A start fails if a path in one of these is missing, unless `-` precedes it.
const NEEDED_BY: [&str; 7] = [
    "BindPaths",
    "BindReadOnlyPaths",
    "ReadWritePaths",
    "ReadOnlyPaths",
    "InaccessiblePaths",
    "WorkingDirectory",
    "EnvironmentFile",
];

/// A path, and the setting and the file that name it.
pub(in crate::host) struct NamedPath {
    pub(in crate::host) path: PathBuf,
    setting: String,
    file: PathBuf,
}

impl NamedPath {
    pub(in crate::host) fn describe_missing(&self) -> String {
        format!(
            "{} does not exist, but {}= in {} needs it. If it is on another disk, mount that disk. \
             Otherwise create it, or correct that file and run `systemctl daemon-reload`.",
            self.path.display(),
            self.setting,
            self.file.display()
        )
    }
}

/// Paths with specifiers other than those of the unit's name, or with wildcards, are passed over.
fn named_paths(unit: &UnitFacts) -> Vec<NamedPath> {
    let mut found: Vec<NamedPath> = Vec::new();
    for file in unit.files() {
        let mut directives = UnitSettings::read([file]).0;
        directives.retain(|directive| NEEDED_BY.contains(&directive.name.as_str()));
        for directive in directives {
            let value = directive.as_in(&unit.name).value;
            if value.is_empty() || directive.name == "WorkingDirectory" {
                found.retain(|earlier| earlier.setting != directive.name);
            }
            let words = match directive.name.as_str() {
                "WorkingDirectory" | "EnvironmentFile" => vec![value],
                _ => shlex::split(&value).unwrap_or_default(),
            };
            for word in words {
                let mut path = word.as_str();
                if directive.name.starts_with("Bind") {
                    path = path.split(':').next().unwrap_or(path);
                }
                if path.starts_with('/') && !path.replace("%%", "").contains(['%', '*', '?', '[']) {
                    found.push(NamedPath {
                        path: path.replace("%%", "%").into(),
                        setting: directive.name.clone(),
                        file: file.clone(),
                    });
                }
            }
        }
    }
    found
}

/// Each missing path once. Only root can tell.
pub(in crate::host) fn missing(unit: &UnitFacts) -> Vec<NamedPath> {
    let mut paths = named_paths(unit);
    paths.retain(|named| durable::resolved_dir(&named.path).is_err());
    paths.sort_by(|a, b| a.path.cmp(&b.path));
    paths.dedup_by(|a, b| a.path == b.path);
    paths
}

/// Explains why the sandbox of `unit` hides its data directory `dir`, if it does.
pub(in crate::host) fn describe_hidden(unit: &UnitFacts, dir: &Path) -> Option<String> {
    let dir = durable::resolved_dir(dir).ok()?;
    let is_below = |places: &[&str]| places.iter().any(|place| dir.starts_with(place));
    let is_bound = named_paths(unit)
        .iter()
        .any(|named| named.setting == "BindPaths" && dir.starts_with(&named.path));
    let (setting, fix) = if is_below(&HOMES) {
        ("ProtectHome", show_home(&unit.name, &dir))
    } else if is_below(&["/tmp", "/var/tmp"]) && !is_bound {
        let fix = "Move the data to a directory that is not temporary";
        ("PrivateTmp", fix.to_owned())
    } else {
        return None;
    };
    let assignments = unit.files().filter_map(|file| {
        let value = UnitSettings::read([file]).last(setting)?.value.clone();
        Some((file, value))
    });
    let (file, value) = assignments.last()?;
    let hides = match value.as_str() {
        "yes" | "true" | "on" | "1" => true,
        "tmpfs" => !is_bound,
        _ => false,
    };
    hides.then(|| {
        let (dir, file) = (dir.display(), file.display());
        format!("{dir} exists, but {setting}={value} in {file} hides it from the node. {fix}")
    })
}
