//! Writes the buffer to the database, and keeps the buffer right when the database changes in another way.

use std::path::Path;
use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::record_filter::RecordFilter;
use super::{BufferState, Changes};
use crate::store::apply::MetadataChange;
use crate::store::sqlite::SharedDatabase;
use crate::store::sqlite::statements::Statements;
use crate::store::sqlite::write::apply_rows;
use crate::store::{Applied, Effect, StorageError, running_checksum};
use aspen_base::fs::durable;
use aspen_base::model::entry::{Change, Entry, Payload};
use aspen_base::model::raft_metadata::{self, LAST_APPLIED};
use aspen_base::os::blocking_pool::assert_may_wait;

impl SharedDatabase {
    /// Writes the entries that were buffered before the call. Applying continues meanwhile.
    pub(in crate::store::sqlite) fn flush(&self) -> Result<(), StorageError> {
        if self.buffer.last().is_none() {
            return Ok(());
        }
        assert_may_wait();
        let _turn = self.buffer.turn.lock();
        self.flush_in_turn()
    }

    fn flush_in_turn(&self) -> Result<(), StorageError> {
        // What a failed flush has left comes first.
        let flushed = self.write_flushing().and_then(|()| {
            self.buffer.state.lock().begin_flush();
            self.write_flushing()
        });
        self.buffer.state.lock().has_failed = flushed.is_err();
        flushed
    }

    fn write_flushing(&self) -> Result<(), StorageError> {
        let Some(changes) = self.buffer.state.lock().flushing.clone() else {
            return Ok(());
        };
        durable::test_pause_point("flush", &self.path);
        self.write_changes(&changes)?;
        durable::test_pause_point("flushed", &self.path);
        self.buffer.state.lock().end_flush();
        let needs_filter = changes.newest.is_some() && self.buffer.state.lock().filter.is_none();
        if needs_filter && !self.stop.load(Ordering::Relaxed) {
            self.build_filter();
        }
        Ok(())
    }

    pub(super) fn write_changes(&self, changes: &Changes) -> Result<(), StorageError> {
        let position = raft_metadata::encode_last_applied(changes.last)?;
        let records = [(LAST_APPLIED, position)];
        let write = |connection: &Connection| {
            let rows = &mut Statements::prepare(connection)?;
            running_checksum::commit_with(rows, changes.last, &records, |rows| {
                changes.write_to(rows)?;
                durable::test_pause_point("commit flush", &self.path);
                Ok(())
            })
        };
        self.write(write, |applied| applied.last_applied = changes.last)
    }

    /// If the records cannot be read, each write goes on looking its key up, and reports the cause.
    fn build_filter(&self) {
        if let Ok(mut filter) = self.pool.read(RecordFilter::read) {
            let mut state = self.buffer.state.lock();
            let buffered = state.active.records.keys();
            buffered.for_each(|key| filter.insert(key));
            state.filter = Some(filter);
        }
    }

    /// Flushes, and then applies `entries` to the database itself.
    pub(in crate::store::sqlite) fn apply_directly(
        &self,
        entries: &[Entry],
    ) -> Result<Vec<Effect>, StorageError> {
        let _turn = self.buffer.turn.lock();
        self.flush_in_turn()?;
        let Some(metadata_change) = MetadataChange::of(entries, &self.applied.read()) else {
            return Ok(Vec::new());
        };
        let records = metadata_change.records()?;
        let effects = self.write(
            |connection| apply_rows(connection, entries, &records),
            |applied| metadata_change.update(applied),
        )?;
        let is_idempotent =
            |it: &Entry| matches!(it.payload, Payload::Normal(Change::Idempotent(_)));
        if entries.iter().any(is_idempotent) {
            // What the buffer knows of the records is outdated.
            *self.buffer.state.lock() = BufferState::default();
        }
        Ok(effects)
    }

    /// Replaces the database with the verified copy at `from`, and the buffered changes with nothing. They
    /// are not flushed, because the copy may be the remedy for a database that takes no write.
    pub(in crate::store::sqlite) fn install_and_discard_buffer(
        &self,
        from: &Path,
    ) -> Result<Applied, StorageError> {
        let _turn = self.buffer.turn.lock();
        let before = self.applied.read().last_applied;
        let installed = self.install(from);
        // An installation can fail after it has replaced the file.
        if installed.is_ok() || self.applied.read().last_applied != before {
            *self.buffer.state.lock() = BufferState::default();
        }
        installed
    }
}
