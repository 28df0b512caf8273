//! What goes to standard output.

use std::io::{self, Write as _};

use serde::Serialize;

use super::error::CtlError;
use crate::telemetry::visible_lines;

/// Writes a line for people. Control characters become visible: text from a node or a file must not
/// control the terminal.
pub(super) fn line(text: &str) -> Result<(), CtlError> {
    raw_line(&visible_lines(text))
}

/// Writes a line for programs, as it is.
pub(super) fn raw_line(text: &str) -> Result<(), CtlError> {
    writeln!(io::stdout().lock(), "{text}").map_err(CtlError::Output)
}

/// Writes a line to standard error. The command goes on even if that fails.
pub(super) fn stderr_line(text: &str) {
    let _ = writeln!(io::stderr(), "{}", visible_lines(text));
}

/// Writes one JSON object on a line.
pub(super) fn json(value: &impl Serialize) -> Result<(), CtlError> {
    let mut out = io::stdout().lock();
    let written = serde_json::to_writer(&mut out, value).map_err(io::Error::from);
    written
        .and_then(|()| writeln!(out))
        .map_err(CtlError::Output)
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
