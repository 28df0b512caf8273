//! The parsers of these commands, for the targets in `fuzz`. Each function panics if its parser is wrong.

use super::cluster::http_of;
use super::facts::wrapper;
use super::service::backend_choice::text_with_sqlite;
use super::systemd::unit_file::UnitSettings;
use super::upgrade::directives;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::launch::Launch;

/// Follows `script` to its node, as it is and as a rollback would edit it.
pub fn fuzz_wrapper(script: &str) {
    let command = Launch {
        arguments: ["sh", "-c", script, "sh", "first"]
            .map(str::to_owned)
            .into(),
        directory: "/nonexistent".into(),
        ..Launch::default()
    };
    wrapper::follow(&command, &|text| text).launch.has_flags();
    wrapper::follow(&command, &text_with_sqlite);
}

/// The settings that an upgrade copies into another unit must be read there as they were meant.
///
/// # Panics
/// When they are not.
pub fn fuzz_unit_file(text: &str) {
    let unit = r"my-kv@a\x2db.service";
    let settings = UnitSettings::parse(text);
    let mut copied = directives::sort(unit, &settings, [10, 0, 0, 1].into()).carried_over;
    copied.extend(settings.0.iter().map(|directive| directive.as_in(unit)));
    let lines: String = copied.iter().map(|line| format!("{line}\n")).collect();
    let read_again = UnitSettings::parse(&lines).0;
    assert_eq!(read_again.len(), copied.len());
    for (found, expected) in read_again.iter().zip(&copied) {
        assert_eq!(
            (&found.name, &found.value),
            (&expected.name, &expected.value)
        );
    }
}

/// A cluster file that is accepted must be the same once it is written and read again, as `--via` does.
///
/// # Panics
/// When it is not.
pub fn fuzz_cluster_file(bytes: &[u8]) {
    if let Ok(file) = ClusterFile::parse(bytes) {
        for id in file.members.keys() {
            http_of(&file, *id);
        }
        assert_eq!(ClusterFile::parse(file.to_text().as_bytes()), Ok(file));
    }
}
