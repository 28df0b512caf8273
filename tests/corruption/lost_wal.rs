//! After a partial checkpoint, the database needs its write-ahead log. Whatever happens to that log, the node
//! serves the right rows or none.
//!
//! `ASPEN_TEST_EXHAUSTIVE=1` makes 1,000 trials.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use common::client::{eventually, flush, healthy, put, request_with_retry, send_request, value};
use common::cluster::Cluster;
use common::fixture::{Scratch, quick_scratch};
use common::listing;
use common::load::times;
use common::node::{get, node_on};
use common::seed::rng;
use nix::sys::signal::Signal;
use rand::RngExt as _;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::{follow, integrity};

const DATABASE: &str = "state-machine.db";
const WAL: &str = "state-machine.db-wal";
const CHECKING: &str = "Checking all rows";
const PAGE: usize = 4096;
const KEYS: usize = 80;
const LISTING: &str = "/api/kv?prefix=key";

/// The content of a data directory, by name.
type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Copy, Debug)]
enum Checkpoint {
    /// A reader holds this one back, and the next one too.
    ByNode,
    ByShell,
    Interrupted,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Missing,
    Flipped,
    Cut,
    Emptied,
}

fn pair(key: usize, version: usize) -> Value {
    json!({"key": format!("key{key:02}"), "value": format!("{version:.<400}")})
}

struct Writer {
    address: SocketAddr,
    versions: [usize; KEYS],
}

impl Writer {
    /// Writes all keys, and empties the write-ahead log.
    fn new(address: SocketAddr) -> Self {
        let versions = [0; KEYS];
        let mut writer = Self { address, versions };
        writer.post(&json!({"set": writer.pairs()}));
        // A start compares the last plain writes with the rows, and would notice the fault by that.
        (0..70).for_each(|_| _ = put(address, "other", ""));
        // The first one adds a metadata row, and SQLite itself would notice that its index differs.
        writer.conditional_batches(1);
        assert_eq!(
            send_request(address, "POST", "/admin/checkpoint", None).status,
            200
        );
        writer
    }

    fn pairs(&self) -> Value {
        (0..KEYS).map(|key| pair(key, self.versions[key])).collect()
    }

    fn post(&self, batch: &Value) {
        let response = request_with_retry(self.address, "POST", "/api/kv", Some(batch));
        assert_eq!(response.status, 200, "{response:?}");
    }

    /// Each batch changes two keys on different pages. The database gets each in a commit of its own.
    fn conditional_batches(&mut self, count: usize) {
        for _ in 0..count {
            let first = rng().random_range(0..KEYS);
            let keys = [first, (first + KEYS / 2) % KEYS];
            let expect = keys.map(|key| pair(key, self.versions[key]));
            keys.iter().for_each(|key| self.versions[*key] += 1);
            let set = keys.map(|key| pair(key, self.versions[key]));
            self.post(&json!({"expect": expect, "set": set}));
            value(self.address, "other");
            flush(self.address);
        }
    }

    /// Writes before and after a read begins, which then holds back each checkpoint.
    fn write_around_reader(&mut self, dir: &Path) -> Connection {
        self.conditional_batches(20);
        let reader = Connection::open(dir.join(DATABASE)).unwrap();
        reader
            .execute_batch("BEGIN; SELECT count(*) FROM state_machine_meta")
            .unwrap();
        self.conditional_batches(1);
        reader
    }
}

fn checkpoint_elsewhere(dir: &Path) {
    let shell = Connection::open(dir.join(DATABASE)).unwrap();
    shell
        .query_row("PRAGMA wal_checkpoint", [], |_| Ok(()))
        .unwrap();
}

fn read_files(dir: &Path) -> Files {
    let with_content = |name: String| {
        let content = std::fs::read(dir.join(&name)).unwrap();
        (name, content)
    };
    listing(dir).into_iter().map(with_content).collect()
}

fn write_files(files: &Files) -> Scratch {
    let dir = quick_scratch();
    for (name, content) in files {
        std::fs::write(dir.join(name), content).unwrap();
    }
    dir
}

/// The files of a node that `signal` has ended after such a `checkpoint`, and its pairs.
fn prepare(checkpoint: Checkpoint, signal: Signal) -> (Files, Value) {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let mut writer = Writer::new(node.ready());
    // To open the file would drop the reader's locks.
    let modified = || dir.join(DATABASE).metadata().unwrap().modified().unwrap();
    let before = modified();
    let reader = writer.write_around_reader(&dir);
    match checkpoint {
        Checkpoint::ByNode => {
            // The response would wait for the reader.
            let request = "POST /admin/checkpoint HTTP/1.1\r\nHost: localhost\r\n\r\n";
            let mut stream = TcpStream::connect(writer.address).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            eventually("a checkpoint", || modified() != before);
        }
        Checkpoint::ByShell => checkpoint_elsewhere(&dir),
        Checkpoint::Interrupted => {}
    }
    node.signal(signal);
    node.end();
    let mut files = read_files(&dir);
    drop(reader);
    if matches!(checkpoint, Checkpoint::Interrupted) {
        // A checkpoint writes the pages in their order. The last ones hold the keys.
        checkpoint_elsewhere(&dir);
        let complete = std::fs::read(dir.join(DATABASE)).unwrap();
        let written = complete.len() - PAGE * rng().random_range(2..8);
        files.get_mut(DATABASE).unwrap()[..written].copy_from_slice(&complete[..written]);
    }
    (files, writer.pairs())
}

