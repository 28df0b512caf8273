//! A state machine that is larger than memory gives the same responses as one that fits.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use common::client::send_request;
use common::finished;
use common::fixture::scratch;
use common::node::{get, node_on};
use common::paths::ctl_program;

const ROWS: u64 = 5_000;
const VALUE_BYTES: u64 = 200;
const PLENTY: &str = "1000000000000";
const LITTLE: &str = "1";

/// Gives a new node rows that are not in key order, and then runs `more` on its database.
fn scatter(dir: &Path, more: &str) {
    node_on(dir).start().ready_then_stop().with(0);
    let database = rusqlite::Connection::open(dir.join("state-machine.db")).unwrap();
    let statements = format!(
        "WITH RECURSIVE all_rows(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM all_rows WHERE n < {ROWS})
         INSERT INTO state_machine_kv
         SELECT 'key-' || (n * 7919 % {ROWS}), printf('%0{VALUE_BYTES}d', n) FROM all_rows;
         {more}"
    );
    database.execute_batch(&statements).unwrap();
    drop(database);
    let mut node = node_on(dir).start();
    let accepted = send_request(node.ready(), "POST", "/admin/scrub?accept", None);
    assert!(accepted.status == 200 && accepted.json()["damage"].is_null());
    node.stop().with(0);
}

/// Takes a digest on a node with this much `memory`. Returns the checksum, the number of bytes that
/// the node wrote for it, and the node's log.
fn digest(dir: &Path, memory: &str) -> (Value, u64, String) {
    let mut node = node_on(dir).env("ASPEN_TEST_MEMORY_BYTES", memory).start();
    let address = node.ready();
    let process = procfs::process::Process::new(node.pid().as_raw()).unwrap();
    let before = process.io().unwrap().wchar;
    let response = get(address, "/admin/digest");
    assert_eq!(response.status, 200, "{response:?}");
    let written = process.io().unwrap().wchar - before;
    (
        response.json()["checksum"].take(),
        written,
        node.stop().with(0).log,
    )
}

/// Regression: a digest waited for the disk once for each row.
#[test(slow)]
fn scattered_rows_are_sorted_for_a_digest_and_it_stays_the_same() {
    let dir = scratch();
    scatter(&dir, "");
    let (expected, ..) = digest(&dir, PLENTY);
    let (found, written, log) = digest(&dir, LITTLE);
    assert_eq!(found, expected);
    assert!(written > ROWS * VALUE_BYTES, "nothing was sorted");
    assert!(!log.contains("in key order"), "{log}");

    let mut verify = Command::new(ctl_program());
    verify
        .args(["--json", "verify"])
        .arg(dir.join("state-machine.db"));
    verify.env("ASPEN_TEST_MEMORY_BYTES", LITTLE);
    let run = finished(&verify.output().unwrap());
    assert_eq!(run.code, 0, "{}", run.err);
    let report: Value = serde_json::from_str(&run.out).unwrap();
    assert_eq!(report["checksum"], expected);
}

#[test(slow)]
fn rows_that_cannot_be_sorted_are_read_in_key_order_and_the_log_says_why() {
    let dir = scratch();
    let huge = "INSERT INTO state_machine_kv VALUES ('huge', hex(zeroblob(9000000)))";
    scatter(&dir, huge);
    let (expected, ..) = digest(&dir, PLENTY);
    let (found, _, log) = digest(&dir, LITTLE);
    assert_eq!(found, expected);
    assert!(log.contains("takes longer: it has a row of more"), "{log}");
}
