//! Quotes paths and names for a shell, so that every command that a message prints can be pasted.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::directory_handle::open_directory;
use super::durable::parent;

/// Copies a file as `cp` does, but follows no symbolic link at the source or the target: root may
/// run it in the directory of another user, who may have put a link there.
pub const COPY: &str = "cp -PT --remove-destination";

/// `path` as one word of a command line. Bytes that are not UTF-8 are replaced, so such a path
/// cannot be pasted.
#[must_use]
pub fn path(path: &Path) -> String {
    String::from_utf8_lossy(&path_bytes(path)).into_owned()
}

/// Like [`path()`], but keeps bytes that are not UTF-8. Use it for a command that Aspen runs.
#[must_use]
pub fn path_bytes(path: &Path) -> Vec<u8> {
    let bytes = path.as_os_str().as_bytes();
    let bytes = if bytes.starts_with(b"-") {
        // A program would take a path that begins with `-` for an option.
        [b"./".as_slice(), bytes].concat()
    } else {
        bytes.to_vec()
    };
    // Only a zero byte cannot be quoted, and no path has one.
    shlex::bytes::try_quote(&bytes).map_or_else(|_| bytes.clone(), |quoted| quoted.to_vec())
}

/// The command that removes `paths`.
#[must_use]
pub fn remove(paths: &[PathBuf]) -> String {
    let words: Vec<_> = paths.iter().map(|path| self::path(path)).collect();
    format!("rm -f {}", words.join(" "))
}

/// The command that opens `database` in SQLite's shell. For root, the command switches to the owner
/// of the directory. Running it as root would be unsafe: SQLite's shell follows links, and removes
/// any file that a forged rollback journal names.
#[must_use]
pub fn sqlite3(database: &Path) -> String {
    let command = format!("sqlite3 {}", path(database));
    let dir = open_directory(parent(database)).and_then(|dir| dir.metadata());
    match dir.map(|dir| (dir.uid(), dir.gid())) {
        Ok((user, group)) if user != 0 && nix::unistd::geteuid().is_root() => {
            format!("setpriv --reuid={user} --regid={group} --clear-groups {command}")
        }
        _ => command,
    }
}

/// `text` as one word of a command line.
#[must_use]
pub fn word(text: &str) -> String {
    // Only text with a zero byte in it cannot be quoted, and no path or statement has one.
    shlex::try_quote(text).map_or_else(|_| text.to_owned(), Into::into)
}

/// The command that repairs the node whose data is in `dir`.
pub fn repair(dir: &Path) -> String {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    format!("aspenctl repair --data-dir {}", path(&dir))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_shell_reads_back_what_was_quoted() {
        let texts = [
            "a b",
            "it's",
            "$HOME `x` \"y\" \\",
            "",
            "a;b",
            "-n x",
            "*",
            "plain/x-1.db",
        ];
        for text in texts {
            let script = format!("printf %s {}", word(text));
            let output = std::process::Command::new("sh")
                .args(["-c", &script])
                .output();
            assert_eq!(output.unwrap().stdout, text.as_bytes(), "{script}");
        }
        assert_eq!(path(Path::new("-x")), "./-x");
        assert_eq!(path(Path::new("/data/node-1/a.db")), "/data/node-1/a.db");
    }
}