fn inject(mut files: Files, fault: Fault) -> Scratch {
    let wal = files.get_mut(WAL).unwrap();
    let at = rng().random_range(0..wal.len());
    println!("{fault:?} at {at} of {}", wal.len());
    match fault {
        Fault::Missing => drop(files.remove(WAL)),
        Fault::Flipped => wal[at] ^= 1 << rng().random_range(0..8),
        Fault::Cut => wal.truncate(at),
        Fault::Emptied => wal.clear(),
    }
    if rng().random_bool(0.5) {
        files.remove("state-machine.db-shm");
    }
    write_files(&files)
}

/// Returns the node's log if it serves `pairs`, and else its report of the corruption.
fn start_and_read(dir: &Path, pairs: &Value) -> Result<String, String> {
    let mut node = node_on(dir).start();
    let address = node.ready();
    let listed = get(address, LISTING);
    if listed.status == 200 {
        assert!(listed.json()["pairs"] == *pairs, "wrong rows are served");
        return Ok(node.stop().with(0).log);
    }
    let stale = get(address, "/api/kv/key00?consistency=stale");
    assert_eq!(
        [listed.error_code(), stale.error_code()],
        ["data_corrupt"; 2]
    );
    let health = get(address, "/health");
    assert_eq!(health.status, 503);
    node.stop().with(0);
    Err(health.body)
}

/// A start refuses a log that is older than the database's metadata, and says how to go on without it.
fn set_refused_wal_aside(dir: &Path) {
    let planned = node_on(dir).dry_run();
    if planned.code != 0 {
        assert_eq!(planned.code, 65, "{planned:?}");
        common::operator::move_wal_away(&(planned.out + &planned.err));
    }
}

#[test(slow)]
fn no_batch_is_served_in_part() {
    let endings = [
        (Checkpoint::ByNode, Signal::SIGKILL),
        (Checkpoint::ByShell, Signal::SIGTERM),
        (Checkpoint::Interrupted, Signal::SIGKILL),
        (Checkpoint::ByShell, Signal::SIGKILL),
        (Checkpoint::ByNode, Signal::SIGTERM),
    ];
    let faults = [
        Fault::Missing,
        Fault::Flipped,
        Fault::Cut,
        Fault::Emptied,
        Fault::Flipped,
        Fault::Cut,
    ];
    let mut reported = 0;
    for (checkpoint, signal) in endings.into_iter().cycle().take(times(3, 50) as usize) {
        println!("{checkpoint:?}, then {signal}");
        let (files, pairs) = prepare(checkpoint, signal);
        let log = start_and_read(&write_files(&files), &pairs).unwrap();
        assert!(!log.contains(CHECKING), "{log}");
        for fault in faults.into_iter().cycle().take(times(4, 20) as usize) {
            let dir = inject(files.clone(), fault);
            if matches!(checkpoint, Checkpoint::Interrupted) {
                set_refused_wal_aside(&dir);
            }
            reported += usize::from(start_and_read(&dir, &pairs).is_err());
        }
    }
    println!("The node has reported corruption {reported} times");
    assert!(reported > 0);
}

#[test(slow)]
fn no_tool_and_no_restart_trusts_the_rows_and_a_repair_loses_nothing() {
    let (files, pairs) = prepare(Checkpoint::ByShell, Signal::SIGKILL);
    let dir = inject(files, Fault::Missing);
    let database = dir.join(DATABASE);
    assert_eq!(
        common::ctl(&["verify", database.to_str().unwrap()]).code,
        65
    );
    assert_eq!(
        common::convert(&database, &quick_scratch().join("copy.redb"), &[]).code,
        65
    );
    start_and_read(&dir, &pairs).unwrap_err();
    follow(&start_and_read(&dir, &pairs).unwrap_err());
    start_and_read(&dir, &pairs).unwrap();
    assert!(!start_and_read(&dir, &pairs).unwrap().contains(CHECKING));
}

#[test(slow)]
fn a_log_that_the_shell_has_checkpointed_and_removed_is_no_loss() {
    let (files, pairs) = prepare(Checkpoint::ByShell, Signal::SIGKILL);
    let dir = write_files(&files);
    checkpoint_elsewhere(&dir);
    assert!(!dir.join(WAL).exists());
    start_and_read(&dir, &pairs).unwrap();
}

#[test(slow)]
fn the_files_that_an_earlier_release_has_left_open_are_checked() {
    let (mut files, pairs) = prepare(Checkpoint::ByShell, Signal::SIGKILL);
    files.remove("state-machine.db.applied").unwrap();
    start_and_read(&write_files(&files), &pairs).unwrap();
    files.get_mut(WAL).unwrap()[PAGE] ^= 1;
    start_and_read(&write_files(&files), &pairs).unwrap_err();
    files.remove(WAL);
    start_and_read(&write_files(&files), &pairs).unwrap_err();
}

#[test(slow)]
fn a_member_repairs_itself() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let dir = cluster.data(1);
    let mut writer = Writer::new(cluster.address(1));
    let reader = writer.write_around_reader(&dir);
    checkpoint_elsewhere(&dir);
    cluster.kill(1);
    let mixed = std::fs::read(dir.join(DATABASE)).unwrap();
    drop(reader);
    assert!(!dir.join(WAL).exists());
    std::fs::write(dir.join(DATABASE), mixed).unwrap();

    let address = cluster.start(1);
    let listed = || request_with_retry(address, "GET", LISTING, None).json()["pairs"].clone();
    assert!(listed() == writer.pairs());
    healthy(address);
    assert_eq!(integrity(address)["history"]["repairs"], 1);
    assert!(listed() == writer.pairs());
}
