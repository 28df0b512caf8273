//! The file formats: file kinds, tables, record encodings and digests. Also the messages that nodes
//! send to each other and to clients, and the advice in them.
//!
//! Nothing here creates, renames or removes a file.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub(crate) mod checksum;
pub(crate) mod compatibility;
pub(crate) mod digest;
pub(crate) mod entry;
pub(crate) mod expiry;
pub(crate) mod idempotency;
pub(crate) mod later_legacy;
pub(crate) mod limits;
pub(crate) mod log_records;
pub(crate) mod raft_metadata;

/// Formats a UTC time as `YYYY-MM-DDTHH:MM:SS.ffffffZ`, without the zeros at the end of the
/// fraction.
#[must_use]
pub(crate) fn rfc3339(at: OffsetDateTime) -> String {
    let at = at.replace_nanosecond(at.microsecond() * 1000).unwrap_or(at);
    at.format(&Rfc3339)
        .unwrap_or_else(|_| at.unix_timestamp().to_string())
}
