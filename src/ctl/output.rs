//! What goes to standard output.
//!
//! The reader of a pipe may close it early, as `head` does. That is no error here: the command
//! finishes its work, and its exit code still tells the result. `export -` does not write through
//! this module: an incomplete export is useless, so it fails if the reader closes the pipe early.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;

use super::error::CtlError;
use crate::telemetry::visible_lines;

/// Whether the reader of standard output has gone.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

fn ignore_broken_pipe(written: io::Result<()>) -> Result<(), CtlError> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            IS_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        written => written.map_err(CtlError::Output),
    }
}

/// Fails once the reader has closed standard output. A command that only prints, such as `list`,
/// uses this error to stop early. `run` turns the error into exit code 0.
pub(super) fn require_reader() -> Result<(), CtlError> {
    match IS_CLOSED.load(Ordering::Relaxed) {
        true => Err(CtlError::Output(io::ErrorKind::BrokenPipe.into())),
        false => Ok(()),
    }
}

/// Writes a line for people. Control characters become visible: text from a node or a file must not
/// control the terminal.
pub(super) fn line(text: &str) -> Result<(), CtlError> {
    raw_line(&visible_lines(text))
}

/// Writes a line for programs, as it is.
pub(super) fn raw_line(text: &str) -> Result<(), CtlError> {
    ignore_broken_pipe(writeln!(io::stdout().lock(), "{text}"))
}

/// Writes a line to standard error. The command goes on even if that fails.
pub(super) fn stderr_line(text: &str) {
    let _ = writeln!(io::stderr(), "{}", visible_lines(text));
}

/// Names nodes for people: `node 1, node 2`.
pub(super) fn nodes(ids: &[u64]) -> String {
    let names: Vec<_> = ids.iter().map(|id| format!("node {id}")).collect();
    names.join(", ")
}

/// Writes one JSON object on a line.
pub(super) fn json(value: &impl Serialize) -> Result<(), CtlError> {
    let mut out = io::stdout().lock();
    let written = serde_json::to_writer(&mut out, value).map_err(io::Error::from);
    ignore_broken_pipe(written.and_then(|()| writeln!(out)))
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
        let cells = cells.iter().zip(widths);
        let text: Vec<_> = cells
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        text.join("  ").trim_end().to_owned()
    };
    line(&row(headings))?;
    for cells in rows {
        line(&row(cells.each_ref().map(String::as_str)))?;
    }
    Ok(())
}
