//! The optional log file, which gets the log in addition to the main output. Lines are appended,
//! the file is reopened after rotation, and it never blocks the node.
//!
//! A line that cannot be written is lost, and counted: a full disk must stop neither the node nor
//! its main output. When writing works again, the file says how many lines it lacks. Until the file
//! has been opened once, lines are dropped and not counted.

use super::{counters, events, text};
use crate::fs::{durable, privacy};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tracing::Level;

/// Readable by the group, so that log collectors need not be root.
const MODE: u32 = 0o640;

/// A stream that stands in for the file. It cannot be opened by its path if it is a socket, or
/// another user's pipe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StandardStream {
    Output,
    Error,
}

impl StandardStream {
    pub(super) fn named(path: &Path) -> Option<Self> {
        match path.to_str()? {
            "-" | "/dev/stdout" | "/dev/fd/1" | "/proc/self/fd/1" => Some(Self::Output),
            "/dev/stderr" | "/dev/fd/2" | "/proc/self/fd/2" => Some(Self::Error),
            _ => None,
        }
    }
}

/// A file to which lines are appended.
#[derive(Debug)]
pub(super) struct TextLogFile {
    path: PathBuf,
    state: Mutex<LogFileState>,
}

#[derive(Debug, Default)]
struct LogFileState {
    /// `None` until the file has been opened once.
    file: Option<File>,
    /// Lines that were lost since the last successful write.
    lost: u64,
    /// Whether the file ends in the middle of a line.
    torn: bool,
}

impl TextLogFile {
    /// Only stores the path; [`reopen`](Self::reopen) opens the file.
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            state: Mutex::default(),
        }
    }

    /// The configured path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the file by name, at the start and after rotation. If that fails, the previous file
    /// stays in use. A new file gets [`MODE`] regardless of the umask; an existing file is closed
    /// to other users, because messages can name keys.
    pub(super) fn reopen(&self) -> io::Result<()> {
        let file = match StandardStream::named(&self.path) {
            Some(StandardStream::Output) => io::stdout().as_fd().try_clone_to_owned()?.into(),
            Some(StandardStream::Error) => io::stderr().as_fd().try_clone_to_owned()?.into(),
            None => {
                let file = durable::open_text_log(&self.path, MODE)?;
                // A file of another user is still good for logging.
                let _ = privacy::close_open_file(&file);
                file
            }
        };
        let mut state = self.state.lock();
        // Without a rotation, this is the same file, and its last line is still incomplete.
        let is_same = |old: &File| inode(old).is_some_and(|old| inode(&file) == Some(old));
        state.torn = state.torn && state.file.as_ref().is_some_and(is_same);
        state.file = Some(file);
        Ok(())
    }

    /// Whether the path leads to another file than the one that is open.
    fn is_replaced(&self) -> bool {
        let open = self.state.lock().file.as_ref().and_then(inode);
        let Ok(named) = durable::metadata(&self.path) else {
            return false;
        };
        named.is_file() && open.is_some_and(|open| open != (named.dev(), named.ino()))
    }

    /// Appends one line. Of consecutive failures, only the first returns an error.
    fn append(&self, line: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let LogFileState { file, lost, torn } = &mut *state;
        let Some(file) = file else { return Ok(()) };
        let mut buffer = Vec::new();
        if *torn {
            buffer.push(b'\n');
        }
        if *lost > 0 {
            let note = format!("{lost} lines before this one could not be written to this file");
            let note = text::line(Level::WARN, "aspen::telemetry", &note);
            buffer.extend_from_slice(note.as_bytes());
        }
        buffer.extend_from_slice(line);
        let (written, result) = write_all(file, &buffer);
        if let Some(last) = written.checked_sub(1) {
            *torn = buffer[last] != b'\n';
        }
        let is_first_failure = *lost == 0;
        if result.is_err() {
            counters::LOG_LINES_LOST.inc();
        }
        *lost = if result.is_ok() { 0 } else { *lost + 1 };
        if is_first_failure { result } else { Ok(()) }
    }

    /// Appends one line, or logs a warning if that fails.
    pub(super) fn write(&self, line: &[u8]) {
        // The operator's own rule for logrotate may send no signal.
        if self.is_replaced() {
            let _ = self.reopen();
        }
        if let Err(error) = self.append(line) {
            // This warning is also written to this file, and is lost too. That causes no further
            // warning, because only the first failure returns an error.
            tracing::warn!(
                target: "aspen::telemetry",
                MESSAGE_ID = events::LOG_FILE_UNAVAILABLE,
                ASPEN_LOG_FILE = %self.path.display(),
                "Cannot write to the log file {}: {error}; lines are missing from it until the problem is fixed",
                self.path.display(),
            );
        }
    }
}

