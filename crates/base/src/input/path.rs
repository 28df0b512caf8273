//! Parses paths that no shell has expanded.
//!
//! Taken literally, `~/aspen` would be a new directory below one named `~`, and a node would start
//! empty in it. So `~/` is expanded. But if the literal path is already in use, it keeps its literal
//! meaning, because the data is there.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};

use super::words::{self, ParseError, QUOTES};

/// What the text of a path stands for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InputPath {
    Meant(PathBuf),
    /// The path looks like a mistake, but exists. The text is a clause that follows "which".
    InUse(PathBuf, String),
    /// The path looks like a mistake, for this cause.
    Unclear(ParseError),
}

/// Reads a path: trims it, removes one pair of quotes, and expands `~/`.
pub(crate) fn read(text: &str) -> InputPath {
    let inside = words::unquoted(text);
    let mut meant = PathBuf::from(inside);
    if let Ok(rest) = Path::new(inside).strip_prefix("~")
        && let Some(home) = std::env::home_dir().filter(|home| home.is_absolute())
    {
        meant = home.join(rest);
    }
    if meant.as_os_str() != text && holds_something(Path::new(text)) {
        return InputPath::InUse(text.into(), format!("probably means {meant:?}"));
    }
    match defect(inside).filter(|_| !inside.is_empty()) {
        None if inside.is_empty() => InputPath::Unclear(ParseError::Invalid),
        None if meant.starts_with("~") => {
            InputPath::Unclear(ParseError::because("begins with ~, but $HOME is not set"))
        }
        None => InputPath::Meant(meant),
        Some(cause) if defect(&part_to_create(&meant)).is_none() => InputPath::InUse(meant, cause),
        Some(cause) => InputPath::Unclear(ParseError::Because(cause)),
    }
}

/// Why `text` does not look like a path.
fn defect(text: &str) -> Option<String> {
    if let Err(ParseError::Because(invisible)) = words::visible(text) {
        return Some(invisible);
    }
    let is_quote = |c| QUOTES.iter().any(|(open, close)| c == *open || c == *close);
    let is_variable = |(at, _)| {
        let (before, after): (&str, &str) = text.split_at(at);
        let begins_name = before.is_empty() || before.ends_with('/');
        after[1..].starts_with(|c: char| c.is_ascii_uppercase() || begins_name && c.is_alphabetic())
    };
    let first = text.split('/').next().unwrap_or_default();
    let is_specifier = first.len() == 2 && first.starts_with('%');
    let cause =
        if words::has_variable(text) || text.match_indices('$').any(is_variable) || is_specifier {
            "has a variable that nothing has expanded"
        } else if words::without_comment(text) != text {
            "may end in a comment"
        } else if text.starts_with(is_quote) || text.matches('"').count() % 2 == 1 {
            "has a quote that does not enclose the whole path"
        } else if first.len() > 1 && first.starts_with('~') {
            "begins with ~ and a name, which only a shell expands"
        } else if first.get(1..3) == Some(":\\") {
            "is a path of Windows"
        } else {
            return None;
        };
    Some(cause.to_owned())
}

/// Whether `path` is a file, or a directory that is not empty.
#[allow(clippy::disallowed_methods)] // only looks, and follows links as the later use does
fn holds_something(path: &Path) -> bool {
    let entries = path.read_dir();
    entries.map_or_else(|_| path.exists(), |mut entries| entries.next().is_some())
}

/// The end of `path` that does not exist.
#[allow(clippy::disallowed_methods)] // as above
fn part_to_create(path: &Path) -> String {
    let existing = path.ancestors().find(|ancestor| ancestor.exists());
    let rest = existing.and_then(|existing| path.strip_prefix(existing).ok());
    rest.unwrap_or(path).to_string_lossy().into_owned()
}

/// Reads the path of an option or a variable.
pub(crate) fn of_option(given: OsString) -> Result<PathBuf, String> {
    let Some(text) = given.to_str() else {
        return Ok(given.into());
    };
    match read(text) {
        InputPath::Meant(path) | InputPath::InUse(path, _) => Ok(path),
        InputPath::Unclear(parse_error) => Err(parse_error.message(&format!("{text:?}"), "a path")),
    }
}

/// Parses a path on the command line. Expands `~/`, and refuses a path that looks like a mistake,
/// such as one with an invisible character in it.
#[must_use]
pub fn visible_path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(of_option)
}
