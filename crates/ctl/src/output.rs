//! What goes to standard output.
//!
//! A failed write does not stop a command: it finishes its work, and [`finish`] reports the failure.
//! The reader of a pipe may close it early, as `head` does. That is no error here: the exit code
//! still tells the result. `export -` and `backup -` do not write their data through this module:
//! it is useless if it is incomplete, so they fail if the reader closes the pipe early.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use serde::Serialize;

use super::error::CtlError;
use aspen_base::telemetry::{visible_json, visible_lines};

/// The longest line that a terminal passes on.
const MAX_ANSWER_BYTES: u64 = 4096;

/// Why standard output cannot be written. Nothing is written after that, so no output has a gap.
static FAILURE: Mutex<Option<io::Error>> = Mutex::new(None);
/// Whether standard output carries the command's data.
static IS_RESERVED: AtomicBool = AtomicBool::new(false);
/// Whether `--via` reads standard output.
static IS_REPORT: AtomicBool = AtomicBool::new(false);

/// What precedes the version and the JSON of a report, so that `--via` finds it among the output of a
/// login script.
pub(super) const REPORT_MARK: &str = "aspenctl-report ";

/// What precedes a line of progress on standard error, so that `--via` tells it from an error.
pub(super) const PROGRESS_MARK: &str = "aspenctl-progress ";

/// From now on, JSON is printed as a report for `--via`.
pub(super) fn begin_report() {
    IS_REPORT.store(true, Ordering::Relaxed);
}

/// Whether another `aspenctl` runs this one through `--via`.
pub(super) fn is_report() -> bool {
    IS_REPORT.load(Ordering::Relaxed)
}

/// From now on, results go to standard error.
pub(super) fn reserve_for_data() {
    IS_RESERVED.store(true, Ordering::Relaxed);
}

/// Writes `text` as it is.
pub(super) fn raw(text: &str) {
    let write = |out: &mut dyn Write| out.write_all(text.as_bytes()).and_then(|()| out.flush());
    let mut failure = FAILURE.lock();
    if IS_RESERVED.load(Ordering::Relaxed) {
        let _ = write(&mut io::stderr());
    } else if failure.is_none() {
        *failure = write(&mut io::stdout()).err();
    }
}

/// Fails once standard output cannot be written. A command that only prints, such as `list`, uses
/// this error to stop early. If the reader has gone, `run` turns the error into exit code 0.
pub(super) fn require_reader() -> Result<(), CtlError> {
    let failure = FAILURE.lock().take();
    failure.map_or(Ok(()), |error| Err(CtlError::Output(error)))
}

/// Fails if the report of a command that has done its work is lost.
pub(super) fn finish() -> Result<(), CtlError> {
    match FAILURE.lock().take() {
        Some(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(CtlError::Report(error)),
        _ => Ok(()),
    }
}

/// Writes a line for people. Control characters become visible: text from a node or a file must not
/// control the terminal.
pub(super) fn line(text: &str) -> Result<(), CtlError> {
    raw_line(&visible_lines(text))
}

/// Writes a line for programs, as it is.
pub(super) fn raw_line(text: &str) -> Result<(), CtlError> {
    raw(&format!("{text}\n"));
    Ok(())
}

/// Writes a line to standard error. The command goes on even if that fails.
pub(super) fn stderr_line(text: &str) {
    let _ = writeln!(io::stderr(), "{}", visible_lines(text));
}

/// Says what the command is doing or waiting for. `--via` passes it on at once.
pub(super) fn progress(text: &str) {
    let mark = if is_report() { PROGRESS_MARK } else { "" };
    stderr_line(&format!("{mark}{text}"));
}

/// Names nodes for people: `node 1, node 2`.
pub(super) fn nodes(ids: &[u64]) -> String {
    let names: Vec<_> = ids.iter().map(|id| format!("node {id}")).collect();
    names.join(", ")
}

/// `1 key`, or `2 keys`.
pub(super) fn keys(count: impl ToString) -> String {
    match count.to_string().as_str() {
        "1" => "1 key".to_owned(),
        count => format!("{count} keys"),
    }
}

/// Writes one JSON object on a line of an export.
pub(super) fn write_json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    out.write_all(visible_json(serde_json::to_string(value)?).as_bytes())?;
    out.write_all(b"\n")
}

/// Writes one JSON object on a line.
pub(super) fn json(value: &impl Serialize) -> Result<(), CtlError> {
    let text = serde_json::to_string(value).map_err(|error| CtlError::Output(error.into()))?;
    let text = visible_json(text);
    if is_report() {
        return raw_line(&format!(
            "\n{REPORT_MARK}{} {text}",
            env!("CARGO_PKG_VERSION")
        ));
    }
    raw_line(&text)
}

/// Writes rows under their headings, each column as wide as its widest cell.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: &[[String; N]],
) -> Result<(), CtlError> {
    let mut widths = headings.map(str::len);
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let row = |cells: [&str; N]| {
        // The formatter's own padding panics on a width beyond 65,535.
        let cells = cells.iter().zip(widths);
        let text: Vec<_> = cells
            .map(|(cell, width)| (*cell).to_owned() + &" ".repeat(width - cell.chars().count()))
            .collect();
        text.join("  ").trim_end().to_owned()
    };
    line(&row(headings))?;
    for cells in rows {
        line(&row(cells.each_ref().map(String::as_str)))?;
    }
    Ok(())
}

/// Asks the operator on the terminal. Returns `true` for yes; `false` also if there is no terminal.
pub(super) fn ask_yes_or_no(question: &str) -> Result<bool, CtlError> {
    stderr_line(question);
    if !io::stdin().is_terminal() || write!(io::stderr(), "Go on? [y/N] ").is_err() {
        return Ok(false);
    }
    let mut response = String::new();
    let read = io::stdin()
        .lock()
        .take(MAX_ANSWER_BYTES)
        .read_line(&mut response);
    read.map_err(CtlError::file("read", Path::new("standard input")))?;
    Ok(matches!(response.trim(), "y" | "Y" | "yes"))
}

/// Whether the reader of standard output has gone, as `head -1` does. Writes nothing.
pub(super) fn is_closed() -> bool {
    let stdout = io::stdout();
    let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO) == Ok(1)
}
