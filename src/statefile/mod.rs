//! A state machine as a file that nobody has open to serve, whichever engine it is for. A legacy
//! Raft log, too.
//!
//! - [`reader`]: reads redb (format 2 and 3) and SQLite, and changes nothing. redb reads through an
//!   [`overlay`], which keeps in memory what redb writes.
//! - [`copy_rows`]: hands all rows of a reader to a writer, and computes their digests on the way.
//! - [`writer`]: makes files of either engine, and verifies them against what was read.
//! - [`copy_control`]: who is told how far that is, and who may stop it.
//!
//! A migration and the snapshots of a running node are made with the same code. So every copy is
//! verified in one way. When a file is copied, and what it then replaces, is for them to decide.

pub mod copy_control;
pub mod copy_rows;
pub mod overlay;
pub mod reader;
pub mod writer;
