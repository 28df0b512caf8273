//! The data directory: the names of its files, its lock, and every operation that changes it.
//!
//! - `names`, `lock`: what its files are called, and the lock that one process holds.
//! - `durable`: creates, renames and removes files. It accesses them through `directory_handle`;
//!   SQLite accesses them through `sqlite_vfs`.
//! - `temporary_file`: a file that gets its name only when it is complete.
//! - `open_elsewhere`: whether another program has a file open.
//! - `page_cache`: what the kernel has cached of a file, and whether the disk still holds that.
//! - `same_file`: whether a file is still the one that was examined.
//! - `attributes_and_quota`: what keeps a file from being changed, apart from its permissions.
//! - `privacy`: closes the files of other programs to other users.
//! - `reserve`: the space that a node keeps free.
//! - `shell_quote`: paths, quoted for the commands that messages print.

pub(crate) mod attributes_and_quota;
pub(crate) mod directory_handle;
pub(crate) mod durable;
pub(crate) mod enospc_retry;
pub(crate) mod lock;
pub(crate) mod names;
pub(crate) mod open_elsewhere;
pub(crate) mod page_cache;
pub(crate) mod privacy;
pub(crate) mod reserve;
pub(crate) mod same_file;
pub(crate) mod shell_quote;
pub(crate) mod temporary_file;

/// What optional files, such as those of a sort, leave free of a volume. The reserve of a node
/// derives from it (`store::disk_reserve`).
pub(crate) const RESERVE_BYTES: u64 = 64 << 20;
/// With this much more than a migration asks for, a node takes writes, on a volume of any size.
pub(crate) const ROOM_FOR_WRITES_BYTES: u64 = 100 << 20;
