//! The data directory: the names of its files, its lock, and every operation that changes it.
//!
//! A power cut can interrupt any operation, and another program can rename or replace a file at any moment.
//! The other modules leave both problems to this one. It reaches each file through an open handle of the
//! file's directory, and each function of `durable` says when its result survives a power cut.
//!
//! - `names`: what the files in the data directory are called.
//! - `lock`: the lock that admits one process at a time to the data directory.
//! - `durable`: creates, copies, renames, syncs and removes files.
//! - `directory_handle`: the open directory handles through which `durable` and `sqlite::vfs` reach files.
//! - `temporary_file`: a file that gets its final name only when it is complete.
//! - `same_file`: renames or replaces a file only if it is still the file that was examined.
//! - `open_elsewhere`: whether another program has a file open.
//! - `page_cache`: what the kernel has cached of a file, and whether the disk holds the same bytes.
//! - `attributes_and_quota`: what keeps a file from being changed, apart from its permissions.
//! - `privacy`: takes away other users' access to files that Aspen has not made itself.
//! - `reserve`: estimates the space that a node keeps free.
//! - `enospc_retry`: repeats an operation that failed because the disk is full.
//! - `shell_quote`: quotes paths for the commands that messages print.
//!
//! Invariants:
//!
//! - A data file is a regular file. A symbolic link in its place is refused, not followed.
//! - A data file that root creates belongs to the owner of the directory, if root may change owners.
//!
//! NFS and FUSE file systems can lack features that this module relies on:
//!
//! - If mounts do not share locks, as on NFS with `nolock`, a second node can start. The first exits within a
//!   second, but both may have written. If both have the same PID, as in two containers, neither exits.
//! - Without `RENAME_NOREPLACE` or an exchange of two names, a name is checked just before the rename. A file
//!   that another program puts there in between is replaced, and a database that gets page checksums leaves
//!   no backup.
//! - Without file leases, a compaction misses a program that has opened the database but not read it yet, if
//!   the node cannot see that process.

pub mod attributes_and_quota;
pub mod directory_handle;
pub mod durable;
pub mod enospc_retry;
pub mod lock;
pub mod names;
pub mod open_elsewhere;
pub mod page_cache;
pub mod privacy;
pub mod reserve;
pub mod same_file;
pub mod shell_quote;
pub mod temporary_file;

/// The space that optional files, such as the file of a sort, must leave free on a volume. The reserve of a
/// node is derived from this figure (`store::disk_reserve`).
pub const RESERVE_BYTES: u64 = 64 << 20;
/// If this much space is free in addition to what a migration asks for, the node accepts writes after the
/// migration, on a volume of any size.
pub const ROOM_FOR_WRITES_BYTES: u64 = 100 << 20;
