//! A legacy unit that runs this release: its drop-in, its note, and the copy of its files.
//!
//! The drop-in begins with the lines that depend on the legacy node. They are found once, while that node
//! can still be examined. The rest is the same for every such unit, and each installation writes it again.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::CtlError;
use crate::host::read_text;
use crate::host::service::drop_ins::{self, quoted};
use crate::host::service::{PackagedService, SERVICE_USER};
use crate::host::steps::FileStep;
use crate::host::systemd::UnitFacts;
use aspen_base::config::keys_and_defaults::KEYS;
use aspen_base::config::legacy_unit::SERVICE_VARIABLE;
use aspen_base::config::unit_credentials::CredentialSource;
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::fs::durable;

const HEADER: &str = "\
    # Written by aspenctl, so that this unit runs the program of the package aspen.\n\
    # Do not remove this file: only aspenctl rollback goes back safely.\n[Service]";
const END_OF_OWN_LINES: &str =
    "# Each installation of the package writes the rest of this file again.";
/// A playbook may copy the legacy program over the packaged one. Only the latter names aspenctl, and the check
/// must not run the program. journald can assign a message to the unit only while its process lives, so the
/// shell waits for that. The drop-in outlasts a downgrade, so it passes the credentials in a spelling that the
/// previous release knows. The reasons for the other lines are in `aspen-node.service`.
const COMMANDS: &str = r#"RestartPreventExitStatus=64 65 66 73 77 78
ExecStartPre=+/bin/sh -c "grep -qsF aspenctl /usr/bin/aspen-node || { echo '/usr/bin/aspen-node is missing, or is the legacy program, which would lose writes. Install the package aspen again. To return to the legacy release, then use aspenctl rollback.' >&2; journalctl --sync; exit 78; }"
ExecStartPre=-+/usr/bin/timeout 5m /usr/bin/aspenctl service-helper prepare-start %n
ExecStartPre=-+/bin/sh -c "timeout 5m /usr/bin/aspenctl upgrade --pass-credentials '%n' || install -D -m 444 /dev/null /run/aspen-credentials/${INVOCATION_ID}"
ExecReload=+/usr/bin/aspenctl service-helper reload %n
ExecStopPost=-+/bin/rm -f /run/aspen-credentials/${INVOCATION_ID}
ExecStopPost=-+/bin/sh -c "case $$EXIT_STATUS in 65 | 77 | 78) aspenctl service-helper explain '%n'; journalctl --sync; esac"
"#;
/// With one of these settings, a unit cannot write to `/etc`. It has a mount namespace already, so a further
/// mount does not keep what its hooks mount from the node.
const READ_ONLY: [&str; 3] = ["ProtectSystem", "ReadOnly", "DynamicUser"];
/// With one of these, it may lack `/etc` or `/run`, even for a command with the prefix `+`.
const OWN_FILES: [&str; 2] = ["TemporaryFileSystem", "Root"];

/// The text of the drop-in of `unit`.
pub(in crate::host) fn drop_in(unit: &UnitFacts, note: &UnitNote, own_lines: &[String]) -> String {
    let settings = drop_ins::settings_of_operator(unit);
    let service = PackagedService::with_config(Some(&note.service_config));
    let variable = format!("{SERVICE_VARIABLE}={}", note.service_config.display());
    let mut lines = [&[HEADER.to_owned()], own_lines].concat();
    lines.push(format!(
        "{END_OF_OWN_LINES}\n[Service]\nEnvironment={}",
        quoted(&variable)
    ));
    for key in KEYS.iter().filter(|key| key.secret).map(|key| key.path) {
        if CredentialSource::of(&settings, &unit.name, key).is_none() {
            let name = service.credential_name(key);
            lines.push(format!("LoadCredential={key}:{name}"));
        }
    }
    // The packaged service closes its directory to others, also during a move that fails.
    let has_other_user = !["", SERVICE_USER].contains(&unit.user.as_str());
    if has_other_user
        && note
            .data_dir
            .starts_with(PackagedService::default().state_dir())
    {
        lines.push(format!("SupplementaryGroups={SERVICE_USER}"));
    }
    let is_on = |value: &&str| !["no", "false", "off", "0"].contains(value);
    let has = |names: &[&str]| {
        names
            .iter()
            .any(|name| settings.values(name).iter().any(is_on))
    };
    if has(&READ_ONLY) || has(&OWN_FILES) {
        let record_dir = format!("-{}", unit_note::record_dir(&unit.name).display());
        lines.push(format!("BindPaths={}", quoted(&record_dir)));
    }
    if has(&OWN_FILES) {
        lines.push("BindReadOnlyPaths=-/run/aspen-credentials -/etc/aspen-legacy".to_owned());
        lines.push(COMMANDS.replace("+/", "+/usr/bin/nsenter --mount --target 1 /"));
    } else {
        lines.push(COMMANDS.to_owned());
    }
    lines.join("\n")
}

