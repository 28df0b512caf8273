//! What the code for redb and the code for SQLite share when they read, copy and verify a state machine.
//!
//! A copy has a *source*, which is read, and a *target*, which is written. One thread scans the source and
//! computes digests of the rows as it reads them. Another thread writes the rows to the target. The
//! finished copy is then read back and compared with what was read from the source. This module defines the
//! types that pass between those steps, so that either backend can be the source or the target.
//!
//! - `kind`: tells a redb file from a SQLite file by its first bytes.
//! - `sink`: the callbacks that receive the rows of a scan.
//! - `stream`: passes rows from the reading thread to the writing thread, and computes their digests.
//! - `merge_sort`: sorts the rows of a source that is larger than memory.
//! - `order_hash`: checks that a sort has produced the order of the source's own tree or index.
//! - `metadata`: the Raft metadata and the TTLs of a source.
//! - `backup_contents`: the summary that a backup stores of its own contents.
//! - `expected`: compares a copy with what was read from its source.
//! - `control`: progress reports and the stop flag.
//! - `salvaged`: what the salvage of a corrupt file has saved and lost.
//! - `read_error`, `write_error`: why a source cannot be read, and why a copy has failed.
//! - `engine_error`: carries an error of SQLite or redb inside those two errors.
//!
//! Two kinds of checksum cover rows. A *digest* (`RowsDigest`) hashes rows in key order. A *row sum*
//! (`RowSum`) adds one hash for each row, so it does not depend on their order. The *row checksum* that a
//! state machine stores is the row sum of its rows.
//!
//! Invariant: nothing here depends on the modules `sqlite` and `redb`, or on their libraries.

pub mod backup_contents;
pub mod control;
pub(crate) mod engine_error;
pub mod expected;
pub mod kind;
pub(crate) mod merge_sort;
pub mod metadata;
pub(crate) mod order_hash;
pub mod read_error;
pub mod salvaged;
pub mod sink;
pub mod stream;
pub mod write_error;
