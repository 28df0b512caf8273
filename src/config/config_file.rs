//! Finds, reads and parses the configuration file.

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::ConfigError;
use super::command_line::Overrides;
use super::environment::CONFIG_VARIABLE;
use super::fragments::{ConfigProblem, ConfigSource, Origin};
use super::invisible_characters::Invisible;
use crate::fs::durable;

/// The configuration file that is read when none is named. It need not exist.
pub const DEFAULT_FILE: &str = "/etc/aspen/config.toml";

/// The maximum size of the configuration file, in bytes. It is enough for thousands of members. The
/// limit protects the memory if the operator names a device or a data file by mistake.
pub(super) const MAX_FILE: u64 = 1 << 20;

/// Chooses the configuration file and reads it. `None` if no file is named and the default file
/// does not exist.
pub(super) fn read_file(
    overrides: &Overrides,
    variables: &[(OsString, OsString)],
    default_file: &Path,
) -> Result<Option<(PathBuf, Vec<u8>)>, ConfigError> {
    let variable = variables.iter().find(|(name, value)| {
        // A value that is not Unicode is refused later, when the environment is checked.
        name == CONFIG_VARIABLE && !value.is_empty() && value.to_str().is_some()
    });
    let (path, named_by) = match (&overrides.config, variable) {
        (Some(path), _) => (path.as_path(), Some("--config")),
        (None, Some((_, value))) => (Path::new(value), Some(CONFIG_VARIABLE)),
        (None, None) => (default_file, None),
    };
    if let Some((place, invisible)) = named_by.zip(Invisible::find(&path.to_string_lossy())) {
        let message = format!("found {path:?}, which {invisible}; remove that, expected a path");
        return Err(ConfigError::Invalid(vec![ConfigProblem {
            place: place.into(),
            key: None,
            message,
        }]));
    }
    let path = path.to_owned();
    match (durable::read_file_or_pipe(&path, MAX_FILE + 1), named_by) {
        (Ok(bytes), _) => Ok(Some((path, bytes))),
        (Err(source), _) if source.kind() != io::ErrorKind::NotFound => {
            Err(ConfigError::Read { path, source })
        }
        _ if durable::exists(&path) => Err(ConfigError::Dangling { path }),
        (_, Some(named_by)) => Err(ConfigError::Missing { path, named_by }),
        (_, None) => Ok(None),
    }
}

impl ConfigSource {
    /// Parses the configuration file.
    pub(super) fn file(path: &Path, bytes: &[u8]) -> Self {
        let mut source = Self::default();
        if bytes.len() as u64 > MAX_FILE {
            let message = format!("found a file of more than {MAX_FILE} bytes, expected less");
            source.refuse(&locate(path, "", 0), None, message);
            return source;
        }
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => {
                let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
                let valid = std::str::from_utf8(valid).unwrap_or_default();
                let at = locate(path, valid, valid.len());
                let message = "found a byte that is not UTF-8, expected TOML";
                source.refuse(&at, None, message.into());
                return source;
            }
        };
        match toml_edit::Document::parse(text) {
            Ok(document) => {
                let place = |span: Option<Range<usize>>| {
                    locate(path, text, span.map_or(0, |span| span.start))
                };
                source.walk(&[], document.as_table(), &place);
            }
            Err(error) => {
                let start = error.span().map_or(text.len(), |span| span.start);
                let mut message = format!("not valid TOML: {}", one_line(error.message()));
                if let Some(key) = error.span().and_then(|span| text.get(span))
                    && message.ends_with("duplicate key")
                {
                    message.push_str(&format!(" {}", one_line(key)));
                }
                source.refuse(&locate(path, text, start), None, message);
            }
        }
        source
    }
}

/// The line and column of a byte offset in `text`. The offset may be the end of `text`.
fn locate(path: &Path, text: &str, offset: usize) -> Origin {
    let before = text.get(..offset).unwrap_or(text);
    let before = before.strip_prefix('\u{feff}').unwrap_or(before);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Origin::File {
        path: path.to_owned(),
        line: before.matches('\n').count() + 1,
        column: before.get(line_start..).unwrap_or_default().chars().count() + 1,
    }
}

/// The parser's messages may hold line breaks; a problem is one line.
fn one_line(message: &str) -> String {
    message.split_whitespace().collect::<Vec<_>>().join(" ")
}
