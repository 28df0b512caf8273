//! These tests call the log and the state machine as openraft does, and decide when the log syncs.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::AtomicBool;

use futures_util::stream;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::{IOFlushed, RaftLogStorage as _, RaftStateMachine as _};
use redb::StorageBackend;
use redb::backends::FileBackend;
use tokio::runtime::Runtime;

use super::*;
use crate::format::entry::{Change, Idempotent, Request, Transaction, Vote};
use crate::format::raft_metadata::{Membership, NodeAddress};
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::migration::progress::{Control, NoObserver};
use crate::migration::{self, MigrationOptions};
use crate::raft::disk::health::{HealthChannel, LockReport};
use crate::raft::store::log_storage::LogStore;
use crate::raft::store::state_machine::RaftAdapter;
use crate::raft::types::from_entry;
use crate::storage::log::{Disk, DiskFile, ManualWriter};
use crate::storage::{self, StateDigests};

const LONG_WAIT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct ManualDisk(Mutex<Option<ManualWriter>>);

impl fmt::Debug for ManualDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ManualDisk")
    }
}

impl Disk for ManualDisk {
    fn attach(&self, _: DiskFile, file: FileBackend) -> Box<dyn StorageBackend> {
        Box::new(file)
    }

    fn on_queued(&self, writer: ManualWriter) {
        *self.0.lock() = Some(writer);
    }
}

/// The storage of node 1, which leads, and has applied entry 0.
struct Fixture {
    store: LogStore,
    adapter: RaftAdapter,
    disk: Arc<ManualDisk>,
    unapplied: Vec<Entry>,
    runtime: Runtime,
    home: tempfile::TempDir,
}

impl Fixture {
    fn new(sync_wait: Duration) -> Self {
        let home = common::memory::quick_dir();
        let dir = DataDir::new(home.path());
        let locked = LockedDir::take(dir.clone(), "test").unwrap();
        let control = Control::new(&NoObserver);
        let prepared =
            migration::prepare(&locked, &MigrationOptions::new("test"), &control).unwrap();
        let disk = Arc::new(ManualDisk::default());
        let log = Log::open_on(Arc::<ManualDisk>::clone(&disk), &dir.raft_log(), None).unwrap();
        let runtime = Runtime::new().unwrap();
        let mut store = LogStore::new(log.clone(), 1);
        let health = HealthChannel::new(LockReport::default(), dir.path());
        let mut adapter = RaftAdapter {
            state_machine: storage::open(&prepared, 2).unwrap(),
            condition: Arc::new(ApplyCondition::new(health)),
            log,
            durable: store.durable(),
            floor: store.floor.clone(),
            history: Arc::default(),
            timers: Arc::default(),
            offered: Arc::default(),
            unanswered: Vec::new(),
            worker: runtime.block_on(async { Worker::start("apply") }).unwrap(),
            barrier: Arc::default(),
            copy: dir.copy_path(),
            speculator: None,
        };
        adapter.enable_speculation(&mut store, sync_wait);
        let mut node = Self {
            store,
            adapter,
            disk,
            unapplied: Vec::new(),
            runtime,
            home,
        };
        node.vote(1, 1);
        node.write(members(&[1], &[]));
        node
    }

    fn vote(&self, term: u64, node_id: u64) {
        let vote = Vote {
            term,
            node_id,
            committed: true,
        };
        self.store.log.save_vote(vote, Box::new(drop));
    }

    fn append(&mut self, payload: Payload) {
        let index = self
            .store
            .log
            .bounds()
            .last
            .map_or(0, |last| last.index + 1);
        let entry = Entry {
            log_id: LogId::of(1, 1, index),
            payload,
        };
        self.unapplied.push(entry.clone());
        let append = self
            .store
            .append([from_entry(entry).unwrap()], IOFlushed::noop());
        self.runtime.block_on(append).unwrap();
    }

    /// Syncs the log, and waits for the speculation.
    fn sync(&self) {
        let writer = self.disk.0.lock().clone().unwrap();
        while writer.write() {}
        self.wait_like_a_stop();
    }

    fn wait_like_a_stop(&self) {
        drop(self.adapter.offered.blocking_lock());
    }

    fn apply(&mut self) {
        let entries = self
            .unapplied
            .drain(..)
            .map(|entry| Ok((from_entry(entry)?, None)));
        self.runtime
            .block_on(self.adapter.apply(stream::iter(entries)))
            .unwrap();
        assert_eq!(self.last_applied(), self.store.log.bounds().last);
    }

    /// Returns whether the entry was applied speculatively.
    fn write(&mut self, payload: Payload) -> bool {
        self.append(payload);
        self.sync();
        let is_ahead = self.last_applied() == self.store.log.bounds().last;
        self.apply();
        is_ahead
    }

