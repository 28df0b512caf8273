//! A single node that has returned to a snapshot with a shifted position.

use common::client::{Client, eventually, value};
use common::recorded::Installation;
use common::{convert, some};
use serde_json::json;

use super::edit::{self, Position};
use super::{LOST_WRITES, MODES, assert_serves, refusal};

const SNAPSHOT: Position = [257, 256, 1_279_744];
const APPLIED: u64 = 1_279_794;

/// Changes the data of `restarted`. Returns whether it has added an entry that is not applied.
type Variant = fn(&std::path::Path) -> bool;

#[test(slow)]
fn the_node_serves_whatever_it_did_after_its_return_to_the_snapshot() {
    let variants: [(&str, Variant); 4] = [
        ("nothing", |data| {
            edit::set_back(data, SNAPSHOT);
            false
        }),
        ("logged a write", |data| {
            edit::set_back(data, SNAPSHOT);
            let at = [1, 1, SNAPSHOT[2] + 1];
            edit::put_entry(
                &data.join("raft-log.redb"),
                at[2],
                &edit::set(at, "logged", "1"),
            );
            true
        }),
        ("applied writes, and logged another", |data| {
            let at = [1, 1, APPLIED + 1];
            edit::put_entry(
                &data.join("raft-log.redb"),
                at[2],
                &edit::set(at, "logged", "1"),
            );
            true
        }),
        ("was killed before it purged its log", |data| {
            edit::set_applied(data, [257, 256, 256 * APPLIED]);
            false
        }),
    ];
    let starts = [
        ("offline", "sqlite"),
        ("live", "sqlite"),
        ("offline", "redb"),
    ];
    let cases: Vec<_> = variants
        .iter()
        .flat_map(|it| starts.map(|start| (it, start)))
        .collect();
    some(
        4,
        &cases,
        |((name, _), start)| format!("{name}, {start:?}"),
        |((_, change), (mode, backend))| {
            let installation = Installation::unpack("restarted");
            let mut expected = installation.expected();
            if change(&installation.data(1)) {
                expected.insert("logged".into(), "1".into());
            }
            let launch = || {
                let node = installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
                node.env("ASPEN_STORAGE_BACKEND", backend)
            };
            let log = assert_serves(launch, expected);
            assert_eq!(log.matches(LOST_WRITES).count(), 1, "{log}");
        },
    );
}

/// Each return multiplies the index by 256, so that it exceeds SQLite's integers after seven.
#[test(slow)]
fn an_index_above_the_largest_signed_integer_serves_for_retries_and_ttls() {
    for mode in MODES {
        let installation = Installation::unpack("restarted");
        edit::set_back(&installation.data(1), [257, 256, 0x9b9b_9b9b_9b9b_8800]);
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        assert_serves(launch, installation.expected());
        let mut responses = Vec::new();
        for _ in 0..2 {
            let mut node = launch().start();
            let address = node.ready();
            for key in ["a", "b"] {
                let (target, body) = (format!("/api/kv/{key}"), json!({"value": "1", "ttl": 1}));
                let header = format!("Idempotency-Key: {key}\r\n");
                let response =
                    Client::new(address).request_with("PUT", &target, &header, Some(&body));
                responses.push(response.unwrap().json()["index"].as_u64().unwrap());
            }
            eventually("the expiry", || value(address, "b").is_none());
            installation.shell(&format!(
                "aspenctl --endpoint {address} wait-migration; aspenctl --endpoint {address} status
                 rm -f b.db; aspenctl --endpoint {address} backup b.db"
            ));
            node.stop().with(0);
        }
        assert_eq!(responses[..2], responses[2..]);
    }
}

/// Release 0.3.0 took the log over as it was, and then ended with exit code 70 at each start.
#[test(slow)]
fn a_log_that_was_taken_over_out_of_order_is_repaired() {
    let installation = Installation::unpack("restarted");
    let data = installation.data(1);
    let (redb, sqlite) = (
        data.join("state-machine.redb"),
        data.join("state-machine.db"),
    );
    assert_eq!(convert(&redb, &sqlite, &[]).code, 0);
    std::fs::remove_file(redb).unwrap();
    let log = redb2::Database::open(data.join("raft-log.redb"));
    assert!(log.unwrap().upgrade().unwrap());
    assert_serves(|| installation.node(1), installation.expected());
}

#[test]
fn entries_that_are_missing_before_the_log_are_not_covered_up() {
    let installation = Installation::unpack("restarted");
    edit::set_applied(&installation.data(1), [1, 1, 5_000]);
    let message = refusal(&installation, 1, || installation.node(1), 65);
    assert!(
        message.contains("the entries between are gone"),
        "{message}"
    );
}

#[test(slow)]
fn the_offline_tool_warns_of_lost_writes_and_refuses_a_member() {
    let run = |installation: &Installation, id| {
        let data = installation.data(id);
        let [redb, sqlite] = ["redb", "db"].map(|it| data.join(format!("state-machine.{it}")));
        (convert(&redb, &sqlite, &["--full-verify"]), sqlite.exists())
    };
    let alone = Installation::unpack("restarted");
    let (ran, _) = run(&alone, 1);
    assert!(ran.code == 0 && ran.err.contains(LOST_WRITES), "{ran:?}");
    assert_serves(|| alone.node(1), alone.expected());

    let cluster = Installation::unpack("cluster-one-restarted");
    let (ran, is_written) = run(&cluster, 3);
    assert!(
        ran.code == 65 && ran.err.contains(LOST_WRITES) && !is_written,
        "{ran:?}"
    );
    let (ran, _) = run(&cluster, 2);
    assert!(ran.code == 0 && ran.err.is_empty(), "{ran:?}");
}
