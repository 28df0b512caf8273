//! Downgrade to the legacy release. `aspen-migrate --for-legacy` writes files that this release can
//! read, with every write since the migration.

use std::path::Path;
use std::process::{Command, Output};

use common::fixture::{self, scratch};
use common::node::{exchange, get, node_on, send};
use common::{listing, read};

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";
const LOG: &str = "raft-log.redb";

fn migrate(source: &Path, target: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_aspen-migrate"))
        .args(["--source".as_ref(), source, "--target".as_ref(), target])
        .args(arguments)
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|n| n.to_le_bytes()).collect()
}

/// Checks that the log in `dir` is empty and begins after `applied`, a log id in bincode.
fn assert_log_begins_after(dir: &Path, applied: &[u8]) {
    let (entries, records) = read::legacy_log_tables(&dir.join(LOG));
    assert!(entries.is_empty());
    let record = |name: &str| &records[name.as_bytes()][..];
    assert_eq!(record("committed"), applied);
    assert_eq!(record("last_purged_log_id"), applied);
    let term = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    assert!(term(record("vote")) >= term(applied));
    assert_eq!(records.len(), 3);
}

#[test]
fn a_downgrade_restores_every_row_and_record_of_a_legacy_node() {
    for name in ["plain", "unclean"] {
        let fixture = fixture::one("legacy", name);
        let (legacy, migrated) = (fixture.unpack(), scratch());
        let convert = |source: &Path, target: &Path, arguments: &[&str]| {
            let done = migrate(source, target, arguments);
            assert!(done.status.success(), "{}", text(&done.stderr));
            text(&done.stdout)
        };
        convert(&legacy.join(R), &migrated.join(S), &["--verify"]);
        convert(&migrated.join(S), &migrated.join(R), &["--verify"]);
        for source in [S, R] {
            let back = scratch();
            let output = convert(&migrated.join(source), &back.join(R), &["--for-legacy"]);
            assert!(output.contains("Checksum verification: passed"), "{output}");
            assert!(output.contains("Raft log:"), "{output}");
            let (rows, records) = read::legacy_tables(&back.join(R));
            assert_eq!(read::rows_sha256(&rows), fixture.state().rows_sha256);
            let wanted = fixture.state().metadata().into_iter();
            let wanted = wanted.map(|(name, record)| (name.into_bytes(), record));
            assert_eq!(records, wanted.collect());
            let at = fixture.state().last_applied.unwrap();
            assert_log_begins_after(&back, &numbers(&[at.term, at.node, at.index]));
        }
    }
}

