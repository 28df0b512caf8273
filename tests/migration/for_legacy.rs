//! Downgrade to the legacy release. `aspen-migrate --for-legacy` writes files that this release can
//! read, with every write since the migration.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};

use common::client::put;
use common::fixture::{self, scratch};
use common::node::{exchange, get, node_on, send};
use common::recorded::Installation;
use common::{convert, convert_in_little_memory, listing, read};
use serde_json::{Value, json};

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";
const LOG: &str = "raft-log.redb";
const LOG_OF_S: &str = "raft-log.db";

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

/// Checks that `log` is empty and begins after `applied`, a log id in bincode.
fn assert_log_begins_after(log: &Path, applied: &[u8]) {
    let (entries, records) = read::legacy_log_tables(log);
    assert!(entries.is_empty());
    let record = |name: &str| &records[name.as_bytes()][..];
    assert_eq!(record("committed"), applied);
    assert_eq!(record("last_purged_log_id"), applied);
    let term = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    assert!(term(record("vote")) >= term(applied));
    assert_eq!(records.len(), 3);
}

#[test(slow)]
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
            assert_log_begins_after(&back.join(LOG), &numbers(&[at.term, at.node, at.index]));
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
    let expiring = r#"{"value":"1","ttl":3600}"#;
    assert_eq!(send(address, "PUT", "/api/kv/lock", expiring).status, 200);
    node.stop().with(0);

    for (name, log, backend) in [(S, LOG_OF_S, "sqlite"), (R, LOG, "redb")] {
        let back = scratch();
        let target = back.join(name);
        let done = convert(&dir.join(S), &target, &["--for-legacy"]);
        assert_eq!(done.code, 0, "{done:?}");
        let variable = format!("ASPEN_STORAGE_BACKEND={backend} ");
        for part in ["1 idempotent writes", "ttls of 1 keys", &variable] {
            assert!(done.out.contains(part), "{done:?}");
        }
        assert_eq!(done.err.contains("loses writes"), name == R, "{done:?}");
        assert_eq!(listing(&back), ["aspen.lock", log, name]);
        let (rows, records) = match name {
            S => sqlite_tables(&target),
            _ => read::legacy_tables(&target),
        };
        assert_eq!(rows[&b"since"[..]], b"then");
        assert_eq!(rows[&b"once"[..]], b"1");
        assert_eq!(records.len(), 2, "{:?}", records.keys());
        assert_log_begins_after(&back.join(log), &records[&b"last_applied_log"[..]][1..]);

        let mut node = node_on(&back).start();
        let address = node.ready();
        assert_eq!(get(address, "/api/kv/since").json()["value"], "then");
        let put = send(address, "PUT", "/api/kv/again", r#"{"value":"1"}"#);
        assert_eq!(put.status, 200);
        node.stop().with(0);
    }
}

/// The rows and the metadata of a database, which must hold nothing else.
fn sqlite_tables(database: &Path) -> (read::Table, read::Table) {
    let others = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'state_%'";
    for table in read::query(database, others).concat() {
        let count = read::query(database, &format!("SELECT count(*) FROM {table}"));
        assert_eq!(count, [["0"]], "{table}");
    }
    let records = "SELECT count(*) FROM state_machine_meta WHERE key LIKE 'aspen%'";
    assert_eq!(read::query(database, records), [["0"]]);
    let table = |name| read::sqlite_table(database, name);
    (table("state_machine_kv"), table("state_machine_meta"))
}

fn snapshot_in(redb: &Path) -> Vec<u8> {
    let database = redb2::Database::open(redb).unwrap();
    let table = redb2::TableDefinition::<&str, &[u8]>::new("snapshots");
    let table = database.begin_read().unwrap().open_table(table).unwrap();
    table.get("current").unwrap().unwrap().value().to_vec()
}

/// Regression: without a snapshot, the legacy node made a faulty one, and lost writes at its second
/// start. The source here has the rows of the snapshot that the legacy program recorded.
#[test]
fn the_snapshot_for_redb_is_that_of_the_legacy_program_with_the_true_position() {
    let legacy = Installation::unpack("snapshotted");
    let (source, back) = (legacy.data(1).join(R), scratch());
    let records = read::legacy_tables(&source).1;
    let position = &records[&b"last_applied_log"[..]];
    let id_at = position.len() + records[&b"last_membership"[..]].len();
    let without_id = |mut snapshot: Vec<u8>| {
        let id_bytes = usize::from_le_bytes(snapshot[id_at..][..8].try_into().unwrap());
        snapshot.drain(id_at..id_at + 8 + id_bytes);
        snapshot
    };
    let mut recorded = without_id(snapshot_in(&source));
    let rows: BTreeMap<String, String> = serde_json::from_slice(&recorded[id_at + 8..]).unwrap();
    let database = redb2::Database::open(&source).unwrap();
    let write = database.begin_write().unwrap();
    let pairs = redb2::TableDefinition::<&str, &str>::new("sm_kv");
    write.delete_table(pairs).unwrap();
    for (key, value) in &rows {
        let mut table = write.open_table(pairs).unwrap();
        table.insert(&**key, &**value).unwrap();
    }
    write.commit().unwrap();
    drop(database);

    let done = convert(&source, &back.join(R), &["--for-legacy"]);
    assert_eq!(done.code, 0, "{done:?}");
    assert!(!recorded.starts_with(position));
    recorded[..position.len()].copy_from_slice(position);
    assert_eq!(without_id(snapshot_in(&back.join(R))), recorded);
}

