//! Reads and writes files that no node has open for serving: a state machine of any backend, or a
//! Raft log. As an exception, a running node computes the digest of its SQLite database with the
//! SQLite reader of this module.
//!
//! - [`reader`]: reads redb (format 2 and 3) and SQLite, and changes nothing. A redb file is read
//!   through a [`read_only_overlay`], which keeps in memory what redb's own check writes.
//! - [`copy_rows`]: hands all rows of a reader to a writer, and computes their digests on the way.
//! - [`writer`]: makes files of either backend, and verifies them against what was read.
//! - `pair_spool`: holds the pairs of an export until all are of one moment.
//! - [`progress_and_cancel`]: progress reporting and cancellation for a copy.
//!
//! Migrations and the snapshots of a running node use the same code, so every copy is verified in
//! the same way. The caller, not this module, decides when a file is copied, and what the copy
//! replaces.

pub(crate) mod reader;
pub(crate) mod writer;

#[cfg(feature = "fuzzing")]
pub use self::reader::salvage::fuzz_salvage;
