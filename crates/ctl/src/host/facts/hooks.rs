//! Searches the commands of a unit, and the shell scripts that they name. They cannot be tried, so their
//! text is all that tells what they do.

use std::path::Path;

use super::wrapper::is_shell_script;
use crate::host::read_text;
use crate::host::systemd::unit_file::UnitSettings;

const MOUNT_PROGRAMS: &str =
    "mount umount unmount fusermount fusermount3 systemd-mount systemd-umount cryptsetup";
/// The hooks that a start waits for.
pub(in crate::host) const AT_START: [&str; 3] = ["ExecCondition", "ExecStartPre", "ExecStartPost"];
/// A hook may call a script that calls another.
const SCRIPT_DEPTH: usize = 2;

/// The words of the commands whose settings have this `beginning`, such as `ExecStop`.
pub(in crate::host) fn words(settings: &UnitSettings, beginning: &str) -> Vec<String> {
    words_in(&settings.values(beginning).join("\n"), SCRIPT_DEPTH)
}

fn words_in(text: &str, depth: usize) -> Vec<String> {
    let is_separator =
        |character: char| !character.is_alphanumeric() && !"/._-".contains(character);
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let mut words = Vec::new();
    for word in lines.flat_map(|line| line.split(is_separator)) {
        // One dash is systemd's prefix. With two, the word is an option.
        let path = Path::new(word.trim_prefix('-'));
        if depth > 0 && path.is_absolute() && is_shell_script(path) {
            words.extend(words_in(&read_text(path).unwrap_or_default(), depth - 1));
        }
        words.extend(path.file_name().map(|name| name.display().to_string()));
    }
    words
}

/// Whether those commands seem to mount or unmount a file system.
pub(in crate::host) fn change_mounts(settings: &UnitSettings, beginning: &str) -> bool {
    let is_mounting = |word: &String| {
        word.ends_with(".mount") || MOUNT_PROGRAMS.split(' ').any(|name| name == word)
    };
    words(settings, beginning).iter().any(is_mounting)
}

/// A condition or a hook that seems to fail without one of these `files`.
pub(in crate::host) fn needing<'a>(
    settings: &'a UnitSettings,
    files: [&str; 2],
) -> Option<&'a str> {
    let names = ["Condition", "Assert"].into_iter().chain(AT_START);
    names.flat_map(|name| settings.values(name)).find(|check| {
        let is_optional = check.trim_start_matches(['|', '+']).starts_with(['-', '!']);
        !is_optional && files.iter().any(|file| check.contains(file))
    })
}

/// Whether `file` may be missing while the unit is stopped, and yet be there for its program.
pub(in crate::host) fn is_made_at_start(file: &Path, settings: &UnitSettings) -> bool {
    ["/run", "/var/run", "%t", "/dev/shm", "/tmp"]
        .iter()
        .any(|dir| file.starts_with(dir))
        || words(settings, "ExecStartPre")
            .iter()
            .any(|word| file.ends_with(word))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_check_that_would_fail_needs_its_file() {
        for (line, expected) in [
            ("ConditionPathExists=/srv/a.redb", true),
            ("AssertFileNotEmpty=|/srv/b.redb", true),
            ("ExecStartPost=+cp a.redb /backup", true),
            ("ConditionPathExists=|!/srv/a.redb", false),
            ("ExecStartPre=+-cp a.redb /backup", false),
            ("ExecStopPost=cp a.redb /backup", false),
        ] {
            let settings = UnitSettings::parse(line);
            assert_eq!(
                needing(&settings, ["a.redb", "b.redb"]).is_some(),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_mount_is_found_in_a_command_and_in_its_script() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("close");
        std::fs::write(&script, "#!/bin/sh\nsync;umount /srv").unwrap();
        for (command, expected) in [
            ("-+/bin/umount /srv", true),
            ("sh -c 'systemctl stop srv.mount'", true),
            (&format!("-{}", script.display()), true),
            ("mountpoint -q /srv", false),
            ("-+/usr/bin/nsenter --mount --target 1 /bin/true", false),
        ] {
            let settings = UnitSettings::parse(&format!("ExecStopPost={command}"));
            assert_eq!(change_mounts(&settings, "Exec"), expected, "{command}");
        }
    }
}
