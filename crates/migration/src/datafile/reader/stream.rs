//! Sends all rows of a source to the writer of a copy.

use super::Source;
use crate::rows::control::CopyControl;
use crate::rows::read_error::SourceError;
use crate::rows::stream::{Feed, ReadSummary, RowSender, stream_rows};

/// Streams all rows of `source` into `write`, and returns a summary of what was read. `rows` is the
/// expected number of pairs. It is used only to report progress and to spread the sample.
///
/// # Errors
/// The source's error if reading failed or a stop was requested, else the error of `write`.
pub fn stream<T, E: From<SourceError> + Send>(
    source: &mut Source,
    rows: u64,
    control: &CopyControl<'_>,
    write: impl FnOnce(Feed) -> Result<T, E>,
) -> Result<(T, ReadSummary), E> {
    let scan = move |sender: &mut RowSender<'_>| {
        source.scan(&mut |key, value| sender.row(key, value))?;
        if let Some(pairs) = sender.sum().filter(|_| !control.stopped()) {
            source.require_checksum(pairs)?;
        }
        if !control.stopped() {
            source.scan_idempotency(&mut |index, key, record| {
                sender.idempotent(index, key, record)
            })?;
        }
        if control.stopped() {
            return Err(SourceError::Stopped.into());
        }
        Ok(())
    };
    stream_rows(scan, rows, control, write)
}