/// A legacy node would return to the snapshot in a redb file, or send an outdated one to a member.
#[test(slow)]
fn the_files_of_a_legacy_node_go_to_its_sqlite_backend_without_their_snapshot() {
    for (name, source) in [("snapshotted", R), ("restarted", R), ("sqlite", S)] {
        let (legacy, back) = (Installation::unpack(name), scratch());
        let source = legacy.data(1).join(source);
        let done = convert(&source, &back.join(S), &["--for-legacy"]);
        assert_eq!(done.code, 0, "{name}: {done:?}");
        let (rows, records) = sqlite_tables(&back.join(S));
        let rows = rows.iter().map(|(key, value)| (text(key), text(value)));
        assert_eq!(legacy.expected(), rows.collect(), "{name}");
        let position = &records[&b"last_applied_log"[..]][1..];
        assert_log_begins_after(&back.join(LOG_OF_S), position);
    }
}

/// The limits that a run names, each with whether it is exceeded. Its warnings must say the same.
fn limits_named(source: &Path, name: &str, options: &[&str]) -> Value {
    let back = scratch();
    let options = [&["--for-legacy", "--json"], options].concat();
    let done = convert(source, &back.join(name), &options);
    assert_eq!(done.code, 0, "{done:?}");
    let report: Value = serde_json::from_str(&done.out).unwrap();
    let mut named = json!({});
    for limit in report["legacy_limits"].as_array().unwrap() {
        let warning = format!("Warning: {}\n", limit["message"].as_str().unwrap());
        assert!(done.err.contains(&warning), "{done:?}");
        named[limit["limit"].as_str().unwrap()] = limit["exceeded"].clone();
    }
    named
}

#[test]
fn the_limits_of_the_legacy_release_that_the_data_may_meet_are_named() {
    let single = Installation::unpack("young");
    let source = single.data(1).join(R);
    let pairs = json!({"pairs_per_write": false});
    assert_eq!(limits_named(&source, S, &[]), pairs);
    assert_eq!(
        limits_named(&source, R, &[]),
        json!({"redb_snapshot": false})
    );
    let member = fixture::one("legacy", "plain").unpack();
    let both = json!({"pairs_per_write": false, "message_size": false});
    assert_eq!(limits_named(&member.join(R), S, &["--dry-run"]), both);
}

#[test(slow)]
fn the_limits_of_the_legacy_release_that_the_data_has_exceeded_are_named() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let pairs: Vec<_> = (0..101).map(|n| [n.to_string(), "v".into()]).collect();
    let write = json!({"command": {"SetMulti": {"pairs": pairs}}});
    assert_eq!(
        send(address, "POST", "/write", &write.to_string()).status,
        200
    );
    // In the JSON of a snapshot, each of these characters takes six bytes.
    for n in 0..12 {
        put(address, &format!("large-{n}"), &"\u{1}".repeat(150_000));
    }
    node.stop().with(0);
    let both = json!({"pairs_per_write": true, "message_size": true});
    assert_eq!(limits_named(&dir.join(S), S, &["--dry-run"]), both);
}

#[test]
fn a_snapshot_that_is_too_large_is_refused_in_favour_of_sqlite() {
    let (legacy, back) = (Installation::unpack("young"), scratch());
    let source = legacy.data(1).join(R);
    for options in [&["--for-legacy", "--dry-run"][..], &["--for-legacy"]] {
        let refused = convert_in_little_memory(&source, &back.join(R), options);
        assert_eq!(refused.code, 65, "{refused:?}");
        assert!(refused.err.contains(S), "{refused:?}");
    }
    let done = convert_in_little_memory(&source, &back.join(S), &["--for-legacy"]);
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(listing(&back), ["aspen.lock", LOG_OF_S, S]);
}

#[test(slow)]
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
    std::fs::rename(dir.join(LOG), dir.join(LOG_OF_S)).unwrap();
    refuses(&dir.join(LOG_OF_S));
    // The write-ahead log of a Raft log is not replaced either.
    let wal = dir.join("raft-log.journal");
    std::fs::rename(dir.join(LOG_OF_S), &wal).unwrap();
    refuses(&wal);
    let back = scratch();
    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    assert_eq!(refused.status.code(), Some(65));
    let output = text(&refused.stderr);
    assert!(output.contains("a Raft log that is missing"), "{output}");
}

/// Simulates an old state machine that was restored beside a newer Raft log.
#[test(slow)]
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
fn a_corrupt_log_is_not_trusted_to_hold_no_further_writes() {
    const VALUE: &[u8] = b"only in the test of a damaged log";
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let mut node = node_on(&dir).start();
    let body = format!(r#"{{"value":"{}"}}"#, text(VALUE));
    assert_eq!(send(node.ready(), "PUT", "/api/kv/key", &body).status, 200);
    node.stop().with(0);
    let mut log = std::fs::read(dir.join(LOG)).unwrap();
    let mut corrupt = 0;
    while let Some(at) = log.windows(VALUE.len()).position(|bytes| bytes == VALUE) {
        log[at] ^= 1;
        corrupt += 1;
    }
    assert!(corrupt > 0);
    std::fs::write(dir.join(LOG), log).unwrap();

    let back = scratch();
    let refused = migrate(&dir.join(S), &back.join(R), &["--for-legacy"]);
    let message = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(65), "{message}");
    assert!(message.contains(LOG), "{message}");
    assert!(!back.join(R).exists());
}
