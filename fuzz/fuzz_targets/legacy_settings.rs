//! Whatever a legacy file and the legacy variables hold, they load or their problems are named, and
//! the cookie is never shown. A line `ASPEN_NAME=value` is a variable, and the others are the file.
#![no_main]

use std::path::Path;

use aspen::internal::config::Overrides;
use libfuzzer_sys::fuzz_target;

mod seeds;

const COOKIE: &str = "a-password-of-the-cluster";

/// The settings of legacy nodes. The cookie is left out, because each input gets one.
fn recorded() -> impl Iterator<Item = String> {
    let files = [".toml", ".env"].map(|it| seeds::texts("tests/fixtures/recorded/settings", it));
    files.into_iter().flatten().map(|text| {
        let lines = text.split_inclusive('\n');
        lines.filter(|line| !line.starts_with("cookie")).collect()
    })
}

fuzz_target!(init: seeds::write(recorded()), |text: &str| {
    // These settings would have it read files of this machine.
    if text.to_lowercase().contains("_file") || text.contains(COOKIE) {
        return;
    }
    let (variables, lines): (Vec<_>, Vec<_>) =
        text.lines().partition(|it| it.starts_with("ASPEN_"));
    let variables = variables.iter().filter_map(|line| line.split_once('='));
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("config.toml");
    std::fs::write(&file, format!("cookie = '{COOKIE}'\n{}", lines.join("\n"))).expect("a file");
    let overrides = Overrides {
        config: Some(file),
        ..Overrides::default()
    };
    let shown = match aspen::internal::config::load(&overrides, variables, Path::new("/nonexistent")) {
        Ok(loaded) => loaded.report(),
        Err(error) => error.to_string(),
    };
    assert!(!shown.is_empty() && !shown.contains(COOKIE), "{shown}");
});
