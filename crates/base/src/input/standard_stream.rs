//! Handles `-` in place of a path, which stands for standard input or output. A file of that name must
//! be written as `./-`.

use std::path::{Path, PathBuf};

/// Whether `path`, which is to be read, means standard input.
pub fn is_input(path: &Path) -> bool {
    path.as_os_str() == "-" || path == Path::new("/dev/stdin")
}

/// The file to open for reading `path`.
pub fn or_standard_input(path: &Path) -> &Path {
    if is_input(path) {
        Path::new("/dev/stdin")
    } else {
        path
    }
}

/// Whether `path`, which is to be written, means standard output.
pub fn is_output(path: &Path) -> bool {
    path.as_os_str() == "-" || path == Path::new("/dev/stdout")
}

/// For the parser of an option whose path cannot be a stream.
pub fn refuse(path: PathBuf) -> Result<PathBuf, &'static str> {
    if is_input(&path) || is_output(&path) {
        Err("this must be a path on a disk, not standard input or output (./- is a name)")
    } else {
        Ok(path)
    }
}
