//! Makes copies of the state machine, and transfers them between nodes.
//!
//! A snapshot is a copy of the state machine in a SQLite file, made when a transfer needs it. The leader
//! pushes a snapshot to a member that needs entries which the log no longer has. A member whose state
//! machine is corrupt pulls a copy from another member.
//!
//! - `outgoing`: makes the copies, for peers and for backups.
//! - `send`: the leader's side of a snapshot transfer.
//! - `receive`: the member's side, with a description of the whole transfer.
//! - `fetch`: both sides of the transfer that a corrupt member asks for.
//! - `incoming`: the file that both kinds of transfer write to.
//!
//! Invariants:
//!
//! - A node makes one copy at a time, and receives one snapshot from a leader at a time.
//! - A node that is known to be corrupt, or whose live migration is running, makes no copy for a peer or
//!   a backup.
//! - A snapshot that was not received completely and correctly is never installed.

pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod outgoing;
pub(crate) mod receive;
pub(crate) mod send;
