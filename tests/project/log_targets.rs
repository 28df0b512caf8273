//! The targets of log messages. Operators name them in `log.filter`, so they never change.

use aspen::config::log_filter;
use tracing::Level;

use super::house_style::code_of_src;

const RELEASED: &str = include_str!("../fixtures/log-targets");

#[test]
fn a_target_of_an_earlier_release_selects_what_it_selected() {
    let code: String = code_of_src().into_iter().map(|file| file.code).collect();
    for line in RELEASED.lines().filter(|line| !line.starts_with('#')) {
        let (released, selected) = line.split_once(' ').unwrap_or((line, line));
        let filter = log_filter::parse(&format!("off,{released}=debug")).unwrap();
        for target in selected.split(' ') {
            let is_used = code.contains(&format!("\"{target}\""));
            assert!(is_used, "no message has the target {target}");
            assert!(filter.would_enable(target, &Level::DEBUG), "{line}");
        }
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
