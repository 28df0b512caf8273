//! Removes keys whose TTL has expired.
//!
//! Every node keeps a timer for each key with a TTL. The timers run on a clock that advances only while the
//! cluster can take writes, so that an outage does not expire keys which clients could not renew. When a
//! timer is due, the leader proposes an `Expire` entry, and all members remove the key when they apply that
//! entry.
//!
//! - `clock`: the clock, and the times at which entries were committed.
//! - `timers`: the deadline of each key, and which keys are due.
//! - `expire_keys`: the task that keeps the clock running and proposes the `Expire` entries.
//!
//! Invariants:
//!
//! - A key may expire late, but never early.
//! - A key expires only through an entry in the log, so the members' data does not depend on their clocks.
//!
//! Limits:
//!
//! - The leader's timer decides. A restart of that node can delay an expiry by a 64th of the key's age or
//!   half a second, and a kill by up to 10 s more. If that node first received the key in a snapshot, as a
//!   new member does, it counts the whole TTL from then.
//! - Many keys that are due at once are removed only as fast as a batch deletes them.
//! - The first invariant assumes a correct monotonic clock. If the leader's runs fast, keys expire early by
//!   the same amount.

pub(crate) mod clock;
pub(crate) mod expire_keys;
pub(crate) mod timers;
