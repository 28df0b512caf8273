//! Converts SQLite's errors to the error types of `rows`, which do not depend on a backend.

use std::path::Path;

use rusqlite::ErrorCode;

use super::OpenError;
use super::read::SqliteError;
use crate::rows::engine_error::EngineError;
use crate::rows::read_error::SourceError;
use crate::rows::write_error::TargetError;

impl From<OpenError> for EngineError {
    fn from(error: OpenError) -> Self {
        Self {
            exit: error.exit(),
            cause: error.into(),
        }
    }
}

impl From<OpenError> for SourceError {
    fn from(error: OpenError) -> Self {
        Self::Engine(error.into())
    }
}

impl From<OpenError> for TargetError {
    fn from(error: OpenError) -> Self {
        Self::Open(error.into())
    }
}

impl From<SqliteError> for SourceError {
    fn from(error: SqliteError) -> Self {
        Self::Engine(EngineError {
            exit: error.exit(),
            cause: error.into(),
        })
    }
}

impl TargetError {
    /// Returns a function that adds the operation and the file to a SQLite error. A copy that SQLite finds
    /// malformed is [`Self::Corrupt`]. Call the function on the thread that got the error.
    pub(crate) fn sqlite(
        operation: &'static str,
        path: &Path,
    ) -> impl Fn(rusqlite::Error) -> Self + Copy {
        move |source| {
            let source = super::with_true_cause(source);
            // A row that is too long for SQLite is no defect of the copy.
            let is_too_long = source.sqlite_error_code() == Some(ErrorCode::TooBig);
            if super::shows_corruption(&source) && !is_too_long {
                return Self::corrupt(path, source.to_string());
            }
            Self::Engine {
                operation,
                path: path.to_owned(),
                source: source.into(),
            }
        }
    }
}
