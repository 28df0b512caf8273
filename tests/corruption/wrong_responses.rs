//! Whichever page of SQLite is corrupt, each read and each condition gets the right response or an error. A
//! member of a cluster gives the right response to each read.
//!
//! `ASPEN_TEST_EXHAUSTIVE=1` makes 1,000 trials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use common::client::{Client, flush, put, request_with_retry, send_request, value};
use common::cluster::Cluster;
use common::load::times;
use common::node::Response;
use common::seed::{choose, rng};
use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::state_machine;

const PAGE: usize = 4096;
const SECTOR: usize = 512;

type Rows = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
enum Fault {
    FlippedBit,
    ZeroedSector,
    ExchangedPages,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum PageKind {
    Table,
    Index,
    Overflow,
    Free,
}

#[derive(Clone, Copy, Debug)]
struct Trial {
    fault: Fault,
    kind: PageKind,
    is_running: bool,
}

fn trials(count: u32) -> impl Iterator<Item = Trial> {
    (0..count as usize).map(|n| Trial {
        fault: [
            Fault::FlippedBit,
            Fault::ZeroedSector,
            Fault::ExchangedPages,
        ][n % 3],
        kind: [
            PageKind::Table,
            PageKind::Index,
            PageKind::Overflow,
            PageKind::Free,
        ][n % 4],
        is_running: n / 12 % 2 == 1,
    })
}

/// Long keys give the index several pages. Only the deleted value has a `#`.
fn fill(address: SocketAddr) -> Rows {
    let row = |n: usize| {
        let repeats = if n.is_multiple_of(20) { 3000 } else { 100 };
        (format!("key{n:0>400}"), format!("{n:03}").repeat(repeats))
    };
    let rows = Rows::from_iter((0..60).map(row));
    let batch = json!({"set": pairs(&rows)});
    assert_eq!(
        request_with_retry(address, "POST", "/api/kv", Some(&batch)).status,
        200
    );
    // A start reads the keys of the last writes, and would find the fault first.
    (0..70).for_each(|_| _ = put(address, "other", ""));
    put(address, "other", &"#".repeat(6 * PAGE));
    value(address, "other");
    flush(address);
    put(address, "other", "last");
    rows
}

fn pairs(rows: &Rows) -> Value {
    rows.iter()
        .map(|(key, value)| json!({"key": key, "value": value}))
        .collect()
}

fn kind_of(page: &[u8]) -> PageKind {
    match page[0] {
        // The first page has the table of the schema after the file's header.
        5 | 13 | b'S' => PageKind::Table,
        2 | 10 => PageKind::Index,
        _ if page[100] == b'#' => PageKind::Free,
        _ => PageKind::Overflow,
    }
}

/// Writes only the pages that it changes, because the node may be using the file.
fn inject(path: &Path, trial: Trial) {
    let bytes = std::fs::read(path).unwrap();
    let page_at = |at: usize| &bytes[at..][..PAGE];
    let mut pages = Vec::from_iter((0..bytes.len()).step_by(PAGE));
    pages.retain(|at| kind_of(page_at(*at)) == trial.kind);
    let [page, other] = pages.sample_array(&mut *rng()).unwrap();
    let used = Vec::from_iter((page..page + PAGE).filter(|at| bytes[*at] != 0));
    let at = *used.choose(&mut *rng()).unwrap();
    println!("{trial:?} at {at}, or with {other}");
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let write = |at: usize, bytes: &[u8]| file.write_all_at(bytes, at as u64).unwrap();
    match trial.fault {
        Fault::FlippedBit => write(at, &[bytes[at] ^ (1 << rng().random_range(0..8))]),
        Fault::ZeroedSector => write(at / SECTOR * SECTOR, &[0; SECTOR]),
        Fault::ExchangedPages => {
            write(page, page_at(other));
            write(other, page_at(page));
        }
    }
}

/// Asks node 1, and counts what that says about its corruption.
struct Checker {
    connection: Client,
    is_alone: bool,
    refusals: usize,
}

impl Checker {
    /// `None` for an error. A node whose file has lost its header exits.
    fn request(&mut self, method: &str, target: &str, body: Option<&Value>) -> Option<Response> {
        let response = self.connection.request(method, target, body).ok()?;
        if response.status < 500 {
            return Some(response);
        }
        if response.body.contains("is damaged") {
            assert!(self.is_alone || method != "GET", "{response:?}");
            self.refusals += 1;
        }
        None
    }

