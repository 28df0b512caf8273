//! An error of SQLite or redb, in a form that names neither.

use std::error::Error;
use std::fmt;

use crate::os::exit::Exit;

/// The reason that an engine gives for a failure. Code that knows the engine can downcast it.
pub(crate) type Cause = Box<dyn Error + Send + Sync>;

/// An error whose whole message comes from an engine's module. That module also chooses the exit code,
/// which tells corruption from an I/O error, a lock and a missing permission.
#[derive(Debug)]
pub struct EngineError {
    pub(crate) exit: Exit,
    pub(crate) cause: Cause,
}

impl fmt::Display for EngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl Error for EngineError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}
