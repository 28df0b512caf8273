//! Whatever a configuration file holds, it loads or its problems are named.
#![no_main]

use std::path::Path;

use aspen::internal::config::Overrides;
use libfuzzer_sys::fuzz_target;

mod seeds;

/// Each setting of the packaged file in its section, all of them together, and the legacy files.
fn files() -> Vec<String> {
    let packaged = seeds::text("packaging/config.toml");
    let (mut files, mut all, mut section) = (Vec::new(), String::new(), "");
    for line in packaged.lines().filter(|line| !line.starts_with("# ")) {
        let line = line.trim_start_matches('#');
        all += &format!("{line}\n");
        if line.starts_with('[') {
            section = line;
        } else if !line.is_empty() {
            files.push(format!("{section}\n{line}\n"));
        }
    }
    files.push(all);
    files.extend(seeds::texts("tests/fixtures/recorded/settings", ".toml"));
    files
}

fuzz_target!(init: seeds::write(files()), |bytes: &[u8]| {
    // These settings would have it read files of this machine.
    if bytes.windows(5).any(|it| it.eq_ignore_ascii_case(b"_file")) {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("config.toml");
    std::fs::write(&file, bytes).expect("a file");
    let overrides = Overrides {
        config: Some(file),
        ..Overrides::default()
    };
    match aspen::internal::config::load(&overrides, [], Path::new("/nonexistent")) {
        Ok(loaded) => assert!(!loaded.report().is_empty()),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
});
