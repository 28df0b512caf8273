//! One test suite for all three backends.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod apply_and_read;
mod checksum;
mod digest;
mod faults;
mod idempotency;
mod live;
pub(super) mod model;
mod page_checksums;
mod rollback_journals;
mod salvage;
mod snapshots;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tempfile::TempDir;

use super::backend::StorageBackend;
use super::memory::Memory;
use super::redb::RedbBackend;
use super::sqlite::SqliteBackend;
use super::{Range, Scrub, StateDigests, StateMachine, StorageError};
use aspen_base::fs::durable;
use aspen_base::model::entry::{Entry, Idempotent, Outcome, Payload, Plain, Request};
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::redb::build::v3;
use aspen_migration::sqlite::build;

/// A backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    Sqlite,
    Redb,
    Memory,
}

pub(super) const BACKENDS: [Backend; 3] = [Backend::Sqlite, Backend::Redb, Backend::Memory];
pub(super) const ON_DISK: [Backend; 2] = [Backend::Sqlite, Backend::Redb];

/// A state machine in a directory of its own, gone when dropped.
pub(super) struct Fixture {
    pub(super) backend: Backend,
    pub(super) dir: TempDir,
    pub(super) store: Arc<StateMachine>,
}

impl Fixture {
    pub(super) fn new(backend: Backend) -> Self {
        let dir = tempfile::tempdir().unwrap();
        make(backend, &file(backend, dir.path()));
        let store = open(backend, dir.path());
        Self {
            backend,
            dir,
            store,
        }
    }

    pub(super) fn all() -> [Self; 3] {
        BACKENDS.map(Self::new)
    }

    pub(super) fn on_disk() -> [Self; 2] {
        ON_DISK.map(Self::new)
    }

    /// Closes it and opens it again.
    pub(super) fn reopen(&mut self) {
        self.store.close().unwrap();
        self.store = open(self.backend, self.dir.path());
    }

    /// A name in the directory of the state machine, for a snapshot, with an empty file.
    pub(super) fn empty_file(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        durable::create_new(&path).unwrap();
        path
    }

    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.store.get(&[key.to_owned()]).unwrap().remove(0)
    }
}

pub(super) fn file(backend: Backend, dir: &Path) -> PathBuf {
    dir.join(match backend {
        Backend::Sqlite => "state-machine.db",
        Backend::Redb => "state-machine.redb",
        Backend::Memory => "memory-snapshot.db",
    })
}

/// Creates an empty state machine file, as a fresh start does.
pub(super) fn make(backend: Backend, path: &Path) {
    match backend {
        Backend::Sqlite => build::create_empty(path).unwrap(),
        Backend::Redb => {
            let file = durable::create_new(path).unwrap();
            v3::create_empty(path, &file).unwrap();
        }
        Backend::Memory => {}
    }
}

pub(super) fn open(backend: Backend, dir: &Path) -> Arc<StateMachine> {
    try_open(backend, dir).unwrap()
}

pub(super) fn try_open(backend: Backend, dir: &Path) -> Result<Arc<StateMachine>, StorageError> {
    let path = file(backend, dir);
    Ok(match backend {
        Backend::Sqlite => Arc::new(StateMachine::new(Arc::new(SqliteBackend::open(&path, 3)?))),
        Backend::Redb => Arc::new(StateMachine::new(Arc::new(RedbBackend::open(&path)?))),
        Backend::Memory => Arc::new(StateMachine::new(Arc::new(Memory::open(&path)?))),
    })
}

pub(super) fn at(index: u64) -> LogId {
    LogId::of(3, 1, index)
}

pub(super) fn entry(index: u64, request: Request) -> Entry {
    Entry {
        log_id: at(index),
        payload: Payload::Normal(request),
    }
}

pub(super) fn set(index: u64, key: &str, value: &str) -> Entry {
    let (key, value) = (key.to_owned(), value.to_owned());
    entry(index, Request::Set { key, value })
}

/// An entry with `change` as an idempotent write, under the idempotency key `key`.
pub(super) fn once(index: u64, key: &str, change: Plain) -> Entry {
    let once = Idempotent::new(key.to_owned(), change).unwrap();
    entry(index, Request::Idempotent(Box::new(once)))
}

pub(super) fn digest(store: &StateMachine) -> StateDigests {
    store.digest(&AtomicBool::new(false), &mut || {}).unwrap()
}

/// Scrubs, and runs `meanwhile` once the view is taken.
pub(super) fn scrub(
    store: &StateMachine,
    accept: bool,
    meanwhile: &mut dyn FnMut(),
) -> Result<StateDigests, StorageError> {
    store.scrub(Scrub {
        stop: &AtomicBool::new(false),
        on_view_taken: meanwhile,
        steps: &Default::default(),
        accept,
    })
}

/// All pairs, page by page.
pub(super) fn contents(store: &StateMachine) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut range = Range {
        limit: 100,
        max_bytes: 1 << 20,
        ..Range::default()
    };
    loop {
        let page = store.scan(&range).unwrap();
        range.after = page.pairs.last().map(|(key, _)| key.clone());
        all.extend(page.pairs);
        if !page.more {
            return all;
        }
    }
}

impl StateMachine {
    /// Applies the entries, and returns their outcomes alone.
    pub(crate) fn apply(&self, entries: &[Entry]) -> Result<Vec<Outcome>, StorageError> {
        let effects = self.apply_entries(entries)?.into_iter();
        Ok(effects.map(|effect| effect.outcome).collect())
    }
}

/// A state machine for the tests of one backend, which also look inside that backend.
pub(super) struct Served<B> {
    pub(super) inner: Arc<B>,
    state: StateMachine,
}

impl<B: StorageBackend + 'static> Served<B> {
    pub(super) fn new(backend: B) -> Self {
        let inner = Arc::new(backend);
        let state = StateMachine::new(inner.clone());
        Self { inner, state }
    }
}

impl<B> std::ops::Deref for Served<B> {
    type Target = StateMachine;

    fn deref(&self) -> &StateMachine {
        &self.state
    }
}
