//! The data that Aspen stores and replicates, independent of any backend: log entries, metadata
//! records, and the hashes that verify rows.
//!
//! A write becomes an entry of the Raft log. Applying the entry changes the rows of the state machine:
//! its *pairs* (the clients' keys and values), their TTLs, the records of idempotent writes, and a few
//! metadata records. This module defines these types and their encodings, which redb, SQLite and the
//! peer protocol share.
//!
//! - [`entry`]: log entries, the changes that they carry, and the outcomes of applying them.
//! - [`limits`]: the limits that a write must meet before it enters the log.
//! - [`raft_metadata`]: log IDs, memberships, the state machine's metadata records, and the bincode
//!   encoding.
//! - [`log_records`]: Aspen's own records in the metadata table of the Raft log.
//! - [`expiry`], [`idempotency`]: what is stored for a key with a TTL, and for an idempotent write.
//! - [`checksum`]: the *row checksum*, a sum over rows in any order, which each transaction updates.
//! - [`digest`]: the *digest*, a hash of rows in key order, which compares a copy with its source.
//! - [`compatibility`]: protocol versions and feature levels.
//! - [`later_legacy`]: recognises files of legacy versions that Aspen does not support.
//!
//! Invariants: nothing here opens a file or a connection. Existing files must stay readable, so the key
//! of a record never changes, and variants of an encoded enum are only added at the end.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub mod checksum;
pub mod compatibility;
pub mod digest;
pub mod entry;
pub mod expiry;
pub mod idempotency;
pub mod later_legacy;
pub mod limits;
pub mod log_records;
pub mod raft_metadata;

/// Formats a UTC time as `YYYY-MM-DDTHH:MM:SS.ffffffZ`, without the zeros at the end of the
/// fraction.
#[must_use]
pub fn rfc3339(at: OffsetDateTime) -> String {
    let at = at.replace_nanosecond(at.microsecond() * 1000).unwrap_or(at);
    at.format(&Rfc3339)
        .unwrap_or_else(|_| at.unix_timestamp().to_string())
}
