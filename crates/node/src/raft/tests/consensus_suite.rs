//! openraft's own suite for stores, on our log with each state machine.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::sync::watch;

use crate::raft::disk::health::{HealthChannel, LockReport};
use crate::raft::shared_state::SharedState;
use crate::raft::storage::log_storage::LogStore;
use crate::raft::storage::state_machine::RaftAdapter;
use crate::raft::types::Types;
use crate::store::{self, StateMachine};
use aspen_base::config::values::Backend;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::{Worker, in_a_test};
use aspen_migration::migration::progress::{Control, NoObserver};
use aspen_migration::migration::{self, MigrationOptions};
use aspen_migration::raft_log::Log;

struct Builder(Backend);

impl StoreBuilder<Types, LogStore, RaftAdapter, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, RaftAdapter), StorageError<Types>> {
        let home = tempfile::tempdir().unwrap();
        let dir = DataDir::new(home.path());
        let file = in_a_test(|| Log::open(&dir.raft_log(), None)).unwrap();
        let log = LogStore::new(file.clone(), 1);
        let state_machine = fresh(&dir, self.0);
        // The suite purges entries that no state machine has.
        log.floor.raise(Some(LogId::of(0, 0, u64::MAX)));
        let machine = RaftAdapter {
            floor: log.floor.clone(),
            history: Arc::default(),
            timers: Arc::default(),
            last_given: Arc::default(),
            unanswered: Vec::new(),
            barrier: Arc::default(),
            state_machine,
            shared: Arc::new(SharedState::new(HealthChannel::new(
                LockReport::default(),
                dir.path(),
            ))),
            worker: Worker::start("apply").unwrap(),
            log: file,
            // The suite applies entries that are in no log.
            durable: watch::channel(Some(u64::MAX)).1,
            copy: dir.copy_path(),
        };
        Ok((home, log, machine))
    }
}

pub(super) fn fresh(dir: &DataDir, backend: Backend) -> Arc<StateMachine> {
    in_a_test(|| opened(dir, backend))
}

fn opened(dir: &DataDir, backend: Backend) -> Arc<StateMachine> {
    let locked = LockedDir::take(dir.clone(), "suite").unwrap();
    let options = MigrationOptions {
        backend,
        ..MigrationOptions::new("suite")
    };
    let control = Control::new(&NoObserver);
    let prepared = migration::prepare(&locked, &options, &control).unwrap();
    store::open(&prepared, 2).unwrap()
}

#[test]
fn the_log_and_sqlite_pass_the_suite_of_the_consensus_library() {
    run(Backend::Sqlite);
}

#[test]
fn the_log_and_redb_pass_the_suite_of_the_consensus_library() {
    run(Backend::Redb);
}

#[test]
fn the_log_and_memory_pass_the_suite_of_the_consensus_library() {
    run(Backend::Memory);
}

fn run(backend: Backend) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(Suite::test_all(Builder(backend))).unwrap();
}