    fn read_all(&mut self, rows: &Rows) {
        for (key, value) in rows {
            if let Some(response) = self.request("GET", &format!("/api/kv/{key}"), None) {
                assert_eq!(response.json()["value"], **value, "{response:?}");
            }
        }
        if let Some(response) = self.request("GET", "/api/kv?prefix=key", None) {
            assert_eq!(response.json()["pairs"], pairs(rows));
        }
    }

    fn try_conditions(&mut self, rows: &Rows) {
        let create = json!({"value": "", "expect": null});
        for (key, value) in rows.iter().skip(7).step_by(15) {
            if let Some(response) = self.request("PUT", &format!("/api/kv/{key}"), Some(&create)) {
                assert_eq!(response.json()["current"], **value, "{response:?}");
            }
        }
        // This value takes the free pages.
        let set = json!([{"key": "other", "value": "o".repeat(6 * PAGE)}]);
        let batch = json!({"expect": pairs(rows), "set": set});
        if let Some(response) = self.request("POST", "/api/kv", Some(&batch)) {
            assert_eq!(response.status, 200, "{response:?}");
        }
    }
}

/// Returns whether node 1 has noticed the fault.
fn run(cluster: &Cluster, rows: &Rows, trial: Trial) -> bool {
    let file = state_machine(cluster, 1);
    if !trial.is_running {
        inject(&file, trial);
    }
    let mut node = cluster.launch(1, &cluster.members()).start();
    if !node.wait_for_notification("READY=1") {
        node.end().with(65);
        return true;
    }
    let address = cluster
        .peer_address(1)
        .replace(":7000", ":8080")
        .parse()
        .unwrap();
    if trial.is_running {
        value(address, "other");
        assert_eq!(
            send_request(address, "POST", "/admin/checkpoint", None).status,
            200
        );
        inject(&file, trial);
    }
    let mut client = Checker {
        connection: Client::new(address),
        is_alone: cluster.ids().is_empty(),
        refusals: 0,
    };
    let mut steps = [Checker::read_all, Checker::try_conditions];
    if rng().random_bool(0.5) {
        steps.reverse();
    }
    steps.iter().for_each(|step| step(&mut client, rows));
    if client.is_alone && client.refusals > 0 {
        assert!(client.request("GET", "/health", None).is_none());
    }
    let status = client.request("GET", "/status", None);
    node.signal(Signal::SIGKILL);
    node.end();
    status.is_none_or(|status| status.json()["integrity"]["history"]["findings"] != 0)
}

fn files_of(cluster: &Cluster, members: u64) -> Vec<PathBuf> {
    let entries = (1..=members).flat_map(|id| std::fs::read_dir(cluster.data(id)).unwrap());
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Each trial starts from the same files on all members.
fn no_response_is_wrong(backends: &[&'static str], trials: &[Trial]) {
    let members = backends.len() as u64;
    let mut cluster = Cluster::all(backends);
    let rows = fill(cluster.address(1));
    value(cluster.address(1), "other");
    (1..=members).for_each(|id| drop(cluster.stop(id)));
    let with_content = |path| (std::fs::read(&path).unwrap(), path);
    let intact = Vec::from_iter(files_of(&cluster, members).into_iter().map(with_content));
    let mut noticed = 0;
    for trial in trials {
        (2..=members).for_each(|id| _ = cluster.start(id));
        if members > 1 {
            value(cluster.address(2), "other");
        }
        noticed += usize::from(run(&cluster, &rows, *trial));
        (2..=members).for_each(|id| drop(cluster.kill(id)));
        for path in files_of(&cluster, members) {
            std::fs::remove_file(path).unwrap();
        }
        for (content, path) in &intact {
            std::fs::write(path, content).unwrap();
        }
        common::forget_positions(&cluster.dir);
    }
    println!("The node has noticed {noticed} of {} faults", trials.len());
    assert!(noticed > 0);
}

#[test(slow)]
fn on_a_single_node() {
    no_response_is_wrong(&["sqlite"], &choose(12, trials(times(24, 880))));
}

#[test(slow)]
fn on_a_member_of_three() {
    no_response_is_wrong(&["sqlite"; 3], &choose(6, trials(times(24, 120))));
}
