//! Wraps an error of SQLite or redb in a type that depends on neither library.

use std::error::Error;
use std::fmt;

use aspen_base::os::exit::Exit;

/// The reason that a backend gives for a failure. Code that knows the backend can downcast it.
pub(crate) type Cause = Box<dyn Error + Send + Sync>;

/// An error whose whole message comes from the module `sqlite` or `redb`. That module also chooses the exit
/// code, which distinguishes corruption, an I/O error, a lock and a missing permission.
#[derive(Debug)]
pub struct EngineError {
    pub(crate) exit: Exit,
    pub cause: Cause,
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
