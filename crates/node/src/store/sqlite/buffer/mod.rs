//! The write buffer: entries are applied to memory, and a *flush* later writes their changes to the
//! database, in one transaction and in key order. So a client does not wait for SQLite, and many writes
//! share each page that they change.
//!
//! - `changes`: what a run of entries has changed.
//! - `staged`: applies a batch to the buffer.
//! - `flush`: writes the buffer to the database.
//! - `record_filter`: tells without the database that an idempotency key is new.
//!
//! Invariants:
//!
//! - The buffer holds exactly the changes of the entries after the database's last applied entry. A failed
//!   flush removes nothing. After a kill, the Raft log still has these entries, because it is purged only
//!   up to what the database holds.
//! - Changes leave the buffer only after their commit. So a read that copies the changes it needs, and
//!   then opens a transaction, misses none.
//! - The buffer changes no metadata but the last applied entry. Other entries go to the database directly.
//! - `state` is locked only for work in memory, because the event loop takes that lock.

mod changes;
mod flush;
mod record_filter;
mod staged;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::{FairMutex, Mutex};

pub(super) use self::changes::Changes;
use self::record_filter::RecordFilter;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata::LogId;

/// Applying waits for a flush once the changes since the last one take this much
/// [space](Changes::space): 4,096 short pairs, or 8 MiB of values. A flush writes that in about 50 ms.
const MAX_SPACE: u64 = 32 << 20;

#[derive(Default)]
pub(super) struct WriteBuffer {
    /// Held during a flush, and while the database's rows change in any other way. It is taken before
    /// all other locks of the backend.
    turn: FairMutex<()>,
    state: Mutex<BufferState>,
}

#[derive(Default)]
struct BufferState {
    /// The changes since the last flush began.
    active: Changes,
    /// The changes that a flush is writing, or has failed to write. They precede `active`.
    flushing: Option<Arc<Changes>>,
    /// How often changes have left the buffer.
    flushes: u64,
    /// Whether the last flush has failed. Then no entry is buffered until one succeeds.
    has_failed: bool,
    /// The newest record of an idempotent write, whether flushed or not; `None` if it is not known.
    newest: Option<IdempotencyRecord>,
    /// `None` until idempotent writes have been flushed, so that a node without them does not pay for it.
    filter: Option<RecordFilter>,
}

impl BufferState {
    /// The newer changes come first.
    fn layers(&self) -> impl Iterator<Item = &Changes> {
        std::iter::once(&self.active).chain(self.flushing.as_deref())
    }

    fn has_room(&self) -> bool {
        !self.has_failed && self.active.space < MAX_SPACE
    }

    fn add(&mut self, changes: Changes) {
        if let Some(filter) = &mut self.filter {
            changes.records.keys().for_each(|key| filter.insert(key));
        }
        if changes.newest.is_some() {
            self.newest.clone_from(&changes.newest);
        }
        self.active.extend(changes);
    }

    fn begin_flush(&mut self) {
        if self.active.last.is_some() {
            self.flushing = Some(Arc::new(std::mem::take(&mut self.active)));
        }
    }

    fn end_flush(&mut self) {
        self.flushing = None;
        self.flushes += 1;
    }
}

impl WriteBuffer {
    /// The last buffered entry; `None` if the buffer is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.state.lock().layers().find_map(|changes| changes.last)
    }

    /// The most disk space that flushing the buffer can take.
    pub(super) fn space(&self) -> u64 {
        let state = self.state.lock();
        state.layers().map(|changes| changes.space).sum()
    }

    /// Copies the part of the buffer that `select` picks from each layer.
    pub(super) fn copy(&self, select: impl Fn(&Changes) -> Changes) -> Changes {
        let state = self.state.lock();
        let active = select(&state.active);
        let Some(flushing) = state.flushing.clone() else {
            return active;
        };
        drop(state);
        let mut all = select(&flushing);
        all.extend(active);
        all
    }
}
