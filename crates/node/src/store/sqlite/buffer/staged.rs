//! Applies a batch to the buffer. The batch's changes are *staged* apart, and join the buffer only if the
//! whole batch succeeds. A row is looked up in the staged changes, then in the buffer, then in the database.

use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::{Changes, WriteBuffer};
use crate::store::apply::{MetadataChange, Rows, apply};
use crate::store::disk_reserve::SpaceRequest;
use crate::store::eviction::evicts;
use crate::store::sqlite::{SharedDatabase, read};
use crate::store::{Effect, StorageError};
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiry;
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_migration::sqlite::expiry::ExpiryTable;
use aspen_migration::sqlite::{self, PAGE_BYTES};

/// The [space](Changes::space) of the largest batch that is applied on the event loop: 512 short pairs, or
/// 1 MiB of values. Such a batch takes less than a millisecond.
const SMALL_SPACE: u64 = 4 << 20;

impl SharedDatabase {
    /// See [`StateMachine::buffer_at_once`](crate::store::StateMachine::buffer_at_once).
    pub(in crate::store::sqlite) fn buffer_at_once(
        &self,
        entries: &[Entry],
    ) -> Option<Vec<Effect>> {
        if space_of(entries) > SMALL_SPACE || !self.has_room_for(entries) {
            return None;
        }
        let (changes, effects) = stage(&self.buffer, NoDatabase, entries).ok()?;
        self.buffer.state.lock().add(changes);
        Some(effects)
    }

    /// See [`StateMachine::buffer_entries`](crate::store::StateMachine::buffer_entries).
    pub(in crate::store::sqlite) fn buffer_entries(
        &self,
        entries: &[Entry],
    ) -> Result<Vec<Effect>, StorageError> {
        if !self.has_room_for(entries) {
            self.flush()?;
            if !self.has_room_for(entries) {
                return self.apply_directly(entries);
            }
        }
        let (changes, effects) = self.read(|connection| {
            let database = Reader {
                connection,
                flushes: None,
            };
            read::in_read_transaction(connection, || stage(&self.buffer, database, entries))
        })?;
        self.buffer.state.lock().add(changes);
        Ok(effects)
    }

    fn has_room_for(&self, entries: &[Entry]) -> bool {
        entries.iter().all(MetadataChange::is_only_position)
            && !self.stop.load(Ordering::Relaxed)
            && self.buffer.state.lock().has_room()
    }
}

/// Each entry counts as one key at least, so that entries without keys cannot fill the memory with records.
fn space_of(entries: &[Entry]) -> u64 {
    let least = 2 * u64::from(PAGE_BYTES);
    let space = |entry| SpaceRequest::bytes_of(entry).max(least);
    entries.iter().map(space).sum()
}

fn stage<D: Database>(
    buffer: &WriteBuffer,
    database: D,
    entries: &[Entry],
) -> Result<(Changes, Vec<Effect>), D::Error> {
    let changes = Changes {
        last: entries.last().map(|last| last.log_id),
        space: space_of(entries),
        ..Changes::default()
    };
    let mut staged = Staged {
        changes,
        buffer,
        database,
    };
    let effects = apply(&mut staged, entries)?;
    Ok((staged.changes, effects))
}

/// Where the rows are that the buffer does not have.
trait Database {
    type Error;

    /// Runs `read` on a view that includes the buffer's first `flushes` flushes.
    fn read<T>(
        &mut self,
        flushes: u64,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Self::Error>;
}

/// For the event loop, which must not read the database.
struct NoDatabase;

struct NeedsDatabase;

impl Database for NoDatabase {
    type Error = NeedsDatabase;

    fn read<T>(
        &mut self,
        _: u64,
        _: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, NeedsDatabase> {
        Err(NeedsDatabase)
    }
}

/// A connection in a read transaction.
struct Reader<'a> {
    connection: &'a Connection,
    /// How many flushes the transaction sees; `None` before its first read, which fixes its view.
    flushes: Option<u64>,
}

impl Database for Reader<'_> {
    type Error = rusqlite::Error;

    fn read<T>(
        &mut self,
        flushes: u64,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        if self
            .flushes
            .replace(flushes)
            .is_some_and(|it| it != flushes)
        {
            self.connection.execute_batch("COMMIT; BEGIN")?;
        }
        read(self.connection)
    }
}

struct Staged<'a, D> {
    changes: Changes,
    buffer: &'a WriteBuffer,
    database: D,
}

impl<D: Database> Staged<'_, D> {
    /// Asks the changes, from the newest on, and reads the database if none of them has an answer.
    fn find<T>(
        &mut self,
        in_changes: impl Fn(&Changes) -> Option<T>,
        in_database: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, D::Error> {
        let state = self.buffer.state.lock();
        let mut layers = std::iter::once(&self.changes).chain(state.layers());
        if let Some(found) = layers.find_map(in_changes) {
            return Ok(found);
        }
        let flushes = state.flushes;
        drop(layers);
        drop(state);
        self.database.read(flushes, in_database)
    }

    /// Whether `key` is certain to have no record.
    fn is_new(&self, key: &str) -> bool {
        let state = self.buffer.state.lock();
        let is_filtered = state.filter.as_ref().is_some_and(|it| !it.may_contain(key));
        is_filtered && !self.changes.records.contains_key(key)
    }

    /// The newest record, unless only the database knows it.
    fn known_newest(&self) -> Option<IdempotencyRecord> {
        let staged = self.changes.newest.clone();
        staged.or_else(|| self.buffer.state.lock().newest.clone())
    }
}

impl<D: Database> Rows for Staged<'_, D> {
    type Error = D::Error;
    type Removed = ();

    fn get(&mut self, key: &str) -> Result<Option<String>, D::Error> {
        self.find(
            |changes| Some(changes.values.get(key)?.as_deref().map(str::to_owned)),
            |connection| sqlite::value_of(connection, key),
        )
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), D::Error> {
        self.changes.values.insert(key.into(), Some(value.into()));
        Ok(())
    }

    fn delete(&mut self, key: &str) -> Result<Option<()>, D::Error> {
        let exists = self.find(
            |changes| Some(changes.values.get(key)?.is_some()),
            |connection| read::exists(connection, key),
        )?;
        if !exists {
            return Ok(None);
        }
        self.changes.values.insert(key.into(), None);
        Ok(Some(()))
    }

    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, D::Error> {
        self.find(
            |changes| changes.expiry(key),
            |connection| ExpiryTable::of(connection)?.get(key),
        )
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), D::Error> {
        match expiry {
            Some(expiry) => self.changes.expiries.insert(key.to_owned(), expiry),
            None => self.changes.expiries.remove(key),
        };
        Ok(())
    }

    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, D::Error> {
        if self.is_new(key) {
            return Ok(None);
        }
        let found = self.find(
            |changes| changes.records.get(key).cloned().map(Some),
            |connection| read::record(connection, key),
        )?;
        let newest = self.known_newest();
        Ok(found.filter(|(_, found)| !newest.is_some_and(|newest| evicts(&newest, found))))
    }

    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, D::Error> {
        match self.known_newest() {
            Some(newest) => Ok(Some(newest)),
            None => self.find(|_| None, read::newest_record),
        }
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), D::Error> {
        let changes = &mut self.changes;
        changes
            .records
            .insert(key.to_owned(), (index, record.clone()));
        changes.newest = Some(record.clone());
        Ok(())
    }

    /// The flush removes the evicted records. Until then, `find_record` hides them.
    fn evict_records(&mut self, _: &IdempotencyRecord) -> Result<(), D::Error> {
        Ok(())
    }
}