/// The device and inode of `file`.
fn inode(file: &File) -> Option<(u64, u64)> {
    let metadata = file.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Writes as many bytes as possible. Returns their number, and the error that stopped the write.
fn write_all(file: &mut File, bytes: &[u8]) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < bytes.len() {
        match file.write(&bytes[written..]) {
            Ok(0) => return (written, Err(ErrorKind::WriteZero.into())),
            Ok(n) => written += n,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error)),
        }
    }
    (written, Ok(()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    fn log_in(dir: &tempfile::TempDir) -> TextLogFile {
        TextLogFile::new(&dir.path().join("node.log"))
    }

    #[test]
    fn a_new_file_is_created_readable_by_owner_and_group_only() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        log.reopen().unwrap();
        let mode = fs::metadata(log.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, MODE);
    }

    #[test]
    fn an_existing_file_is_appended_to_and_closed_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        fs::write(log.path(), "before\n").unwrap();
        fs::set_permissions(log.path(), Permissions::from_mode(0o604)).unwrap();
        log.reopen().unwrap();
        log.write(b"after\n");
        assert_eq!(fs::read_to_string(log.path()).unwrap(), "before\nafter\n");
        let mode = fs::metadata(log.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o600);
    }

    #[test]
    fn after_rotation_lines_go_to_the_old_file_until_it_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        let rotated = dir.path().join("node.log.1");
        log.reopen().unwrap();
        log.write(b"one\n");
        fs::rename(log.path(), &rotated).unwrap();
        log.write(b"two\n");
        log.reopen().unwrap();
        log.write(b"three\n");
        assert_eq!(fs::read_to_string(&rotated).unwrap(), "one\ntwo\n");
        assert_eq!(fs::read_to_string(log.path()).unwrap(), "three\n");
    }

    #[test]
    fn a_new_file_in_the_place_of_the_log_is_used_without_a_signal() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        log.reopen().unwrap();
        fs::rename(log.path(), dir.path().join("node.log.1")).unwrap();
        fs::write(log.path(), "").unwrap();
        log.write(b"line\n");
        assert_eq!(fs::read_to_string(log.path()).unwrap(), "line\n");
    }

    #[test]
    fn a_failed_reopen_keeps_the_file_that_was_open() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("log");
        let moved = dir.path().join("moved");
        fs::create_dir(&inner).unwrap();
        let log = TextLogFile::new(&inner.join("node.log"));
        log.reopen().unwrap();
        fs::rename(&inner, &moved).unwrap();
        assert_eq!(log.reopen().unwrap_err().kind(), ErrorKind::NotFound);
        log.write(b"still here\n");
        let text = fs::read_to_string(moved.join("node.log")).unwrap();
        assert_eq!(text, "still here\n");
    }

    #[test]
    fn a_file_that_was_never_opened_swallows_lines() {
        let log = TextLogFile::new(Path::new("/nonexistent/aspen/node.log"));
        assert_eq!(log.reopen().unwrap_err().kind(), ErrorKind::NotFound);
        log.append(b"line\n").unwrap();
    }

    #[test]
    fn a_full_disk_loses_lines_reports_the_first_and_counts_them_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("node.log");
        std::os::unix::fs::symlink("/dev/full", &link).unwrap();
        let log = TextLogFile::new(&link);
        log.reopen().unwrap();
        let error = log.append(b"one\n").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        log.append(b"two\n").unwrap();

        fs::remove_file(&link).unwrap();
        log.reopen().unwrap();
        log.append(b"three\n").unwrap();
        log.append(b"four\n").unwrap();
        let text = fs::read_to_string(&link).unwrap();
        let (note, rest) = text.split_once('\n').unwrap();
        assert!(
            note.ends_with("Z  WARN aspen::telemetry: 2 lines before this one could not be written to this file"),
            "{note}"
        );
        assert_eq!(rest, "three\nfour\n");
    }

    #[test]
    fn a_line_that_was_cut_short_does_not_run_into_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        let rotated = dir.path().join("node.log.1");
        fs::write(log.path(), "whole\ncut sho").unwrap();
        log.reopen().unwrap();
        {
            let mut state = log.state.lock();
            (state.lost, state.torn) = (1, true);
        }
        log.append(b"next\n").unwrap();
        fs::rename(log.path(), &rotated).unwrap();
        let text = fs::read_to_string(&rotated).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[..2], ["whole", "cut sho"]);
        assert!(lines[2].ends_with("1 lines before this one could not be written to this file"));
        assert_eq!(lines[3..], ["next"]);
    }

    #[test]
    fn after_a_reopen_an_incomplete_line_is_ended_only_in_the_same_file() {
        for (is_rotated, expected) in [(false, "cut sho\nnext\n"), (true, "next\n")] {
            let dir = tempfile::tempdir().unwrap();
            let log = log_in(&dir);
            fs::write(log.path(), "cut sho").unwrap();
            log.reopen().unwrap();
            log.state.lock().torn = true;
            if is_rotated {
                fs::rename(log.path(), dir.path().join("node.log.1")).unwrap();
            }
            log.reopen().unwrap();
            log.append(b"next\n").unwrap();
            assert_eq!(fs::read_to_string(log.path()).unwrap(), expected);
        }
    }

    #[test]
    fn a_fifo_that_nobody_reads_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(&dir);
        nix::unistd::mkfifo(log.path(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let error = log.reopen().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(nix::libc::ENXIO));
    }
}