/// The lines of the present drop-in that depend on the legacy node. `None` if `unit` has no drop-in.
pub(in crate::host) fn own_lines(unit: &str) -> Option<Vec<String>> {
    let files = drop_ins::own_unit_files(unit);
    let text = files.iter().find_map(|file| read_text(file))?;
    let lines = text.lines().skip_while(|line| *line != "[Service]").skip(1);
    // Releases up to 1.1.0 wrote these two among the others.
    let is_common = |line: &&str| {
        line.starts_with("RestartPreventExitStatus=64") || line.contains("grep -qsF aspenctl")
    };
    let own = lines.take_while(|line| *line != END_OF_OWN_LINES);
    Some(own.filter(|it| !is_common(it)).map(str::to_owned).collect())
}

pub(in crate::host) fn write_note(note: &UnitNote) -> FileStep {
    let file = unit_note::file(&note.unit);
    let purpose = format!("Note the unit and its data in {}", file.display());
    let text = serde_json::to_string_pretty(note).unwrap_or_default();
    FileStep::write(file, text, &purpose)
}

/// An item of the list in [`unit_note::saved_files`].
#[derive(Serialize, Deserialize)]
struct SavedFile {
    path: PathBuf,
    mode: u32,
    text: String,
}

/// Copies the files of `unit`, because `systemctl revert` deletes them.
pub(in crate::host) fn save_files(unit: &UnitFacts) -> Result<(), CtlError> {
    let read = |path: &PathBuf| {
        Some(SavedFile {
            path: path.clone(),
            mode: durable::metadata(&durable::follow(path).ok()?).ok()?.mode() & 0o777,
            text: read_text(path)?,
        })
    };
    let variables = drop_ins::kept_unit_variables_file(&unit.name);
    let own_dir = drop_ins::dir_of(&unit.name);
    let is_own = |path: &&PathBuf| unit.file.as_ref() == Some(path) || path.starts_with(&own_dir);
    // The drop-in comes last, so that it shows when all files are back.
    let files = [&variables].into_iter().chain(unit.files().filter(is_own));
    let text = serde_json::to_string_pretty(&Vec::from_iter(files.filter_map(read)));
    let text = text.unwrap_or_default();
    let file = unit_note::saved_files(&unit.name);
    if read_text(&file).as_ref() == Some(&text) {
        return Ok(());
    }
    FileStep::write_private(file, text, "").run()
}

/// The steps that put back those saved files of `unit` which are gone.
pub(in crate::host) fn put_files_back(unit: &str) -> Vec<FileStep> {
    let text = read_text(&unit_note::saved_files(unit)).unwrap_or_default();
    let mut files: Vec<SavedFile> = serde_json::from_str(&text).unwrap_or_default();
    files.retain(|file| !durable::exists(&file.path));
    let step = |file: SavedFile| {
        let purpose = format!("Put back {}", file.path.display());
        FileStep::write_with_mode(file.path, file.text, file.mode, &purpose)
    };
    files.into_iter().map(step).collect()
}
