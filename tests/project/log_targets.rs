//! The targets of log messages, which operators name in `log.filter`.

use super::house_style::code_of_src;

#[test]
fn the_targets_that_the_manual_shows_are_used() {
    let code: String = code_of_src().into_iter().map(|file| file.code).collect();
    for target in ["aspen::migration", "aspen::raft"] {
        let is_used = code.contains(&format!("\"{target}\""));
        assert!(is_used, "no message has the target {target}");
    }
}

/// Without one, the target is the module's path, and changes when the file moves.
#[test]
fn every_message_names_its_target() {
    for source in code_of_src() {
        for level in ["trace", "debug", "info", "warn", "error", "event"] {
            for arguments in source.code.split(&format!("{level}!(")).skip(1) {
                let is_named = arguments.trim_start().starts_with("target: ");
                assert!(
                    is_named,
                    "{}: {level}!({arguments:.80}",
                    source.path.display()
                );
            }
        }
    }
}
