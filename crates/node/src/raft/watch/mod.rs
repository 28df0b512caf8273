//! The recent changes of keys, from which any member serves watches.
//!
//! When a member has applied an entry, it derives the changes of keys from the entry and its effect, and
//! appends them to one history in memory. A watcher is only a position in that history. The history has a
//! fixed size, so a watcher that falls too far behind gets an error and must read its keys again. After a
//! restart, older changes are read back from the Raft log when a watcher asks for them.
//!
//! - `changes`: derives the changes of keys from an applied entry.
//! - `history`: the history, the watchers' positions in it, and its backfill from the log.
//! - `effect_log`: the effects of the latest entries, which the backfill needs in addition to the log.
//! - `lock_queues`: wakes one waiter of a lock at each release.
//!
//! Invariant: a watcher gets each change of its keys once and in log order, or else an error. The changes
//! of one entry arrive in the same batch.

pub(crate) mod changes;
pub(crate) mod effect_log;
pub(crate) mod history;
pub(crate) mod lock_queues;
