//! A stop has torn the last commit of a legacy file. The commit before it is taken, unless the other
//! file shows that a confirmed write would be lost.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use common::recorded::Installation;
use common::seed::one_of;
use common::{convert, each, listing, read, some};
use redb2::backends::FileBackend;
use redb2::{Database, StorageBackend, TableDefinition, WriteTransaction};

use super::{MODES, Rows, assert_serves, edit, refusal, rows};

const WARNING: &str = "is torn";
const KEY: &str = "last/write";
const VALUE: &str = "confirmed before the stop";

/// The recordings' clients did not wait for every response, so the node may have further rows.
fn assert_has(served: &Rows, confirmed: &Rows) {
    for (key, value) in confirmed {
        assert_eq!(served.get(key), Some(value), "{key}");
    }
}

#[test]
fn the_recordings_serve_every_confirmed_write_with_one_warning() {
    let cases = [
        ("sigterm-tore-redb-log", "raft-log.redb"),
        ("kill-tore-state-machine", "state-machine.redb"),
    ];
    let in_mode = |mode| cases.map(|(name, file)| (name, file, mode));
    each(
        &Vec::from_iter(one_of(MODES).into_iter().flat_map(in_mode)),
        |case| format!("{case:?}"),
        |&(name, file, mode)| {
            let installation = Installation::unpack(name);
            let data = installation.data(1);
            let torn = read::sha256(&data.join(file));
            let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
            let dry_run = launch().dry_run();
            assert!(
                dry_run.code == 0 && dry_run.out.contains(WARNING),
                "{dry_run:?}"
            );
            installation.shell("aspenctl verify data/node-1/state-machine.redb");

            let mut node = launch().start();
            let address = node.ready();
            installation.shell(&format!("aspenctl --endpoint {address} wait-migration"));
            let served = rows(address);
            assert_has(&served, &installation.expected());
            let log = node.stop().with(0).log + &assert_serves(launch, served);
            let warnings = Vec::from_iter(log.lines().filter(|it| it.contains(WARNING)));
            assert!(matches!(warnings[..], [one] if one.contains(file)), "{log}");

            let is_backup = |it: &String| it.starts_with(&format!("{file}.backup-"));
            let backup = listing(&data).into_iter().find(is_backup).unwrap();
            assert_eq!(read::sha256(&data.join(backup)), torn);
        },
    );
}

#[test(slow)]
fn the_guide_and_the_redb_backend_take_the_same_commit() {
    for name in ["sigterm-tore-redb-log", "kill-tore-state-machine"] {
        for backend in one_of(["sqlite", "redb"]) {
            let installation = Installation::unpack(name);
            let data = installation.data(1);
            if backend == "sqlite" {
                for option in ["--dry-run", "--full-verify"] {
                    let source = data.join("state-machine.redb");
                    let ran = convert(&source, &data.join("state-machine.db"), &[option]);
                    assert_eq!(ran.code, 0, "{ran:?}");
                }
            }
            let mut node = installation
                .node(1)
                .env("ASPEN_STORAGE_BACKEND", backend)
                .start();
            assert_has(&rows(node.ready()), &installation.expected());
        }
    }
}

/// A call by which redb changes a file.
#[derive(Clone)]
enum Call {
    Write(u64, Vec<u8>),
    SetLen(u64),
}

#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<Call>>>);

struct Recorded(FileBackend, Calls);

impl std::fmt::Debug for Recorded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl StorageBackend for Recorded {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.0.read(offset, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.1.0.lock().unwrap().push(Call::SetLen(len));
        self.0.set_len(len)
    }

    fn sync_data(&self, eventual: bool) -> io::Result<()> {
        self.0.sync_data(eventual)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.1
            .0
            .lock()
            .unwrap()
            .push(Call::Write(offset, data.to_vec()));
        self.0.write(offset, data)
    }
}

/// A legacy file that is open in the legacy program's release of redb.
struct LegacyFile {
    database: Database,
    path: PathBuf,
    calls: Calls,
}

/// One commit: the file before it, and its calls.
struct Commit {
    name: PathBuf,
    before: Vec<u8>,
    calls: Vec<Call>,
}