    fn last_applied(&self) -> Option<LogId> {
        self.adapter.state_machine.applied().last_applied
    }

    fn value(&self) -> Option<String> {
        self.adapter
            .state_machine
            .get(&["key".into()])
            .unwrap()
            .remove(0)
    }

    fn digest(&self) -> StateDigests {
        self.adapter
            .state_machine
            .digest(&AtomicBool::new(false), &mut || {})
            .unwrap()
    }

    fn other_program(&self) -> rusqlite::Connection {
        rusqlite::Connection::open(self.home.path().join("state-machine.db")).unwrap()
    }

    /// The index and the number of keys of a backup.
    fn backup(&self) -> (u64, u32) {
        let file = tempfile::NamedTempFile::new_in(self.home.path()).unwrap();
        let applied = self
            .adapter
            .state_machine
            .write_snapshot(file.path())
            .unwrap();
        let keys = count_keys(&rusqlite::Connection::open(file.path()).unwrap());
        (applied.last_applied.unwrap().index, keys)
    }
}

fn count_keys(connection: &rusqlite::Connection) -> u32 {
    let count = "SELECT count(*) FROM state_machine_kv";
    connection.query_row(count, [], |row| row.get(0)).unwrap()
}

fn members(voters: &[u64], learners: &[u64]) -> Payload {
    let address = |id: &u64| {
        (
            *id,
            NodeAddress {
                addr: format!("node{id}:7000"),
            },
        )
    };
    Payload::Membership(Membership {
        configs: vec![BTreeSet::from_iter(voters.iter().copied())],
        nodes: voters.iter().chain(learners).map(address).collect(),
    })
}

fn put(value: &str) -> Payload {
    Payload::Normal(Change::Set {
        key: "key".into(),
        value: value.into(),
    })
}

/// Writes with conditions, TTLs and idempotency keys. Each comes twice, with different outcomes.
fn varied_writes() -> Vec<Payload> {
    let lock = Change::Transaction(Transaction {
        expect: vec![("lock".into(), None)],
        set: vec![("lock".into(), "mine".into(), Some(60))],
        delete: Vec::new(),
    });
    let create = Change::CompareAndSet {
        key: "key".into(),
        expect: None,
        value: "new".into(),
    };
    let delete = Change::Delete { key: "key".into() };
    let once = Request::Idempotent(Box::new(Idempotent::new("once".into(), delete).unwrap()));
    let expire = Change::Expire {
        keys: vec![("lock".into(), 1)],
    };
    let writes = [lock, create, once, expire].map(Payload::Normal);
    writes
        .into_iter()
        .flat_map(|write| [write.clone(), write])
        .collect()
}

#[test]
fn nothing_is_visible_before_the_sync() {
    let mut node = Fixture::new(LONG_WAIT);
    let before = node.digest();
    node.append(put("new"));
    let other = node.other_program();
    other.busy_timeout(Duration::ZERO).unwrap();
    common::client::eventually("an open transaction", || {
        other.execute_batch("BEGIN IMMEDIATE; ROLLBACK").is_err()
    });
    assert_eq!(node.value(), None);
    assert_eq!(count_keys(&other), 0);
    assert_eq!(node.last_applied(), before.last_applied);
    assert_eq!(node.adapter.history.span().1, 0);
    node.sync();
    assert_eq!(node.value().unwrap(), "new");
    assert_eq!(count_keys(&other), 1);
}

#[test]
fn every_kind_of_write_has_the_same_result_as_on_the_ordinary_path() {
    let mut node = Fixture::new(LONG_WAIT);
    let reference = Fixture::new(LONG_WAIT);
    let speculator = node.adapter.speculator.clone().unwrap();
    for write in varied_writes() {
        node.append(write);
        node.sync();
        let entry = node.unapplied.remove(0);
        let result = node
            .runtime
            .block_on(speculator.finish(entry.log_id))
            .unwrap();
        let Speculated::Committed(outcome) = result else {
            panic!("{entry:?}: {result:?}")
        };
        let machine = &reference.adapter.state_machine;
        assert_eq!(machine.apply(&[entry]).unwrap(), [outcome]);
        assert_eq!(node.digest(), reference.digest());
        assert_eq!(
            node.adapter.timers.count(),
            machine.expiries().unwrap().len()
        );
    }
}

#[test]
fn a_rollback_after_a_slow_sync_leaves_no_trace() {
    let mut node = Fixture::new(Duration::ZERO);
    let mut reference = Fixture::new(LONG_WAIT);
    for write in varied_writes() {
        node.append(write.clone());
        node.wait_like_a_stop();
        node.sync();
        assert_eq!(node.digest(), reference.digest());
        node.apply();
        assert!(reference.write(write));
        assert_eq!(node.digest(), reference.digest());
    }
}

