//! The log filter: a level, exceptions to it by target, or both.

use tracing_subscriber::filter::{LevelFilter, Targets};

/// An invalid part of a log filter.
#[derive(Debug, thiserror::Error)]
#[error(
    "Cannot understand {part:?} in the log filter {filter:?}: expected off, error, warn, info, \
     debug, trace or TARGET=LEVEL, separated by commas, such as \"info,aspen::raft=debug\""
)]
pub struct FilterError {
    filter: String,
    part: String,
}

/// The target of the consensus library. The library is too verbose for operators: it logs every
/// step at `info`, and every failed attempt to reach a node at `warn`, several times per second.
/// The node itself logs each change once. Operators who want the library's messages name this
/// target in the filter.
const CONSENSUS_TARGET: &str = "openraft";

/// Parses `LEVEL` and `TARGET=LEVEL`, separated by commas. A level without a target is the default
/// level. It applies to all targets, but `openraft` logs only errors unless the filter names it. If
/// the filter has no default level, `info` is used: a `RUST_LOG` that names only the targets of
/// another program must not silence the node. If it has several, the last one counts.
///
/// Stricter than the parsers of `tracing-subscriber`. They read a misspelt level such as `inof` as
/// a target, which disables all other logging without a warning.
///
/// # Errors
///
/// When a part has neither form. The error names the first such part.
pub(crate) fn parse(filter: &str) -> Result<Targets, FilterError> {
    let mut default_level = LevelFilter::INFO;
    let mut target_levels = Vec::new();
    for part in filter.split(',').map(str::trim) {
        let (target, level) = match part.split_once('=') {
            Some((target, level)) => (Some(target.trim()), level.trim()),
            None => (None, part),
        };
        // A target with an invisible character would match nothing.
        let is_name =
            |target: &str| !target.is_empty() && target.bytes().all(|byte| byte.is_ascii_graphic());
        let level = level_of(level).filter(|_| target.is_none_or(is_name));
        match (target, level) {
            (None, Some(level)) => default_level = level,
            (Some(target), Some(level)) => target_levels.push((target, level)),
            (_, None) => {
                return Err(FilterError {
                    filter: filter.to_owned(),
                    part: part.to_owned(),
                });
            }
        }
    }
    // A later level for a target replaces an earlier one, so the filter's own levels come last.
    Ok(Targets::new()
        .with_default(default_level)
        .with_target(CONSENSUS_TARGET, default_level.min(LevelFilter::ERROR))
        .with_targets(target_levels))
}

fn level_of(name: &str) -> Option<LevelFilter> {
    Some(match name.to_ascii_lowercase().as_str() {
        "off" => LevelFilter::OFF,
        "error" => LevelFilter::ERROR,
        "warn" | "warning" => LevelFilter::WARN,
        "info" => LevelFilter::INFO,
        "debug" => LevelFilter::DEBUG,
        "trace" => LevelFilter::TRACE,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use tracing::Level;

    #[test]
    fn a_level_applies_to_all_targets_but_those_with_their_own() {
        let filter = parse("INFO, aspen::raft=debug,hyper=off").unwrap();
        assert!(filter.would_enable("aspen::http", &Level::INFO));
        assert!(!filter.would_enable("aspen::http", &Level::DEBUG));
        assert!(filter.would_enable("aspen::raft::log", &Level::DEBUG));
        assert!(!filter.would_enable("hyper::proto", &Level::ERROR));
    }

    /// Regression test: the node logged nothing, not even why it did not start.
    #[test]
    fn a_filter_for_another_program_leaves_the_usual_log() {
        let filter = parse("myapp=debug").unwrap();
        assert!(filter.would_enable("aspen::service", &Level::INFO));
        assert!(!filter.would_enable("aspen::service", &Level::DEBUG));
        assert!(!filter.would_enable("openraft::core", &Level::WARN));
    }

    #[test]
    fn the_consensus_library_is_quiet_unless_asked() {
        let filter = parse("debug").unwrap();
        assert!(filter.would_enable("openraft::core", &Level::ERROR));
        assert!(!filter.would_enable("openraft::core", &Level::WARN));
        assert!(
            !parse("off")
                .unwrap()
                .would_enable("openraft", &Level::ERROR)
        );
        for asked in ["info,openraft=debug", "openraft=debug,info"] {
            let filter = parse(asked).unwrap();
            assert!(filter.would_enable("openraft::core", &Level::DEBUG));
        }
    }

    /// Regression test: the first default level applied to `openraft`, and the last one to all
    /// other targets.
    #[test]
    fn the_last_default_level_counts_for_all_targets() {
        for (text, logs_errors) in [("off,info", true), ("info,off", false)] {
            let filter = parse(text).unwrap();
            for target in ["aspen::service", "openraft::core"] {
                let enabled = filter.would_enable(target, &Level::ERROR);
                assert_eq!(enabled, logs_errors, "{target} with {text}");
            }
        }
    }

    #[test]
    fn a_typo_that_would_silence_the_log_is_refused_and_named() {
        for (filter, part) in [
            ("inof", "inof"),
            ("info,aspen", "aspen"),
            ("aspen=loud", "aspen=loud"),
            ("=info", "=info"),
            ("info,aspen\u{200b}=debug", "aspen\u{200b}=debug"),
            ("info,", ""),
            ("", ""),
        ] {
            assert_eq!(parse(filter).unwrap_err().part, part, "{filter:?}");
        }
    }
}