impl LegacyFile {
    fn open(path: PathBuf) -> Self {
        let file = std::fs::File::options().read(true).write(true).open(&path);
        let calls = Calls::default();
        let backend = Recorded(FileBackend::new(file.unwrap()).unwrap(), calls.clone());
        Self {
            database: Database::builder().create_with_backend(backend).unwrap(),
            path,
            calls,
        }
    }

    fn commit(&self, change: impl FnOnce(&WriteTransaction)) -> Commit {
        let before = std::fs::read(&self.path).unwrap();
        self.calls.0.lock().unwrap().clear();
        let transaction = self.database.begin_write().unwrap();
        change(&transaction);
        transaction.commit().unwrap();
        Commit {
            name: self.path.file_name().unwrap().into(),
            before,
            calls: self.calls.0.lock().unwrap().clone(),
        }
    }
}

impl Commit {
    /// redb writes the pages of a commit in the order of a hash table. With the header first, every
    /// stop leaves a torn commit.
    fn put_header_first(&mut self) {
        self.calls.sort_by_key(|call| match call {
            Call::SetLen(_) => None,
            Call::Write(offset, _) => Some(*offset),
        });
    }

    /// Makes its file in `data` as a writer leaves it that stops after so many `calls`.
    fn stop_after(&self, calls: usize, data: &Path) {
        let path = data.join(&self.name);
        std::fs::write(&path, &self.before).unwrap();
        let file = std::fs::File::options().write(true).open(path).unwrap();
        for call in &self.calls[..calls] {
            match call {
                Call::Write(offset, bytes) => file.write_all_at(bytes, *offset).unwrap(),
                Call::SetLen(length) => file.set_len(*length).unwrap(),
            }
        }
    }

    fn complete(&self, data: &Path) {
        self.stop_after(self.calls.len(), data);
    }
}

fn put_record(transaction: &WriteTransaction, table: &str, name: &str, bytes: &[u8]) {
    let table = transaction.open_table(TableDefinition::<&str, &[u8]>::new(table));
    table.unwrap().insert(name, bytes).unwrap();
}

/// The legacy node's three commits for a write of [`KEY`] to `young`: it appends the entry, saves that
/// this is committed, and applies it. On redb, it responds before the third commit is done.
fn commits_of_a_write() -> [Commit; 3] {
    let installation = Installation::unpack("young");
    let log = LegacyFile::open(installation.data(1).join("raft-log.redb"));
    let state = LegacyFile::open(installation.data(1).join("state-machine.redb"));
    let [term, node, last] = edit::applied(&state.database);
    let write = |index, key, value| {
        let at = [term, node, index];
        let append = log.commit(|it| {
            let table = it.open_table(TableDefinition::<u64, &[u8]>::new("raft_log"));
            table
                .unwrap()
                .insert(index, &*edit::set(at, key, value))
                .unwrap();
        });
        let position = edit::numbers(&at);
        let commit = log.commit(|it| put_record(it, "raft_meta", "committed", &position));
        let apply = state.commit(|it| {
            let pairs = it.open_table(TableDefinition::<&str, &str>::new("sm_kv"));
            pairs.unwrap().insert(key, value).unwrap();
            put_record(
                it,
                "sm_meta",
                "last_applied_log",
                &[&[1], &*position].concat(),
            );
        });
        [append, commit, apply]
    };
    // The commit after redb's repair has two phases, unlike those of a node that runs.
    write(last + 1, KEY, "earlier");
    write(last + 2, KEY, VALUE)
}

