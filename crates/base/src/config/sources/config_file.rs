//! Finds, reads and parses the configuration file.

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::command_line::Overrides;
use super::foreign_variables::{CONFIG_VARIABLE, is_config_variable, is_ours};
use super::fragments::{ConfigProblem, ConfigSource, Origin};
use super::legacy;
use crate::config::{ConfigError, legacy_unit};
use crate::fs::durable;
use crate::input::{encoding, invisible, path, standard_stream};

/// The configuration file that is read when none is named. It need not exist.
pub const DEFAULT_FILE: &str = "/etc/aspen/config.toml";

/// The maximum size of the configuration file, in bytes. It is enough for thousands of members. The
/// limit protects the memory if the operator names a device or a data file by mistake.
pub(crate) const MAX_FILE: u64 = 1 << 20;

/// Chooses the configuration file and reads it. `None` if no file is named and the default file
/// does not exist.
pub(crate) fn read_file(
    overrides: &Overrides,
    variables: &[(OsString, OsString)],
    default_file: &Path,
) -> Result<Option<(PathBuf, Vec<u8>)>, ConfigError> {
    let variable = variables.iter().find(|(name, value)| {
        // A value that is not Unicode is refused later, when the environment is checked.
        is_config_variable(name) && is_ours(name, value) && value.to_str().is_some()
    });
    let (path, named_by) = match (&overrides.config, variable) {
        (Some(path), _) => (path.as_path(), Some("--config")),
        (None, _) if legacy_unit::value_in(variables).is_some() => return Ok(None),
        (None, Some((_, value))) => (Path::new(value), Some(CONFIG_VARIABLE)),
        (None, None) => (default_file, None),
    };
    let path = path::of_option(path.into()).map_err(|message| {
        ConfigError::Invalid(vec![ConfigProblem {
            place: named_by.unwrap_or_default().into(),
            key: None,
            message,
        }])
    })?;
    let path = standard_stream::or_standard_input(&path).to_owned();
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
    pub(crate) fn file(path: &Path, bytes: &[u8]) -> Self {
        let mut source = Self::default();
        if bytes.len() as u64 > MAX_FILE {
            let message = format!("found a file of more than {MAX_FILE} bytes, expected less");
            source.refuse(&Lines::of(path, "").locate(0), None, message);
            return source;
        }
        let text = &match encoding::decode(bytes) {
            Ok(text) => text,
            Err(encoding::NotText { line, column }) => {
                let place = Origin::File {
                    path: path.to_owned(),
                    line,
                    column,
                };
                let message =
                    "found a byte that is not UTF-8, expected a file that is saved as UTF-8";
                source.refuse(&place, None, message.into());
                return source;
            }
        };
        let lines = Lines::of(path, text);
        match toml_edit::Document::parse(text.as_str()) {
            Ok(document) => {
                let place =
                    |span: Option<Range<usize>>| lines.locate(span.map_or(0, |span| span.start));
                source.legacy.has_file = legacy::file::is_legacy(&document);
                source.walk(&[], document.as_table(), text, &place);
            }
            Err(error) => {
                let start = error.span().map_or(text.len(), |span| span.start);
                let mut message = format!("not valid TOML: {}", one_line(error.message()));
                if let Some(key) = error.span().and_then(|span| text.get(span))
                    && message.ends_with("duplicate key")
                {
                    message.push_str(&format!(" {}", one_line(key)));
                }
                message += &invisible::hint_for_line(text, start);
                source.refuse(&lines.locate(start), None, message);
            }
        }
        source
    }
}

/// Turns byte offsets in a file's text into lines and columns.
struct Lines<'a> {
    path: &'a Path,
    text: &'a str,
    /// The offset at which each line begins.
    starts: Vec<usize>,
}

impl<'a> Lines<'a> {
    fn of(path: &'a Path, text: &'a str) -> Self {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        let starts = std::iter::once(0).chain(later).collect();
        Self { path, text, starts }
    }

    /// `offset` may be the end of the text.
    fn locate(&self, offset: usize) -> Origin {
        let line = self.starts.partition_point(|start| *start <= offset);
        let before = self
            .text
            .get(self.starts[line - 1]..offset)
            .unwrap_or_default();
        Origin::File {
            path: self.path.to_owned(),
            line,
            column: before.trim_start_matches('\u{feff}').chars().count() + 1,
        }
    }
}

/// The parser's messages may hold line breaks; a problem is one line.
fn one_line(message: &str) -> String {
    message.split_whitespace().collect::<Vec<_>>().join(" ")
}
