//! The callbacks that receive the rows of a scan, and how they end it.

/// Receives rows in key order; an error ends the scan.
pub(crate) type RowSink<'a> = &'a mut dyn FnMut(&str, &str) -> Result<(), StopScan>;

/// Receives the entries of a log by their index, in ascending order; an error ends the scan.
pub(crate) type EntrySink<'a> = &'a mut dyn FnMut(u64, &[u8]) -> Result<(), StopScan>;

/// Receives idempotent writes in the order of the Raft log: the index of the entry, the client's
/// key, the record; an error ends the scan.
pub(crate) type IdempotentSink<'a> = &'a mut dyn FnMut(u64, &str, &[u8]) -> Result<(), StopScan>;

/// Returned by a sink to end the scan.
#[derive(Debug)]
pub struct StopScan;

impl StopScan {
    /// The result for a sink to return: the scan continues unless `is_done`.
    pub fn when(is_done: bool) -> Result<(), Self> {
        if is_done { Err(Self) } else { Ok(()) }
    }
}