#[test(slow)]
fn a_stop_at_any_write_call_of_a_commit_loses_no_confirmed_write() {
    let mut orders = vec![commits_of_a_write()];
    orders[0].iter_mut().for_each(Commit::put_header_first);
    if std::env::var_os("ASPEN_TEST_EXHAUSTIVE").is_some() {
        orders.push(commits_of_a_write());
    }
    for (order, commits) in orders.iter().enumerate() {
        let mut stops = Vec::new();
        for (n, commit) in commits.iter().enumerate() {
            assert!(commit.calls.len() > 2);
            for calls in 1..=commit.calls.len() {
                stops.extend(MODES.map(|mode| (n, calls, mode)));
            }
        }
        some(
            6,
            &stops,
            |stop| format!("{stop:?}"),
            |&(n, calls, mode)| {
                let installation = Installation::unpack("young");
                let data = installation.data(1);
                commits[2].stop_after(0, &data);
                commits[..n].iter().for_each(|it| it.complete(&data));
                commits[n].stop_after(calls, &data);

                let mut node = installation
                    .node(1)
                    .env("ASPEN_MIGRATION__MODE", mode)
                    .start();
                let mut served = rows(node.ready());
                let is_appended = n > 0 || calls == commits[0].calls.len();
                let last = served.remove(KEY).unwrap();
                assert!(last == VALUE || !is_appended && last == "earlier", "{last}");
                assert_eq!(served, installation.expected());
                let log = node.stop().with(0).log;
                if order == 0 && calls == 1 {
                    assert_eq!(log.matches(WARNING).count(), 1, "{log}");
                }
            },
        );
    }
}

/// Flips a bit in each copy of [`VALUE`].
fn flip_value(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let places = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(VALUE.as_bytes()));
    for at in Vec::from_iter(places) {
        bytes[at] ^= 1;
    }
    std::fs::write(path, bytes).unwrap();
}

#[test(slow)]
fn a_corrupt_commit_that_the_other_file_has_relied_on_is_refused_and_no_dd_is_advised() {
    let [append, commit, apply] = commits_of_a_write();
    let mishaps: [&(dyn Fn(&Path) + Sync); 3] = [
        // The entry is in the log's last commit, and the state machine has applied it.
        &|data| {
            append.complete(data);
            apply.complete(data);
            flip_value(&data.join("raft-log.redb"));
        },
        // The entry is in both of the log's commits.
        &|data| {
            commit.complete(data);
            apply.stop_after(0, data);
            flip_value(&data.join("raft-log.redb"));
        },
        // The log no longer has what the state machine's last commit applied.
        &|data| {
            commit.complete(data);
            apply.complete(data);
            let state = LegacyFile::open(data.join("state-machine.redb"));
            let applied = edit::numbers(&edit::applied(&state.database));
            drop(state);
            apply.complete(data);
            let log = data.join("raft-log.redb");
            edit::remove_entries(&log);
            edit::put_record(&log, "raft_meta", "last_purged_log_id", &applied);
            flip_value(&data.join("state-machine.redb"));
        },
    ];
    for (n, mishap) in mishaps.iter().enumerate() {
        for mode in MODES {
            let installation = Installation::unpack("young");
            mishap(&installation.data(1));
            let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
            let message = refusal(&installation, 1, launch, 65);
            assert!(message.contains("is corrupt"), "{n}: {message}");
            assert!(!message.contains("dd if"), "{n}: {message}");
        }
    }
}

#[test(slow)]
fn a_torn_state_machine_without_its_log_is_left_to_the_operator() {
    let installation = Installation::unpack("kill-tore-state-machine");
    installation.shell("cd data/node-1; rm raft-log.redb metadata.redb");
    let message = refusal(&installation, 1, || installation.node(1), 65);
    installation.shell(message.split_once("drop the commit: ").unwrap().1);
    installation.node(1).start().ready_then_stop();
}

#[test]
fn a_log_that_is_read_while_a_node_writes_is_not_checked_and_gets_no_advice() {
    let installation = Installation::unpack("log-being-written");
    installation.shell("cp raft-log.db.as-read-during-writes data/node-1/raft-log.db");
    let legacy = std::fs::File::open(installation.data(1).join("metadata.redb")).unwrap();
    legacy.try_lock().unwrap();
    let ran = installation.node(1).dry_run();
    assert_eq!(ran.code, 75, "{ran:?}");
    assert!(
        ran.out.contains("Not checked: a part of the data"),
        "{ran:?}"
    );
    for word in ["corrupt", "torn", "dd ", "backup;"] {
        assert!(!(ran.out.clone() + &ran.err).contains(word), "{ran:?}");
    }
}
