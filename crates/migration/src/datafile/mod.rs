//! Reads a state machine or a Raft log as a file, whichever backend wrote it.
//!
//! The modules `redb` and `sqlite` each know one file format. This module puts one interface in front
//! of both, [`reader::Source`], so that migrations, backups, snapshots and repairs need not know the
//! format of the file that they read.
//!
//! - [`reader`]: identifies, locks, checks, reads and salvages a source file.
//! - [`writer`]: builds a state machine for the legacy release, in either backend. For all other
//!   copies, callers use `redb::build` or `sqlite::build` directly.
//!
//! The caller, not this module, decides when a file is copied, how thoroughly the source and the copy
//! are verified, and what the copy replaces.

pub mod reader;
pub(crate) mod writer;

#[cfg(feature = "fuzzing")]
pub use self::reader::salvage::fuzz_salvage;