#[test]
fn an_entry_that_the_log_fails_to_store_is_rolled_back() {
    let mut node = Fixture::new(LONG_WAIT);
    node.store.log.close().unwrap();
    node.append(put("new"));
    node.wait_like_a_stop();
    assert_eq!(node.value(), None);
}

#[test]
fn a_stop_finds_the_changes_of_an_entry_that_openraft_never_asks_for() {
    let mut node = Fixture::new(LONG_WAIT);
    node.append(varied_writes().remove(0));
    assert!(node.adapter.offered.try_lock().is_err());
    node.adapter.condition.stop();
    node.sync();
    assert_eq!(node.adapter.history.span().1, 1);
    assert_eq!(node.adapter.timers.count(), 1);
}

#[test]
fn a_snapshot_reports_no_entry_that_openraft_has_not_asked_for() {
    let mut node = Fixture::new(LONG_WAIT);
    node.append(put("new"));
    node.sync();
    assert_eq!(node.value().unwrap(), "new");
    node.adapter
        .condition
        .run
        .started
        .store(true, std::sync::atomic::Ordering::Relaxed);
    for index in [0, 1] {
        node.runtime.block_on(async {
            let mut builder = node.adapter.get_snapshot_builder().await;
            let built = builder.build_snapshot().await.unwrap();
            assert_eq!(built.meta.last_log_id.unwrap().index, index);
            let current = node.adapter.get_current_snapshot().await.unwrap().unwrap();
            assert_eq!(current.meta.last_log_id.unwrap().index, index);
        });
        node.apply();
    }
}

#[test]
fn a_backup_has_the_rows_of_its_own_position() {
    let mut node = Fixture::new(LONG_WAIT);
    node.append(put("new"));
    assert_eq!(node.backup(), (0, 0));
    node.sync();
    assert_eq!(node.backup(), (1, 1));
}

#[test]
fn no_entry_passes_the_barrier_of_a_digest() {
    let mut node = Fixture::new(LONG_WAIT);
    let before = node.digest();
    node.append(put("new"));
    let raised = node.adapter.barrier.raise(0);
    node.sync();
    assert_eq!(node.digest(), before);
    drop(raised);
    node.apply();
}

#[test]
fn a_write_that_meets_a_foreign_lock_is_applied_afterwards() {
    let mut node = Fixture::new(LONG_WAIT);
    let other = node.other_program();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    node.append(put("new"));
    node.sync();
    assert_eq!(node.value(), None);
    drop(other);
    node.apply();
    assert!(node.adapter.condition.health.now().lock.is_none());
    assert!(node.write(put("next")));
}

#[test]
fn only_the_first_of_several_waiting_entries_is_speculated() {
    let mut node = Fixture::new(LONG_WAIT);
    for value in ["first", "second"] {
        node.append(put(value));
        node.sync();
        assert_eq!(node.value().unwrap(), "first");
    }
    node.apply();
    assert_eq!(node.value().unwrap(), "second");
}

#[test]
fn a_membership_change_prevents_speculation_on_both_its_neighbours() {
    let change = members(&[1, 2], &[]);
    for entries in [[put("new"), change.clone()], [change, put("new")]] {
        let mut node = Fixture::new(LONG_WAIT);
        for entry in entries {
            node.append(entry);
        }
        node.sync();
        assert_eq!(node.value(), None);
        node.apply();
    }
}

#[test]
fn a_node_speculates_only_while_it_is_the_only_member() {
    let mut node = Fixture::new(LONG_WAIT);
    for (membership, is_alone) in [
        (members(&[1], &[2]), false),
        (members(&[1, 2], &[]), false),
        (members(&[2], &[]), false),
        (members(&[1], &[]), true),
    ] {
        assert!(!node.write(membership));
        assert_eq!(node.write(put("new")), is_alone);
    }
}

#[test]
fn a_follower_does_not_speculate_on_its_own_old_entries() {
    let mut node = Fixture::new(LONG_WAIT);
    node.vote(2, 2);
    assert!(!node.write(put("new")));
}

#[test]
fn a_corrupt_node_does_not_speculate() {
    let mut node = Fixture::new(LONG_WAIT);
    node.adapter.condition.corruption.found("a test".into());
    assert!(!node.write(put("new")));
}

#[test]
fn a_large_write_takes_the_ordinary_path() {
    let mut node = Fixture::new(LONG_WAIT);
    assert!(!node.write(put(&"v".repeat(MAX_WRITE_BYTES))));
}