#[test]
fn writes_since_the_migration_are_in_the_files_for_the_legacy_release_and_migrate_forward_again() {
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(
        send(address, "PUT", "/api/kv/since", r#"{"value":"then"}"#).status,
        200
    );
    let once = [
        ("Content-Type", "application/json"),
        ("Idempotency-Key", "a"),
    ];
    let (head, _) = exchange(address, "PUT", "/api/kv/once", &once, r#"{"value":"1"}"#);
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    node.stop().with(0);

    let back = scratch();
    let done = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    let output = text(&done.stdout);
    assert!(done.status.success(), "{}", text(&done.stderr));
    assert!(output.contains("1 idempotent writes"), "{output}");
    let (rows, records) = read::legacy_tables(&back.join(R));
    assert_eq!(rows[&b"since"[..]], b"then");
    assert_eq!(rows[&b"once"[..]], b"1");
    assert_eq!(records.len(), 2, "{:?}", records.keys());
    assert_log_begins_after(&back, &records[&b"last_applied_log"[..]][1..]);

    let mut node = node_on(&back).start();
    let address = node.ready();
    assert_eq!(get(address, "/api/kv/since").json()["value"], "then");
    assert_eq!(
        send(address, "PUT", "/api/kv/again", r#"{"value":"1"}"#).status,
        200
    );
    node.stop().with(0);
}

#[test]
fn a_downgrade_is_refused_while_only_the_raft_log_of_a_killed_node_has_some_writes() {
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let back = scratch();
    // The Raft log creates its write-ahead log during the first writes, and uses it a little later.
    let killed_with_wal = (0..20).any(|_| {
        let mut node = node_on(&dir).start();
        let address = node.ready();
        let mut more = 100;
        while more > 0 {
            let put = send(address, "PUT", "/api/kv/last", r#"{"value":"1"}"#);
            assert_eq!(put.status, 200);
            more -= usize::from(dir.join("raft-log.journal").exists());
        }
        node.signal(nix::sys::signal::Signal::SIGKILL);
        node.end().killed();
        let arguments = ["--for-legacy", "--dry-run"];
        let seen = migrate(&dir.join(S), &back.join(R), &arguments);
        seen.status.code() == Some(65)
    });
    assert!(killed_with_wal);

    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    assert_eq!(refused.status.code(), Some(65));
    let output = text(&refused.stderr);
    let advice = "start it once more, stop it, then try again";
    assert!(output.contains(advice), "{output}");
    assert!(listing(&back).iter().all(|name| name == "aspen.lock"));

    let mut node = node_on(&dir).start();
    node.ready();
    node.stop().with(0);
    let done = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    assert!(done.status.success(), "{}", text(&done.stderr));
    assert_eq!(read::legacy_tables(&back.join(R)).0[&b"last"[..]], b"1");
}

#[test]
fn a_downgrade_does_not_overwrite_an_existing_raft_log() {
    let dir = fixture::one("legacy", "plain").unpack();
    let done = migrate(&dir.join(R), &dir.join(S), &[]);
    assert!(done.status.success(), "{}", text(&done.stderr));
    let log = read::sha256(&dir.join(LOG));
    let refuses = |part: &Path| {
        let refused = migrate(&dir.join(S), &dir.join("back.redb"), &["--for-legacy"]);
        assert_eq!(refused.status.code(), Some(73));
        let output = text(&refused.stderr);
        assert!(output.contains(part.to_str().unwrap()), "{output}");
        assert!(output.contains("keep it"), "{output}");
        assert!(!dir.join("back.redb").exists());
    };
    refuses(&dir.join(LOG));
    assert_eq!(read::sha256(&dir.join(LOG)), log);
    // The write-ahead log of a Raft log is not replaced either.
    let wal = dir.join("raft-log.journal");
    std::fs::rename(dir.join(LOG), &wal).unwrap();
    refuses(&wal);
    let back = scratch();
    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    assert_eq!(refused.status.code(), Some(65));
    let output = text(&refused.stderr);
    assert!(output.contains("a Raft log that is missing"), "{output}");
}

/// Simulates an old state machine that was restored beside a newer Raft log.
#[test]
fn a_downgrade_is_refused_if_the_state_machine_is_older_than_the_raft_log() {
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let yesterday = scratch();
    for writes in [1, 3] {
        let mut node = node_on(&dir).start();
        let address = node.ready();
        for _ in 0..writes {
            let put = send(address, "PUT", "/api/kv/key", r#"{"value":"1"}"#);
            assert_eq!(put.status, 200);
        }
        node.stop().with(0);
        if writes == 1 {
            std::fs::copy(dir.join(S), yesterday.join(S)).unwrap();
        }
    }
    std::fs::copy(yesterday.join(S), dir.join(S)).unwrap();
    let back = scratch();
    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    assert_eq!(refused.status.code(), Some(65));
    let output = text(&refused.stderr);
    assert!(output.contains(" 3 writes"), "{output}");
}

/// Regression: the entries of the log were read without their checksums.
#[test]
fn a_damaged_log_is_not_trusted_to_hold_no_further_writes() {
    const VALUE: &[u8] = b"only in the test of a damaged log";
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let mut node = node_on(&dir).start();
    let body = format!(r#"{{"value":"{}"}}"#, text(VALUE));
    assert_eq!(send(node.ready(), "PUT", "/api/kv/key", &body).status, 200);
    node.stop().with(0);
    let mut log = std::fs::read(dir.join(LOG)).unwrap();
    let mut damaged = 0;
    while let Some(at) = log.windows(VALUE.len()).position(|bytes| bytes == VALUE) {
        log[at] ^= 1;
        damaged += 1;
    }
    assert!(damaged > 0);
    std::fs::write(dir.join(LOG), log).unwrap();

    let back = scratch();
    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    let message = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(65), "{message}");
    assert!(message.contains(LOG), "{message}");
    assert!(!back.join(R).exists());
}
